//! `auth …`, `user …`, `role …`.

use clap::{ArgMatches, Command};
use mainstay_client::{Client, Rejection};
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::authpb::{Permission, UserAddOptions};
use mainstay_proto::etcdserverpb::*;
use mainstay_shell::cli::{Args, arguments, command, group, switch, text};
use mainstay_shell::failure::{Failure, Outcome};
use mainstay_shell::printer::auth::{Done, RolePermissions, UserRoles};
use mainstay_shell::words::lossy;
use mainstay_shell::{Shell, print, prompt};

pub const ROOT: &str = "root";

pub fn auth() -> Command {
    group("auth", "Enable or disable authentication")
        .subcommand(command("disable", "Disables authentication").arg(arguments("")))
        .subcommand(command("enable", "Enables authentication").arg(arguments("")).arg(switch(
            "create-root",
            "if the user root is missing, add it without a password; needs its --cert",
        )))
        .subcommand(command("status", "Returns authentication status").arg(arguments("")))
}

pub fn user() -> Command {
    let interactive = || {
        let help = "Read password from stdin instead of interactive terminal";
        switch("interactive", help).default_value("true")
    };
    group("user", "User related commands")
        .subcommand(
            command("add", "Adds a new user")
                .arg(arguments("user name or user:password"))
                .arg(interactive())
                .arg(text("new-user-password", "Supply password from the command line flag"))
                .arg(switch("no-password", "Create a user without password (CN based auth only)")),
        )
        .subcommand(command("delete", "Deletes a user").arg(arguments("user name")))
        .subcommand(
            command("get", "Gets detailed information of a user")
                .arg(arguments("user name"))
                .arg(switch("detail", "Show permissions of roles granted to the user")),
        )
        .subcommand(
            command("grant-role", "Grants a role to a user").arg(arguments("user name, role name")),
        )
        .subcommand(command("list", "Lists all users").arg(arguments("")))
        .subcommand(
            command("passwd", "Changes password of user")
                .arg(arguments("user name"))
                .arg(interactive()),
        )
        .subcommand(
            command("revoke-role", "Revokes a role from a user")
                .arg(arguments("user name, role name")),
        )
}

pub fn role() -> Command {
    let ranged = |name, about, words| {
        command(name, about)
            .arg(arguments(words))
            .arg(switch("prefix", "the permission is on all keys with this prefix"))
            .arg(switch("from-key", "the permission is on all keys from this one on"))
    };
    group("role", "Role related commands")
        .subcommand(command("add", "Adds a new role").arg(arguments("role name")))
        .subcommand(command("delete", "Deletes a role").arg(arguments("role name")))
        .subcommand(
            command("get", "Gets detailed information of a role").arg(arguments("role name")),
        )
        .subcommand(ranged(
            "grant-permission",
            "Grants a key to a role",
            "role name, permission type, key, endkey",
        ))
        .subcommand(command("list", "Lists all roles").arg(arguments("")))
        .subcommand(ranged(
            "revoke-permission",
            "Revokes a key from a role",
            "role name, key, endkey",
        ))
}

/// Fails with `message` if the command has any positional arguments.
fn nothing(matches: &ArgMatches, message: &str) -> Outcome {
    if matches.arguments().is_empty() { Ok(()) } else { Err(Failure::bad_args(message)) }
}

/// Returns exactly `N` positional arguments, or fails with `message`.
fn names<const N: usize>(matches: &ArgMatches, message: &str) -> Outcome<[String; N]> {
    let names: Vec<String> = matches.arguments().iter().map(|name| lossy(name)).collect();
    names.try_into().map_err(|_| Failure::bad_args(message))
}

fn done(sentence: String, header: Option<ResponseHeader>) -> Done {
    Done { sentence: sentence.into_bytes(), header }
}

pub async fn run_enable(shell: &Shell, matches: &ArgMatches) -> Outcome {
    nothing(matches, "auth enable command does not accept any arguments")?;
    let client = shell.client()?;
    if matches.flag("create-root") {
        enable_with_root(shell, &client).await?;
    } else {
        enable(shell, &client).await?;
    }
    print(b"Authentication Enabled\n")
}

/// Enables authentication unless it is on, and first adds the user `root` if that is missing.
pub async fn enable_with_root(shell: &Shell, client: &Client) -> Outcome {
    if is_enabled(shell, client).await? {
        return Ok(());
    }
    if shell.globals.cert.is_none() {
        return Err(Failure::bad_args("without a certificate for root, nobody could log in"));
    }
    add_certificate_user(shell, client, ROOT).await?;
    enable(shell, client).await
}

pub async fn is_enabled(shell: &Shell, client: &Client) -> Outcome<bool> {
    match client.auth_status(AuthStatusRequest {}, shell.limit()).await {
        Ok(status) => Ok(status.enabled),
        // etcd 3.5 tells only root, and it rejects nobody while authentication is off.
        Err(error) if error.rejection() == Some(Rejection::NoUser) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// If the user `root` lacks the role `root`, grants that role and tries again.
async fn enable(shell: &Shell, client: &Client) -> Outcome {
    let mut enabled = client.auth_enable(AuthEnableRequest {}, shell.limit()).await;
    if enabled.as_ref().is_err_and(|error| error.rejection() == Some(Rejection::RootLacksRole)) {
        grant_role(shell, client, ROOT, ROOT).await?;
        enabled = client.auth_enable(AuthEnableRequest {}, shell.limit()).await;
    }
    enabled?;
    Ok(())
}

/// Adds a user without a password, unless it exists.
pub async fn add_certificate_user(shell: &Shell, client: &Client, name: &str) -> Outcome {
    let options = Some(UserAddOptions { no_password: true });
    let request = AuthUserAddRequest { name: name.to_owned(), options, ..Default::default() };
    match client.user_add(request, shell.limit()).await {
        Err(error) if error.rejection() != Some(Rejection::UserExists) => Err(error.into()),
        _ => Ok(()),
    }
}

/// Adds `role` unless it exists, and grants it to `user`.
pub async fn grant_role(shell: &Shell, client: &Client, user: &str, role: &str) -> Outcome {
    let added = client.role_add(AuthRoleAddRequest { name: role.to_owned() }, shell.limit()).await;
    if let Err(error) = added
        && error.rejection() != Some(Rejection::RoleExists)
    {
        return Err(error.into());
    }
    let grant = AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() };
    client.user_grant_role(grant, shell.limit()).await?;
    Ok(())
}

pub async fn run_disable(shell: &Shell, matches: &ArgMatches) -> Outcome {
    nothing(matches, "auth disable command does not accept any arguments")?;
    shell.client()?.auth_disable(AuthDisableRequest {}, shell.limit()).await?;
    print(b"Authentication Disabled\n")
}

pub async fn run_status(shell: &Shell, matches: &ArgMatches) -> Outcome {
    nothing(matches, "auth status command does not accept any arguments")?;
    shell.print(&shell.client()?.auth_status(AuthStatusRequest {}, shell.limit()).await?)
}

pub async fn run_user_add(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let [name] = names(matches, "user add command requires user name as its argument")?;
    let no_password = matches.flag("no-password");
    let from_flag = matches.string("new-user-password");
    let (name, password) = match name.split_once(':') {
        _ if no_password => (name, String::new()),
        _ if !from_flag.is_empty() => (name, from_flag.to_owned()),
        Some(("", _)) => return Err(Failure::bad_args("empty user name is not allowed")),
        Some((name, password)) => (name.to_owned(), password.to_owned()),
        None => {
            let password = ask(matches, &name)?;
            (name, password)
        }
    };
    let request = AuthUserAddRequest {
        name: name.clone(),
        password,
        options: Some(UserAddOptions { no_password }),
        hashed_password: String::new(),
    };
    let response = shell.client()?.user_add(request, None).await?;
    shell.print(&done(format!("User {name} created"), response.header))
}

/// Reads a new password for `user`, with prompts unless `--interactive` is false.
fn ask(matches: &ArgMatches, user: &str) -> Outcome<String> {
    if matches.flag("interactive") { prompt::new_password(user) } else { prompt::piped_password() }
}

pub async fn run_user_delete(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let [name] = names(matches, "user delete command requires user name as its argument")?;
    let request = AuthUserDeleteRequest { name: name.clone() };
    let response = shell.client()?.user_delete(request, None).await?;
    shell.print(&done(format!("User {name} deleted"), response.header))
}

pub async fn run_user_get(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let [name] = names(matches, "user get command requires user name as its argument")?;
    let client = shell.client()?;
    let response = client.user_get(AuthUserGetRequest { name: name.clone() }, None).await?;
    if !matches.flag("detail") {
        return shell.print(&UserRoles { name, response });
    }
    print(format!("User: {name}\n").as_bytes())?;
    for role in response.roles {
        print(b"\n")?;
        let response = client.role_get(AuthRoleGetRequest { role: role.clone() }, None).await?;
        shell.print(&RolePermissions { name: role, response })?;
    }
    Ok(())
}

pub async fn run_user_list(shell: &Shell, matches: &ArgMatches) -> Outcome {
    nothing(matches, "user list command requires no arguments")?;
    shell.print(&shell.client()?.user_list(AuthUserListRequest {}, None).await?)
}

pub async fn run_passwd(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let [name] = names(matches, "user passwd command requires user name as its argument")?;
    let password = ask(matches, &name)?;
    let request = AuthUserChangePasswordRequest { name, password, ..Default::default() };
    let response = shell.client()?.user_change_password(request, None).await?;
    shell.print(&done("Password updated".to_owned(), response.header))
}

pub async fn run_grant_role(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let message = "user grant command requires user name and role name as its argument";
    let [user, role] = names(matches, message)?;
    let request = AuthUserGrantRoleRequest { user: user.clone(), role: role.clone() };
    let response = shell.client()?.user_grant_role(request, None).await?;
    shell.print(&done(format!("Role {role} is granted to user {user}"), response.header))
}

pub async fn run_revoke_role(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let message = "user revoke-role requires user name and role name as its argument";
    let [user, role] = names(matches, message)?;
    let request = AuthUserRevokeRoleRequest { name: user.clone(), role: role.clone() };
    let response = shell.client()?.user_revoke_role(request, None).await?;
    shell.print(&done(format!("Role {role} is revoked from user {user}"), response.header))
}

pub async fn run_role_add(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let [name] = names(matches, "role add command requires role name as its argument")?;
    let request = AuthRoleAddRequest { name: name.clone() };
    let response = shell.client()?.role_add(request, None).await?;
    shell.print(&done(format!("Role {name} created"), response.header))
}

pub async fn run_role_delete(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let [role] = names(matches, "role delete command requires role name as its argument")?;
    let request = AuthRoleDeleteRequest { role: role.clone() };
    let response = shell.client()?.role_delete(request, None).await?;
    shell.print(&done(format!("Role {role} deleted"), response.header))
}

pub async fn run_role_get(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let [role] = names(matches, "role get command requires role name as its argument")?;
    let request = AuthRoleGetRequest { role: role.clone() };
    let response = shell.client()?.role_get(request, None).await?;
    shell.print(&RolePermissions { name: role, response })
}

pub async fn run_role_list(shell: &Shell, matches: &ArgMatches) -> Outcome {
    nothing(matches, "role list command requires no arguments")?;
    shell.print(&shell.client()?.role_list(AuthRoleListRequest {}, None).await?)
}

/// Builds a permission's `(key, range_end)` from the arguments `key [endkey]` in `words`, and from
/// `--prefix` and `--from-key`. An empty key becomes `\0`, the smallest possible key.
fn range(matches: &ArgMatches, words: &[Vec<u8>]) -> Outcome<(Vec<u8>, Vec<u8>)> {
    let prefix = matches.flag("prefix");
    let from_key = matches.flag("from-key");
    let (key, rest) = words.split_first().expect("the caller has counted");
    let end = rest.first().cloned();

    let bad = |text| Err(Failure::bad_args(text));
    if end.is_none() && prefix && from_key {
        return bad("--from-key and --prefix flags are mutually exclusive");
    }
    if key.is_empty() {
        let end = if prefix || from_key { vec![0] } else { Vec::new() };
        return Ok((vec![0], end));
    }
    if end.is_some() && prefix {
        return bad("unexpected endkey argument with --prefix flag");
    }
    if end.is_some() && from_key {
        return bad("unexpected endkey argument with --from-key flag");
    }
    Ok(mainstay_shell::words::range(key.clone(), end, prefix, from_key))
}

pub async fn run_grant_permission(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let words = matches.arguments();
    let [role, access, range_words @ ..] = words.as_slice() else {
        return Err(Failure::bad_args(GRANT_WORDS));
    };
    if range_words.is_empty() {
        return Err(Failure::bad_args(GRANT_WORDS));
    }
    let role = lossy(role);
    let access = lossy(access);
    let Some(kind) = Type::from_str_name(&access.to_ascii_uppercase()) else {
        return Err(Failure::bad_args(format!("invalid permission type: {access}")));
    };
    let (key, range_end) = range(matches, range_words)?;
    let permission =
        Permission { perm_type: kind.into(), key: key.into(), range_end: range_end.into() };
    let request = AuthRoleGrantPermissionRequest { name: role.clone(), perm: Some(permission) };
    let response = shell.client()?.role_grant_permission(request, None).await?;
    shell.print(&done(format!("Role {role} updated"), response.header))
}

const GRANT_WORDS: &str =
    "role grant command requires role name, permission type, and key [endkey] as its argument";

pub async fn run_revoke_permission(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let words = matches.arguments();
    let [role, range_words @ ..] = words.as_slice() else {
        return Err(Failure::bad_args(REVOKE_WORDS));
    };
    if range_words.is_empty() {
        return Err(Failure::bad_args(REVOKE_WORDS));
    }
    let role = lossy(role);
    let (key, end) = range(matches, range_words)?;
    // Like etcdctl, print the key as the user typed it. In `key`, an empty key has become `\0`.
    let shown = &range_words[0][..];
    let sentence = match end.as_slice() {
        [] => [b"Permission of key ", shown].concat(),
        [0] => [b"Permission of range [", shown, b", <open ended>"].concat(),
        _ => [b"Permission of range [", shown, b", ", &end[..], b")"].concat(),
    };
    let sentence = [&sentence[..], b" is revoked from role ", role.as_bytes()].concat();
    let request = AuthRoleRevokePermissionRequest { role, key: key.into(), range_end: end.into() };
    let response = shell.client()?.role_revoke_permission(request, None).await?;
    shell.print(&Done { sentence, header: response.header })
}

const REVOKE_WORDS: &str =
    "role revoke-permission command requires role name and key [endkey] as its argument";
