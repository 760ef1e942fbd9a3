//! What all commands of `mainstayctl` and `mainstayutl` share: the global flags and the client that
//! they describe ([`Shell`]), the output formats, and errors with their exit codes. It has no
//! command.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod cli;
pub mod completion;
pub mod failure;
pub mod globals;
pub mod pasted;
pub mod printer;
pub mod prompt;
pub mod silence;
pub mod text;
pub mod unused;
pub mod words;

use std::io::Write;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use mainstay_client::{Client, Credentials, Options};
use mainstay_runtime::{BoxFuture, Runtime};
use mainstay_tls::ClientTlsOptions;

use self::failure::{Failure, Outcome, exit};
use self::globals::Globals;
use self::printer::{Format, Printable, Style};

pub const NAME: &str = "mainstayctl";

/// Installs handlers for the stop signals, and returns a future that waits for one. After the call,
/// these signals no longer end the process.
pub type Signals = Box<dyn Fn() -> std::io::Result<BoxFuture<'static, &'static str>> + Send + Sync>;

/// The context of every command that talks to a server: global flags, output style and credentials.
pub struct Shell {
    pub runtime: Runtime,
    pub globals: Globals,
    pub style: Style,
    /// The credentials, kept so that the terminal prompts only once.
    credentials: OnceLock<Credentials>,
    signals: Signals,
}

impl Shell {
    pub fn new(runtime: Runtime, globals: Globals, signals: Signals) -> Outcome<Self> {
        let format = Format::of(&globals.write_out)
            .ok_or_else(|| Failure::new(exit::BAD_FEATURE, "unsupported output format"))?;
        let style = Style { format, hex: globals.hex };
        Ok(Self { runtime, globals, style, credentials: OnceLock::new(), signals })
    }

    /// Installs handlers for the stop signals, and returns a future that completes when one
    /// arrives.
    pub fn signal(&self) -> Outcome<BoxFuture<'static, &'static str>> {
        (self.signals)().map_err(|error| {
            Failure::new(exit::ERROR, format!("signals cannot be received: {error}"))
        })
    }

    /// Returns the credentials. Prompts at the terminal for a missing password.
    pub fn credentials(&self) -> Outcome<Credentials> {
        if let Some(known) = self.credentials.get() {
            return Ok(known.clone());
        }
        let globals = &self.globals;
        let may_prompt = !globals.user.is_empty() && globals.auth_jwt_token.is_empty();
        let (user, password) = if !globals.password.is_empty() {
            (globals.user.clone(), globals.password.clone())
        } else if let Some((user, password)) = globals.user.split_once(':') {
            (user.to_owned(), password.to_owned())
        } else if may_prompt {
            (globals.user.clone(), prompt::password("Password: ")?)
        } else {
            (String::new(), String::new())
        };

        let credentials = if !globals.auth_jwt_token.is_empty() {
            Credentials::Token(globals.auth_jwt_token.clone())
        } else if user.is_empty() || password.is_empty() {
            // As in etcd's client, a user without a password, or a password without a user, means
            // no credentials.
            Credentials::None
        } else {
            Credentials::Password { user, password }
        };
        Ok(self.credentials.get_or_init(|| credentials).clone())
    }

    /// Makes a client for all endpoints.
    pub fn client(&self) -> Outcome<Client> {
        self.client_of(self.globals.endpoints.clone())
    }

    /// Makes a client for these endpoints.
    pub fn client_of(&self, endpoints: Vec<String>) -> Outcome<Client> {
        let credentials = self.credentials()?;

        let globals = &self.globals;
        let security = Security {
            cert: globals.cert.clone(),
            key: globals.key.clone(),
            cacert: globals.cacert.clone(),
            insecure_transport: globals.insecure_transport,
            insecure_skip_tls_verify: globals.insecure_skip_tls_verify,
            // With `--insecure-discovery=false`, the servers' certificates must be valid for the
            // discovery domain.
            domain: (!globals.insecure_discovery && !globals.discovery_srv.is_empty())
                .then(|| globals.discovery_srv.clone()),
        };
        self.connect(endpoints, credentials, security)
    }

    /// Makes a client with explicit credentials and TLS settings, which may be for another cluster.
    /// Timeouts and size limits still come from the global flags.
    pub fn connect(
        &self,
        endpoints: Vec<String>,
        credentials: Credentials,
        security: Security,
    ) -> Outcome<Client> {
        let cert_and_key_files = match (security.cert, security.key) {
            (Some(cert), Some(key)) => Some((cert, key)),
            (None, None) => None,
            (cert, key) => {
                let shown = |path: Option<PathBuf>| {
                    path.map(|path| path.display().to_string()).unwrap_or_default()
                };
                return Err(Failure::bad_args(format!(
                    "KeyFile and CertFile must both be present[key: {}, cert: {}]",
                    shown(key),
                    shown(cert)
                )));
            }
        };
        let configured = security.cacert.is_some()
            || cert_and_key_files.is_some()
            || security.insecure_skip_tls_verify
            || security.domain.is_some();
        let globals = &self.globals;
        let options = Options {
            endpoints,
            credentials,
            tls: ClientTlsOptions {
                trusted_ca_file: security.cacert,
                cert_and_key_files,
                server_name: security.domain,
                insecure_skip_verify: security.insecure_skip_tls_verify,
                ..ClientTlsOptions::default()
            },
            tls_by_default: configured || !security.insecure_transport,
            dial_timeout: globals.dial_timeout,
            keepalive_time: globals.keepalive_time,
            keepalive_timeout: globals.keepalive_timeout,
            ..Options::default()
        };
        let options = Options {
            send_bytes_max: globals.max_request_bytes.unwrap_or(options.send_bytes_max),
            receive_bytes_max: globals.max_recv_bytes.unwrap_or(options.receive_bytes_max),
            ..options
        };
        Ok(Client::new(&self.runtime, &options)?)
    }

    /// Returns `--command-timeout`, as the timeout argument of the client's calls.
    pub fn limit(&self) -> Option<Duration> {
        Some(self.globals.command_timeout)
    }

    /// Prints a result on stdout.
    pub fn print(&self, response: &(impl Printable + ?Sized)) -> Outcome {
        print(&printer::render(response, &self.style)?)
    }

    /// Tells whether the output format is `json`. [`unused`] has rejected those that a command
    /// lacks.
    pub fn wants_json(&self) -> bool {
        self.style.format == Format::Json
    }

    pub fn is_simple(&self) -> bool {
        self.style.format == Format::Simple
    }
}

/// The flags for TLS to one cluster.
pub struct Security {
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub cacert: Option<PathBuf>,
    pub insecure_transport: bool,
    pub insecure_skip_tls_verify: bool,
    /// If set, the servers' certificates are verified against this name instead of their host
    /// names.
    pub domain: Option<String>,
}

/// Writes to stdout and flushes immediately, because the reader of a pipe may be waiting for the
/// output.
pub fn print(bytes: &[u8]) -> Outcome {
    let mut stdout = std::io::stdout().lock();
    stdout
        .write_all(bytes)
        .and_then(|()| stdout.flush())
        .map_err(|error| Failure::new(exit::ERROR, format!("write stdout: {error}")))
}
