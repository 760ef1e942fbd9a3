//! The error of a command. Its message and its exit code are the same as in etcdctl.

use std::io::IsTerminal;

use mainstay_client::{self as client, ConnectError, Rejection};

/// An error that ends a command.
#[derive(Debug)]
pub struct Failure {
    pub code: u8,
    /// The message after `Error: `. Empty if everything was already printed.
    pub text: String,
    /// The lines before the message, such as etcdctl's log line in JSON.
    pub detail: Option<String>,
    /// Why the server rejected a request, if that caused the failure.
    pub rejection: Option<Rejection>,
}

pub mod exit {
    /// Any error without its own code.
    pub const ERROR: u8 = 1;
    /// The client could not connect or authenticate.
    pub const BAD_CONNECTION: u8 = 2;
    /// The input from the terminal is invalid.
    pub const INVALID_INPUT: u8 = 3;
    /// The output format or a flag's value is not supported.
    pub const BAD_FEATURE: u8 = 4;
    /// A stream, such as a watch or a backup, was interrupted.
    pub const INTERRUPTED: u8 = 5;
    /// There are too few, too many or invalid arguments.
    pub const BAD_ARGS: u8 = 128;
}

impl Failure {
    pub fn new(code: u8, text: impl Into<String>) -> Self {
        Self { code, text: text.into(), detail: None, rejection: None }
    }

    pub fn bad_args(text: impl Into<String>) -> Self {
        Self::new(exit::BAD_ARGS, text)
    }

    pub fn compacted(text: impl Into<String>) -> Self {
        Self { rejection: Some(Rejection::Compacted), ..Self::new(exit::ERROR, text) }
    }

    pub fn is_compacted(&self) -> bool {
        self.rejection == Some(Rejection::Compacted)
    }

    /// Adds a prefix and a suffix to the message.
    pub fn with_context(mut self, before: &str, after: &str) -> Self {
        self.text = format!("{before}{}{after}", self.text);
        self
    }
}

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Self {
        let line = serde_json::json!({
            "level": "warn",
            "logger": "etcd-client",
            "msg": "retrying of unary invoker failed",
            "error": error.detail(),
        });
        // etcdctl authenticates while connecting, so a failed login exits as a bad connection.
        let code = match &error {
            client::Error::Authenticate(_) => exit::BAD_CONNECTION,
            _ => exit::ERROR,
        };
        // Imitate etcdctl's JSON log line only if standard error is not a terminal.
        let line = (!std::io::stderr().is_terminal()).then(|| line.to_string());
        let lines = Vec::from_iter(line.into_iter().chain(connection_problem(&error)));
        Self {
            code,
            rejection: error.rejection(),
            text: error.to_string(),
            detail: (!lines.is_empty()).then(|| lines.join("\n")),
        }
    }
}

/// Explains why a call could not connect, or returns `None` for any other error. The explanation is
/// printed on separate lines, because scripts match etcdctl's error message, which omits the cause.
pub fn connection_problem(error: &client::Error) -> Option<String> {
    let client::Error::Deadline(Some(reason)) = error else { return None };
    let advice = if reason.contains("the certificate of this client") {
        "The certificate may be revoked, or its name not allowed. The member's log has the reason."
    } else {
        "Check --endpoints. TLS needs --cacert, and mutual TLS also --cert and --key."
    };
    Some(format!("Cannot connect: {reason}\n{advice}"))
}

impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Self {
        let code = match &error {
            ConnectError::Tls(_) => exit::BAD_ARGS,
            ConnectError::Endpoint(_) | ConnectError::NoEndpoints => exit::BAD_CONNECTION,
        };
        // Convert the kernel's message to the form that Go uses.
        let text = error.to_string();
        let text = text
            .replace("No such file or directory (os error 2)", "no such file or directory")
            .replace("Permission denied (os error 13)", "permission denied");
        Self::new(code, text)
    }
}

/// Returns a failure with the general exit code.
pub fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::new(exit::ERROR, error.to_string())
}

pub type Outcome<T = ()> = Result<T, Failure>;
