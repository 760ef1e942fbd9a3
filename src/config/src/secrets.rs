//! Hides secrets in the settings that the server shows in its log and on its pages.
//!
//! Invariant: everything that shows a command line or a variable of the environment passes it
//! through this module.

/// A setting is secret if its name contains one of these words.
const SECRET: [&str; 4] = ["pass", "secret", "token", "discovery-user"];

/// Settings that contain a word from `SECRET` but are safe to show. For example, `--auth-token`
/// only holds the token type and its options, such as the paths of key files.
const OPEN: [&str; 3] = ["auth-token", "auth-token-ttl", "initial-cluster-token"];

/// The string in the place of a secret.
const HIDDEN: &str = "…";

/// Returns `true` if the value of a flag or variable must be hidden from the log.
fn is_secret(name: &str) -> bool {
    let name = name.to_lowercase().replace('_', "-");
    let name = name.strip_prefix("etcd-").unwrap_or(&name);
    !OPEN.contains(&name) && SECRET.iter().any(|word| name.contains(word))
}

/// Returns `value` for logging, or a placeholder if the flag or variable `name` is secret.
pub(super) fn shown<'a>(name: &str, value: &'a str) -> &'a str {
    if !value.is_empty() && is_secret(name) { HIDDEN } else { value }
}

/// Returns a command line with its secret values redacted, for the log and the HTTP pages.
pub fn without_secrets(arguments: &[String]) -> Vec<String> {
    let mut hide_next = false;
    let show = |argument: &String| {
        // Check `hide_next` first, because a secret value may itself start with a dash.
        if hide_next {
            hide_next = false;
            return HIDDEN.to_owned();
        }
        if !argument.starts_with('-') {
            return argument.clone();
        }
        match argument.split_once('=') {
            Some((flag, value)) => format!("{flag}={}", shown(flag.trim_start_matches('-'), value)),
            None => {
                hide_next = is_secret(argument.trim_start_matches('-'));
                argument.clone()
            }
        }
    };
    arguments.iter().map(show).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_in_the_command_line_is_not_shown() {
        let given = [
            "etcd --discovery-password=pw --discovery-user root:pw --name a",
            "etcd -discovery-password -p=w --initial-cluster-token=t --auth-token simple",
            "etcd --discovery-token=a=b --discovery-password= pw",
        ];
        let wanted = [
            "etcd --discovery-password=… --discovery-user … --name a",
            "etcd -discovery-password … --initial-cluster-token=t --auth-token simple",
            "etcd --discovery-token=… --discovery-password= pw",
        ];
        for (given, wanted) in given.into_iter().zip(wanted) {
            let given: Vec<String> = given.split(' ').map(str::to_owned).collect();
            assert_eq!(without_secrets(&given).join(" "), wanted);
        }
    }

    #[test]
    fn a_secret_variable_is_known_by_its_name() {
        for name in ["ETCD_ROOT_PASSWORD", "ETCD_DISCOVERY_USER", "ETCD_PASSPHRASE", "ETCD_TOKEN"] {
            assert_eq!(shown(name, "pw"), HIDDEN, "{name}");
        }
        for name in ["ETCD_NAME", "ETCD_AUTH_TOKEN", "ETCD_INITIAL_CLUSTER_TOKEN"] {
            assert_eq!(shown(name, "x"), "x", "{name}");
        }
    }
}
