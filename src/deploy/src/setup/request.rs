//! Applies the command line to a [`Cluster`], and rejects whatever would have no effect.

use std::collections::BTreeSet;

use clap::ArgMatches;
use clap::parser::ValueSource;
use mainstay_ctl::auth::ROOT;
use mainstay_shell::cli::Args;
use mainstay_shell::failure::{Failure, Outcome};
use mainstay_shell::words::lossy;

use super::address::{Address, is_host};
use super::cluster::{Cluster, certificate_files};

impl Cluster {
    /// Returns a copy of this cluster with the command line's changes applied. Fails if the result
    /// is invalid.
    pub(super) fn changed_by(&self, matches: &ArgMatches) -> Outcome<Self> {
        let mut new = self.clone();
        new.change_clients(matches).map_err(Failure::bad_args)?;
        new.add_grants(matches).map_err(Failure::bad_args)?;
        new.change_members(matches).map_err(Failure::bad_args)?;
        new.check_names().map_err(Failure::bad_args)?;
        new.check_namesakes(self).map_err(Failure::bad_args)?;
        new.check_addresses().map_err(Failure::bad_args)?;
        new.check_arbiters().map_err(Failure::bad_args)?;
        Ok(new)
    }

    /// Applies `--revoke`, `--san`, and the flags that name clients.
    fn change_clients(&mut self, matches: &ArgMatches) -> Result<(), String> {
        for name in values(matches, "revoke") {
            let was_issued = self.revoke(&certificate_files(&name));
            if !was_issued {
                return Err(format!("this directory has issued no certificate for {name:?}"));
            }
            if name != ROOT {
                self.clients.remove(&name);
                self.waiting_grants.remove(&name);
            }
            self.gateway_clients.remove(&name);
        }

        self.clients.extend(values(matches, "client").chain(values(matches, "admin")));
        self.gateway_clients.extend(values(matches, "gateway-client"));
        if let Some(name) = self.clients.intersection(&self.gateway_clients).next() {
            return Err(format!("{name:?} cannot be both a --client and a --gateway-client"));
        }
        self.alternative_names.extend(values(matches, "san"));
        Ok(())
    }

    /// Applies `--admin` and `--prefix`.
    fn add_grants(&mut self, matches: &ArgMatches) -> Result<(), String> {
        for name in values(matches, "admin") {
            self.waiting_grants.entry(name).or_default().is_admin = true;
        }
        let prefixes = Vec::from_iter(values(matches, "prefix"));
        if prefixes.is_empty() {
            return Ok(());
        }

        // `--client a --prefix /a/ --client b --prefix /b/` must not give each of them both.
        let Ok([name]) = <[String; 1]>::try_from(Vec::from_iter(values(matches, "client"))) else {
            return Err("--prefix needs exactly one --client. Run setup once for each".to_owned());
        };
        if name == ROOT || values(matches, "admin").any(|admin| admin == name) {
            return Err(format!("{name:?} is an administrator, so --prefix cannot restrict it"));
        }
        // An unset variable in a script must not open all keys.
        if prefixes.iter().any(String::is_empty) {
            return Err("--prefix is empty. For access to everything, use --admin".to_owned());
        }
        let grant = self.waiting_grants.entry(name).or_default();
        grant.is_admin = false;
        grant.prefixes.extend(prefixes);
        Ok(())
    }

    /// Applies `--remove`, the arguments, `--read-replica` and `--arbiter`.
    fn change_members(&mut self, matches: &ArgMatches) -> Result<(), String> {
        for name in values(matches, "remove") {
            let [_client, of_member @ ..] = certificate_files(&name);
            // A former member is no error, so that the command can be repeated.
            let was_issued = self.revoke(&of_member);
            let removed = self.members.remove(&name);
            if removed.is_none() && !was_issued {
                return Err(format!("there is no member {name:?}. For a client, use --revoke"));
            }
        }

        let mut given = BTreeSet::new();
        for argument in matches.arguments().iter().map(|it| lossy(it)) {
            let malformed = || format!("{argument:?} is not NAME=HOST or NAME=HOST:PORT");
            let (name, address) = argument.split_once('=').ok_or_else(malformed)?;
            let address = Address::parse(address).ok_or_else(malformed)?;
            if given.contains(name) {
                return Err(format!("{name:?} is named twice"));
            }
            given.insert(name.to_owned());
            self.members.insert(name.to_owned(), address);
        }

        self.replicas.retain(|name| self.members.contains_key(name));
        if matches.flag("read-replica") {
            if given.is_empty() {
                return Err("--read-replica needs the members as NAME=HOST".to_owned());
            }
            self.replicas.extend(given);
        }
        self.arbiters.retain(|name| self.members.contains_key(name));
        self.arbiters.extend(values(matches, "arbiter"));
        if self.voters().next().is_none() {
            return Err(
                "name the members as NAME=HOST, or give the --dir of an earlier run".to_owned()
            );
        }
        Ok(())
    }

    fn check_names(&self) -> Result<(), String> {
        for name in self.members.keys().chain(&self.clients).chain(&self.gateway_clients) {
            if !is_name(name) || name == "ca" || name == "peer-ca" {
                return Err(format!(
                    "{name:?} is reserved, or has other characters than a-z 0-9 . _ -"
                ));
            }
        }
        for name in &self.alternative_names {
            if !is_host(name.trim_start_matches("*.")) {
                return Err(format!("{name:?} is neither a DNS name nor an IP address"));
            }
        }
        Ok(())
    }

    /// Rejects a new name that `--revoke` could not tell from another one.
    fn check_namesakes(&self, old: &Self) -> Result<(), String> {
        let is_both = |cluster: &Self, name: &String| {
            let is_client =
                cluster.clients.contains(name) || cluster.gateway_clients.contains(name);
            is_client && cluster.members.contains_key(name)
        };
        match self.members.keys().find(|name| is_both(self, name) && !is_both(old, name)) {
            Some(name) => Err(format!("{name:?} cannot be both a member and a client")),
            None => Ok(()),
        }
    }

    fn check_addresses(&self) -> Result<(), String> {
        for (name, a) in &self.members {
            for (other, b) in self.members.range::<String, _>(..name) {
                if a.has_host_of(b) && a.port.abs_diff(b.port) < 3 {
                    return Err(format!("{other} and {name} overlap: each needs three ports"));
                }
                if a.is_loopback() != b.is_loopback() {
                    return Err(format!("only one of {other} and {name} has a loopback address"));
                }
            }
        }
        Ok(())
    }

    fn check_arbiters(&self) -> Result<(), String> {
        for arbiter in &self.arbiters {
            if !self.voters().any(|(name, _)| name == arbiter) {
                return Err(format!(
                    "--arbiter takes the name of a voter, and {arbiter:?} is none"
                ));
            }
        }
        if self.arbiters.len() == self.voters().count() {
            return Err("at least one voter must not be an arbiter".to_owned());
        }
        Ok(())
    }
}

pub(super) fn values(matches: &ArgMatches, flag: &str) -> impl Iterator<Item = String> {
    matches.get_many::<String>(flag).unwrap_or_default().cloned()
}

pub(super) fn is_given(matches: &ArgMatches, flag: &str) -> bool {
    matches.value_source(flag) == Some(ValueSource::CommandLine)
}

/// Returns the validity of new certificates.
pub(super) fn days(matches: &ArgMatches) -> Outcome<u32> {
    let issuing = ["arguments", "client", "admin", "gateway-client", "san", "revoke"];
    let may_issue = matches.flag("renew") || issuing.iter().any(|flag| is_given(matches, flag));
    if is_given(matches, "days") && !may_issue {
        return Err(Failure::bad_args("--days only affects new certificates. Add --renew"));
    }
    let days = u32::try_from(matches.number("days")).ok().filter(|days| *days <= 36_500);
    days.ok_or_else(|| Failure::bad_args("--days must be between 0 and 36500"))
}

/// Tells whether a name is safe in paths, URLs and YAML.
fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}
