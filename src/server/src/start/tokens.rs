//! Reads from the configuration which kind of tokens clients get.

use std::time::Duration;

use mainstay_config::goflag::read_duration;
use mainstay_config::{AuthToken, Config};
use mainstay_member::authentication::TokenKind;
use mainstay_repair::StartError;
use mainstay_runtime::Runtime;
use mainstay_store::auth::jwt::Jwt;
use mainstay_tls::Platform;
use tracing::{error, warn};

/// The time to live of a signed token if its options do not set one.
const SIGNED_TTL: Duration = Duration::from_secs(300);

/// How long a simple token may stay unused before it expires, if `--auth-token-ttl` is 0.
const SIMPLE_TTL: Duration = Duration::from_secs(300);

const KNOWN: [&str; 4] = ["sign-method", "pub-key", "priv-key", "ttl"];

/// Interprets `--auth-token`. For JWTs, this also loads the keys.
pub fn token_kind(config: &Config, runtime: &Runtime) -> Result<TokenKind, StartError> {
    let options = match &config.auth_token {
        AuthToken::Simple => {
            let ttl = config.auth_token_ttl;
            return Ok(TokenKind::simple(if ttl.is_zero() { SIMPLE_TTL } else { ttl }));
        }
        AuthToken::Disabled => return Ok(TokenKind::Disabled),
        AuthToken::Jwt(options) => options,
    };
    // Like etcd, log the reason, but return the same error message for all reasons.
    let invalid = |reason: String| {
        error!(error = reason, "problem loading JWT options");
        StartError::Auth("auth: invalid auth options".to_owned())
    };
    let option = |name: &str| {
        let given = options.iter().find(|(known, _)| known == name);
        given.map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
    };
    let unknown: Vec<&str> = options.iter().map(|(name, _)| name.as_str()).collect();
    let unknown: Vec<&str> = unknown.into_iter().filter(|name| !KNOWN.contains(name)).collect();
    if !unknown.is_empty() {
        warn!(keys = ?unknown, "unknown JWT options");
    }
    let ttl = option("ttl").map_or(Ok(SIGNED_TTL), read_duration).map_err(&invalid)?;
    let file = |name: &str| {
        let path = option(name);
        let read = |path| std::fs::read(path).map_err(|error| invalid(format!("{path}: {error}")));
        path.map(read).transpose()
    };
    let public = file("pub-key")?;
    let private = file("priv-key")?;
    let method = option("sign-method").unwrap_or_default();
    let cryptography = Platform::of(runtime).cryptography();
    let signed = Jwt::new(method, public.as_deref(), private.as_deref(), ttl, cryptography);
    match signed {
        Ok(signed) => Ok(TokenKind::Signed(Box::new(signed))),
        Err(error @ mainstay_store::auth::jwt::JwtError::Method) => Err(invalid(error.to_string())),
        Err(error) => Err(StartError::Auth(error.to_string())),
    }
}
