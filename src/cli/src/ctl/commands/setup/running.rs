//! Makes the changes that need the running cluster, as root: grants and revocations.

use std::path::Path;

use clap::ArgMatches;
use mainstay_client::Client;
use mainstay_command::RevocationChange;
use mainstay_proto::admin::UpgradeStatusRequest;
use mainstay_proto::authpb::Permission;
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::etcdserverpb::AuthRoleGrantPermissionRequest;
use mainstay_runtime::Runtime;
use mainstay_types::text::quoted;

use super::advice::{ENABLE, setup_command};
use super::cluster::{Cluster, Grant, certificate_files};
use super::config::Files;
use crate::ctl::commands::auth::{self, ROOT};
use crate::ctl::commands::{certificate, prefix_range};
use crate::ctl::failure::{Failure, Outcome, failed};
use crate::ctl::globals::{self, Globals, Merged};
use crate::ctl::{Shell, Signals, print};

pub(super) struct Running<'a> {
    dir: &'a Path,
    shell: Shell,
    client: Client,
}

impl<'a> Running<'a> {
    /// Uses root's newest certificate. It does not connect yet.
    pub(super) fn new(
        runtime: Runtime,
        matches: &ArgMatches,
        signals: Signals,
        dir: &'a Path,
        cluster: &Cluster,
    ) -> Outcome<Self> {
        let mut variables = cluster.client_variables(dir, ROOT);
        // The members may be starting, and a member's new key can cause an election.
        variables.insert("ETCDCTL_COMMAND_TIMEOUT".to_owned(), "15s".to_owned());
        let names = globals::names();
        let names = Vec::from_iter(names.iter().map(String::as_str));
        let globals = Globals::read(&Merged::new(matches, &variables, &names))?;
        let shell = Shell::new(runtime, globals, signals)?;
        Ok(Self { dir, client: shell.client()?, shell })
    }

    /// Carries out the waiting grants. Each step may be repeated.
    pub(super) async fn grant(&self, cluster: &mut Cluster) -> Outcome {
        self.try_grant(cluster).await.map_err(|failure| {
            let before = "the files are written, but the cluster has not taken the grant: ";
            let after = format!(". When its members run: {} --grant", setup_command(self.dir));
            failure.with_context(before, &after)
        })
    }

    async fn try_grant(&self, cluster: &mut Cluster) -> Outcome {
        let Self { dir, shell, client } = self;
        if cluster.is_born_closed {
            auth::enable_with_root(shell, client).await?;
        }
        if cluster.waiting_grants.is_empty() {
            print(b"No grant is waiting.\n")?;
        }
        while let Some((name, grant)) = cluster.waiting_grants.pop_first() {
            self.grant_to(&name, &grant).await?;
            cluster.save(dir)?;
        }
        if !auth::is_enabled(shell, client).await? {
            let text = format!(
                "Grants have no effect yet, because authentication is off. When every client has \
                 its grant: {ENABLE}\n"
            );
            print(text.as_bytes())?;
        }
        Ok(())
    }

    /// Adds the user `name`. Its prefixes go to a role of the same name.
    async fn grant_to(&self, name: &str, grant: &Grant) -> Outcome {
        let Self { shell, client, .. } = self;
        auth::add_certificate_user(shell, client, name).await?;
        if grant.is_admin {
            auth::grant_role(shell, client, name, ROOT).await?;
            print(format!("{name} is an administrator, and may do everything.\n").as_bytes())?;
        }
        if !grant.prefixes.is_empty() {
            auth::grant_role(shell, client, name, name).await?;
        }
        for prefix in &grant.prefixes {
            let (key, range_end) = prefix_range(prefix);
            let perm = Some(Permission { perm_type: Type::Readwrite.into(), key, range_end });
            let request = AuthRoleGrantPermissionRequest { name: name.to_owned(), perm };
            client.role_grant_permission(request, shell.limit()).await?;
            let prefix = quoted(prefix);
            print(
                format!("{name} may read and write the keys with the prefix {prefix}\n").as_bytes(),
            )?;
        }
        Ok(())
    }

    /// Completes the revocation of the clients and members in `names`, which the `files` have
    /// already. Fails if the program that serves would still accept one of them.
    pub(super) async fn revoke(
        &self,
        cluster: &Cluster,
        files: &Files,
        names: &[String],
    ) -> Outcome {
        let Self { dir, shell, client } = self;
        let issued = names.iter().flat_map(|name| certificate_files(name));
        let issued = Vec::from_iter(issued.filter(|file| cluster.issued.contains_key(file)));
        let has_member = issued.iter().any(|file| file.contains('/'));
        let has_client = issued.iter().any(|file| !file.contains('/'));

        let revoked = cluster.revoked_clients(dir)?;
        // A second run of this command would also revoke the certificates that this one has issued.
        let ids = Vec::from_iter(revoked.iter().map(|it| quoted(&it.id))).join(" ");
        let not_taken = |failure: Failure| {
            failure.with_context(
                "the files have the revocation, but the running cluster has not taken it: ",
                &format!(
                    ". Copy the members' folders, or run: mainstayctl certificate revoke {ids}"
                ),
            )
        };
        match client.upgrade_status(UpgradeStatusRequest {}, shell.limit()).await {
            Err(error) if error.code() == tonic::Code::Unimplemented => {
                return Err(failed(
                    "the certificates still work, because etcd serves, and it reads no `crl-file` \
                     from mainstay.yaml. Copy the members' folders, and run `mainstayctl switch`. \
                     Or start etcd with flags, including --client-crl-file and --peer-crl-file",
                ));
            }
            Err(error) if has_client => return Err(not_taken(error.into())),
            // Only the files revoke a member, and the cluster may be down because of that member.
            Err(_) => print(b"No member responds, so it is unknown whether Mainstay serves.\n")?,
            Ok(_) => {}
        }

        let is_replicated =
            has_client && certificate::has_set(shell, client).await.map_err(not_taken)?;
        if is_replicated {
            let change = RevocationChange { revoked, reinstated: Vec::new() };
            certificate::change(shell, client, change).await.map_err(not_taken)?;
            print(b"All members reject these clients now, even those with old files.\n")?;
        }
        if has_member || !is_replicated {
            if let Some((name, _)) = files.iter().find(|(_, file)| !file.has_our_lists()) {
                return Err(failed(format!(
                    "{name} still accepts them, because of its `crl-file`"
                )));
            }
            print(b"A member rejects the old certificates once it has its new files.\n")?;
        }
        Ok(())
    }
}
