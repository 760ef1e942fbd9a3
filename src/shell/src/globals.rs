//! The flags that every command has, and the environment variables for them.
//!
//! The name of a variable is `ETCDCTL_` followed by the flag's name in capital letters. An empty
//! variable is ignored, and so is one whose flag is given. As etcdctl runs with an invalid one,
//! that only causes a warning. Commands without a connection to a server ignore the environment.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches};
use mainstay_client::servers;
use mainstay_runtime::{Resolver, Service};

use super::cli::{duration, integer, list, read_bool, read_duration, read_integer, switch, text};
use super::failure::{Failure, Outcome, exit};

#[derive(Clone, Debug)]
pub struct Globals {
    /// The servers for most commands: those of `--endpoints`, or those that DNS lists.
    pub endpoints: Vec<String>,
    /// The value of `--endpoints`. Unlike `endpoints`, it is not affected by DNS discovery.
    pub given_endpoints: Vec<String>,
    pub debug: bool,
    pub write_out: String,
    pub hex: bool,
    pub dial_timeout: Duration,
    pub command_timeout: Duration,
    pub keepalive_time: Duration,
    pub keepalive_timeout: Duration,
    pub max_request_bytes: Option<usize>,
    pub max_recv_bytes: Option<usize>,
    pub insecure_transport: bool,
    pub insecure_skip_tls_verify: bool,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub cacert: Option<PathBuf>,
    pub user: String,
    pub password: String,
    pub auth_jwt_token: String,
    /// The DNS domain whose SRV records list the endpoints, or an empty string.
    pub discovery_srv: String,
    pub discovery_srv_name: String,
    pub insecure_discovery: bool,
    /// The file with the encryption keys for archives.
    pub archive_key_file: Option<PathBuf>,
    pub allows_unencrypted: bool,
}

/// The global flags that etcdctl lacks, each with its environment variable. These do not start with
/// `ETCDCTL_`, because etcdctl warns of unknown variables with that prefix.
const OWN_VARIABLES: [(&str, &str); 2] = [
    ("archive-key-file", "MAINSTAY_ARCHIVE_KEY_FILE"),
    ("allow-unencrypted", "MAINSTAY_ARCHIVE_ALLOW_UNENCRYPTED"),
];

/// The definitions of the global flags. They are hidden in the help of each command, and `options`
/// lists them.
pub fn flags() -> Vec<Arg> {
    let flags = vec![
        list("endpoints", "gRPC endpoints").default_value("127.0.0.1:2379"),
        switch("debug", "print every flag's value to stderr"),
        text("write-out", "the output format (fields, json, protobuf, simple, table)")
            .short('w')
            .default_value("simple"),
        switch("hex", "print byte strings as hex encoded strings"),
        duration("dial-timeout", "the time limit for one attempt to connect").default_value("2s"),
        duration("command-timeout", "the time limit for a short command").default_value("5s"),
        duration("keepalive-time", "the time without data after which the server gets a ping")
            .default_value("2s"),
        duration("keepalive-timeout", "the time limit for the response to that ping")
            .default_value("6s"),
        integer("max-request-bytes", "the largest request; 0 for 2 MiB").default_value("0"),
        integer("max-recv-bytes", "the largest response; 0 for any").default_value("0"),
        switch("insecure-transport", "no TLS unless an endpoint or a certificate asks for it")
            .default_value("true"),
        switch("insecure-discovery", "use endpoints without TLS from SRV records as well")
            .default_value("true"),
        text("discovery-srv", "the DNS domain whose SRV records list the endpoints").short('d'),
        text("discovery-srv-name", "the end of the name of that SRV service"),
        switch("insecure-skip-tls-verify", "accept any certificate (for tests only)"),
        text("cert", "the client's own certificate"),
        text("key", "the client's own key"),
        text("cacert", "the CAs that the server's certificate must come from"),
        text("user", "username[:password] for authentication (prompt if password is not supplied)"),
        text(
            "password",
            "password for authentication (if this option is used, --user option shouldn't include \
             password)",
        ),
        text("auth-jwt-token", "a signed token for authentication, in place of user and password"),
        text(
            "archive-key-file",
            "the secret keys of an encrypted archive (or MAINSTAY_ARCHIVE_KEY_FILE)",
        ),
        switch(
            "allow-unencrypted",
            "use an archive in a bucket without keys (or MAINSTAY_ARCHIVE_ALLOW_UNENCRYPTED)",
        ),
    ];
    flags.into_iter().map(|flag| flag.global(true).hide(true)).collect()
}

/// The values from the command line. If a flag is missing there, the value comes from the
/// environment.
pub struct Merged<'a> {
    matches: &'a ArgMatches,
    environment: &'a BTreeMap<String, String>,
}

impl<'a> Merged<'a> {
    /// Combines the command line and the environment. `names` are the flags that have an
    /// `ETCDCTL_*` variable. Warns of any other such variable.
    pub fn new(
        matches: &'a ArgMatches,
        environment: &'a BTreeMap<String, String>,
        names: &[&str],
    ) -> Self {
        for (variable, value) in environment {
            let Some(rest) = variable.strip_prefix("ETCDCTL_") else { continue };
            let name = rest.to_ascii_lowercase().replace('_', "-");
            let known = names.contains(&name.as_str());
            if matches!(rest, "WATCH_KEY" | "WATCH_RANGE_END") {
                continue;
            }
            if !known {
                let line = serde_json::json!({
                    "level": "warn", "msg": "unrecognized environment variable",
                    "environment-variable": setting(variable, value),
                });
                eprintln!("{line}");
            }
        }
        Self { matches, environment }
    }

    fn is_given(matches: &ArgMatches, name: &str) -> bool {
        matches.value_source(name) == Some(ValueSource::CommandLine)
    }

    /// Returns the value of the environment variable for the flag `name`, unless it is empty or the
    /// flag is given. etcdctl would exit if both are set.
    fn variable(&self, name: &str) -> Option<&str> {
        if Self::is_given(self.matches, name) {
            return None;
        }
        let variable = match OWN_VARIABLES.iter().find(|(flag, _)| *flag == name) {
            Some((_, own)) => (*own).to_owned(),
            None => format!("ETCDCTL_{}", name.to_ascii_uppercase().replace('-', "_")),
        };
        self.environment.get(&variable).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Returns a flag's value from its environment variable, parsed with `read`. If the variable is
    /// unset or invalid, falls back on the command line or the default.
    fn get<T: Clone + Send + Sync + 'static>(
        &self,
        name: &str,
        read: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        let variable = self.variable(name);
        let from_environment = variable.and_then(read);
        if variable.is_some() && from_environment.is_none() {
            eprintln!("Warning: the environment's value for --{name} is invalid, and is ignored");
        }
        from_environment.or_else(|| self.matches.get_one::<T>(name).cloned())
    }

    /// Returns the text of a flag from the command line, or its default.
    fn raw_flag(&self, name: &str) -> Option<String> {
        let values = self.matches.get_raw(name)?;
        let text = Vec::from_iter(values.map(|value| value.to_string_lossy())).join(",");
        Some(if name == "endpoints" { format!("[{text}]") } else { text })
    }

    /// Tells whether a flag was set explicitly, on the command line or in the environment.
    pub fn is_set(&self, name: &str) -> bool {
        Self::is_given(self.matches, name) || self.variable(name).is_some()
    }

    pub fn flag(&self, name: &str) -> bool {
        self.get(name, |value| read_bool(value).ok()).unwrap_or(false)
    }

    fn text(&self, name: &str) -> String {
        self.get(name, |value| Some(value.to_owned())).unwrap_or_default()
    }

    fn duration(&self, name: &str) -> Duration {
        self.get(name, |value| read_duration(value).ok()).unwrap_or_default()
    }

    /// Returns a size flag in bytes. `None` means that it is not positive, so the default applies.
    fn size(&self, name: &str) -> Option<usize> {
        let value = self.get(name, |value| read_integer(value).ok()).unwrap_or(0);
        usize::try_from(value).ok().filter(|value| *value > 0)
    }

    /// Returns the name of a file. An empty name is an error, because it usually comes from an
    /// unset variable in a script.
    fn file(&self, name: &str) -> Outcome<Option<PathBuf>> {
        let value = self.text(name);
        if value.is_empty() {
            if Self::is_given(self.matches, name) {
                return Err(Failure::bad_args(format!(
                    "empty string is passed to --{name} option"
                )));
            }
            return Ok(None);
        }
        Ok(Some(value.into()))
    }
}

impl Globals {
    pub fn read(merged: &Merged<'_>) -> Outcome<Self> {
        let from_environment = merged
            .variable("endpoints")
            .map(|it| it.split(',').map(str::to_owned).collect::<Vec<_>>());
        let from_flags =
            || merged.matches.get_many::<String>("endpoints").unwrap_or_default().cloned();
        let endpoints = from_environment.unwrap_or_else(|| from_flags().collect());
        Ok(Self {
            given_endpoints: endpoints.clone(),
            endpoints,
            debug: merged.flag("debug"),
            write_out: merged.text("write-out"),
            hex: merged.flag("hex"),
            dial_timeout: merged.duration("dial-timeout"),
            command_timeout: merged.duration("command-timeout"),
            keepalive_time: merged.duration("keepalive-time"),
            keepalive_timeout: merged.duration("keepalive-timeout"),
            max_request_bytes: merged.size("max-request-bytes"),
            max_recv_bytes: merged.size("max-recv-bytes"),
            insecure_transport: merged.flag("insecure-transport"),
            insecure_skip_tls_verify: merged.flag("insecure-skip-tls-verify"),
            cert: merged.file("cert")?,
            key: merged.file("key")?,
            cacert: merged.file("cacert")?,
            user: merged.text("user"),
            password: merged.text("password"),
            auth_jwt_token: merged.text("auth-jwt-token"),
            discovery_srv: merged.text("discovery-srv"),
            discovery_srv_name: merged.text("discovery-srv-name"),
            insecure_discovery: merged.flag("insecure-discovery"),
            archive_key_file: merged.file("archive-key-file")?,
            allows_unencrypted: merged.flag("allow-unencrypted"),
        })
    }

    /// With `--discovery-srv`, replaces the endpoints with those in the domain's SRV records. If no
    /// record is usable, the endpoints stay unchanged.
    pub async fn discover(&mut self, dns: &dyn Resolver) -> Outcome {
        if self.discovery_srv.is_empty() {
            return Ok(());
        }
        let found = servers(dns, &self.discovery_srv, &self.discovery_srv_name).await;
        let found = found.map_err(|text| Failure::new(exit::ERROR, text))?;
        // etcdctl prints the names as they are in DNS, with a dot at the end.
        let endpoint = |(has_tls, server): (bool, Service)| {
            let scheme = if has_tls { "https" } else { "http" };
            format!("{scheme}://{}.:{}", server.host, server.port)
        };
        let mut found: Vec<String> = found.into_iter().map(endpoint).collect();
        if !self.insecure_discovery {
            found.retain(|endpoint| {
                let secure = endpoint.starts_with("https:");
                if !secure {
                    eprintln!("ignoring discovered insecure endpoint {endpoint:?}");
                }
                secure
            });
        }
        if !found.is_empty() {
            self.endpoints = found;
        }
        Ok(())
    }

    /// For `--debug`: prints each flag as the variable that would set it.
    pub fn explain(merged: &Merged<'_>, names: &[&str]) {
        for name in names {
            let variable = format!("ETCDCTL_{}", name.to_ascii_uppercase().replace('-', "_"));
            let value = match merged.variable(name) {
                Some(value) => value.to_owned(),
                None => merged.raw_flag(name).unwrap_or_default(),
            };
            eprintln!("{}", setting(&variable, &value));
        }
    }
}

/// Formats a variable with its value, but hides passwords and tokens. `ETCDCTL_USER` may be
/// `name:password`.
fn setting(variable: &str, value: &str) -> String {
    let secret = ["PASS", "TOKEN", "SECRET"].iter().any(|word| variable.contains(word));
    match value.split_once(':') {
        _ if secret && !value.is_empty() => format!("{variable}=***"),
        Some((name, _)) if variable.ends_with("USER") => format!("{variable}={name}:***"),
        _ => format!("{variable}={value}"),
    }
}

/// Returns the names of the global flags that etcdctl has too.
pub fn names() -> Vec<String> {
    let named = |flag: Arg| flag.get_id().to_string();
    flags()
        .into_iter()
        .filter(|it| !matches!(it.get_action(), ArgAction::Help))
        .map(named)
        .filter(|name| OWN_VARIABLES.iter().all(|(own, _)| own != name))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_shown_without_secrets() {
        let cases = [
            ("ETCDCTL_USER", "root:pa:ss", "ETCDCTL_USER=root:***"),
            ("ETCDCTL_USER", "root", "ETCDCTL_USER=root"),
            ("ETCDCTL_PASSWORD", "secret", "ETCDCTL_PASSWORD=***"),
            ("ETCDCTL_PASSWORD", "", "ETCDCTL_PASSWORD="),
            ("ETCDCTL_AUTH_JWT_TOKEN", "a:b", "ETCDCTL_AUTH_JWT_TOKEN=***"),
            ("ETCDCTL_ENDPOINTS", "http://a:1", "ETCDCTL_ENDPOINTS=http://a:1"),
        ];
        for (variable, value, shown) in cases {
            assert_eq!(setting(variable, value), shown);
        }
    }
}
