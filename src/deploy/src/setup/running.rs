//! Makes the changes that need the running cluster, as root: grants and revocations.

use std::path::Path;
use std::time::Duration;

use clap::ArgMatches;
use mainstay_client::{Client, Credentials};
use mainstay_command::RevocationChange;
use mainstay_ctl::auth::{self, ROOT};
use mainstay_ctl::certificate;
use mainstay_proto::admin::UpgradeStatusRequest;
use mainstay_proto::authpb::Permission;
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::etcdserverpb::{
    AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthRoleListRequest, AuthStatusRequest,
    AuthUserGetRequest, AuthUserListRequest,
};
use mainstay_runtime::{Runtime, timeout};
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_shell::globals::{self, Globals, Merged};
use mainstay_shell::words::prefix_range;
use mainstay_shell::{Security, Shell, print};
use mainstay_tls::certificate_id;
use mainstay_types::text::quoted;
use tonic::Code;

use super::advice::{ENABLE, setup_command};
use super::authority;
use super::cluster::{Cluster, Grant, certificate_files};
use super::config::Files;

const LISTING_LIMIT: Duration = Duration::from_secs(3);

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
        dir: &'a Path,
        cluster: &Cluster,
    ) -> Outcome<Self> {
        let mut variables = cluster.client_variables(dir, ROOT);
        // The members may be starting, and a member's new key can cause an election.
        variables.insert("ETCDCTL_COMMAND_TIMEOUT".to_owned(), "15s".to_owned());
        let names = globals::names();
        let names = Vec::from_iter(names.iter().map(String::as_str));
        let globals = Globals::read(&Merged::new(matches, &variables, &names))?;
        // `setup` waits for no signal.
        let shell =
            Shell::new(runtime, globals, Box::new(|| Ok(Box::pin(std::future::pending()))))?;
        Ok(Self { dir, client: shell.client()?, shell })
    }

    /// Notes in `cluster` what root has revoked with `certificate revoke`. A renewal would
    /// otherwise give the stolen key a valid certificate again.
    pub(super) async fn adopt_revocations(&self, cluster: &mut Cluster) -> Outcome {
        let listing = certificate::change(&self.shell, &self.client, RevocationChange::default());
        // The cluster may be out of reach for good reasons, such as expired certificates.
        let Ok(Ok(listed)) = timeout(&self.shell.runtime, LISTING_LIMIT, listing).await else {
            return print(
                b"The cluster has not listed its revocations. If `certificate revoke` has named a \
                  client, also run `setup --revoke` for it, because a renewal keeps its key.\n",
            );
        };
        let issuer = authority::issuer(&self.dir.join("root.crt"))?;
        let is_listed = |serial: &u64| {
            let id = certificate_id(&issuer, &format!("{serial:x}"));
            listed.iter().any(|it| it.id == id)
        };
        for (file, serials) in cluster.issued.iter().filter(|(file, _)| !file.contains('/')) {
            if serials.difference(&cluster.revoked).any(is_listed) {
                // They may all have the same key.
                cluster.revoked.extend(serials);
                print(format!("{file} gets a new key, because it is revoked.\n").as_bytes())?;
            }
        }
        Ok(())
    }

    /// Carries out the waiting grants. Each step may be repeated.
    pub(super) async fn grant(&self, cluster: &mut Cluster) -> Outcome {
        let refusals = self.try_grant(cluster).await.map_err(|failure| {
            let before = "the files are written, but the cluster has not taken the grant: ";
            let after = format!(". When its members run: {} --grant", setup_command(self.dir));
            failure.with_context(before, &after)
        })?;
        if refusals.is_empty() { Ok(()) } else { Err(failed(refusals.join("\n"))) }
    }

    /// Returns the reason for each grant that it has dropped.
    async fn try_grant(&self, cluster: &mut Cluster) -> Outcome<Vec<String>> {
        let Self { dir, shell, client } = self;
        if let Some(name) = cluster.waiting_grants.keys().find(|it| *it != ROOT)
            && cluster.is_born_closed
            && !auth::is_enabled(shell, client).await?
            && self.is_kept_out(name).await?
        {
            auth::enable_with_root(shell, client).await?;
            print(b"Authentication is on now.\n")?;
        }
        if cluster.waiting_grants.is_empty() {
            print(b"No grant is waiting.\n")?;
        }
        let mut refusals = Vec::new();
        while let Some((name, grant)) = cluster.waiting_grants.pop_first() {
            match self.obstacle(&name, &grant).await? {
                Some(refusal) => refusals.push(refusal),
                None => self.grant_to(&name, &grant).await?,
            }
            cluster.save(dir)?;
        }
        if !auth::is_enabled(shell, client).await? {
            let text = format!(
                "Grants have no effect yet, because authentication is off. When every client has \
                 its grant: {ENABLE}\n"
            );
            print(text.as_bytes())?;
        }
        Ok(refusals)
    }

    /// Returns `true` if `require-auth` rejects the client `name`. That proves that no client loses
    /// its access when authentication is turned on. Our copies of the members' files do not.
    async fn is_kept_out(&self, name: &str) -> Outcome<bool> {
        let Self { dir, shell, .. } = self;
        let security = Security {
            cert: Some(dir.join(format!("{name}.crt"))),
            key: Some(dir.join(format!("{name}.key"))),
            cacert: shell.globals.cacert.clone(),
            insecure_transport: true,
            insecure_skip_tls_verify: false,
            domain: None,
        };
        let client = shell.connect(shell.globals.endpoints.clone(), Credentials::None, security)?;
        match client.auth_status(AuthStatusRequest {}, shell.limit()).await {
            Ok(_) => Ok(false),
            Err(error) if error.code() == Code::PermissionDenied => Ok(true),
            Err(error) => Err(error.into()),
        }
    }

    /// Says why `name` would get more than the prefixes of `grant`, if it would.
    async fn obstacle(&self, name: &str, grant: &Grant) -> Outcome<Option<String>> {
        if grant.is_admin {
            return Ok(None);
        }
        let roles = self.roles_of(name).await?;
        Ok(if roles.iter().any(|it| it == ROOT) {
            Some(format!(
                "{name} is an administrator, so --prefix cannot restrict it. Repeat this after: \
                 mainstayctl user revoke-role {name} root"
            ))
        } else if !roles.iter().any(|it| it == name) && !self.permissions_of(name).await?.is_empty()
        {
            Some(format!(
                "{name} is granted nothing, because a role of that name exists, and is not its \
                 own. Use another name, or repeat this after: mainstayctl role delete {name}"
            ))
        } else {
            None
        })
    }

    async fn roles_of(&self, user: &str) -> Outcome<Vec<String>> {
        let users = self.client.user_list(AuthUserListRequest {}, self.shell.limit()).await?.users;
        if !users.iter().any(|it| it == user) {
            return Ok(Vec::new());
        }
        let request = AuthUserGetRequest { name: user.to_owned() };
        Ok(self.client.user_get(request, self.shell.limit()).await?.roles)
    }

    async fn permissions_of(&self, role: &str) -> Outcome<Vec<Permission>> {
        let roles = self.client.role_list(AuthRoleListRequest {}, self.shell.limit()).await?.roles;
        if !roles.iter().any(|it| it == role) {
            return Ok(Vec::new());
        }
        let request = AuthRoleGetRequest { role: role.to_owned() };
        Ok(self.client.role_get(request, self.shell.limit()).await?.perm)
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
        let has_more = self.roles_of(name).await?.len() > 1
            || self.permissions_of(name).await?.len() > grant.prefixes.len();
        if has_more && !grant.is_admin {
            print(
                format!("{name} keeps its earlier access. See: mainstayctl user get {name}\n")
                    .as_bytes(),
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
            Err(error) if error.code() == Code::Unimplemented => {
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
