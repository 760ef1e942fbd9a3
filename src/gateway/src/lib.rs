//! `mainstay gateway start` passes TCP connections on to the members of a cluster. Programs on a
//! machine can then use one local address, and do not have to know the members. Flags, messages and
//! exit codes are those of `etcd gateway start`.
//!
//! The TCP gateway does not look into the connections, so TLS is between the client and the member
//! ([`balancer`]).

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod balancer;

use std::ffi::OsString;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use clap::{ColorChoice, Command};
use mainstay_arguments::{self as cli, Args, duration, list, switch, text};
use mainstay_client::{Endpoint, servers};
use mainstay_net::{Change, Channel, ChannelOptions};
use mainstay_runtime::{Address, BoxFuture, Listener, Runtime, Service};
use mainstay_tls::{ClientTls, ClientTlsOptions, Platform};
use tokio::sync::mpsc;
use tracing::{info, warn};

use self::balancer::{Balancer, Remote};

pub fn definition() -> Command {
    let start = Command::new("start")
        .about("start the gateway")
        .arg(text("listen-addr", "listen address").default_value("127.0.0.1:23790"))
        .arg(text("discovery-srv", "DNS domain whose SRV records list the members"))
        .arg(text("discovery-srv-name", "the end of the name of that SRV service"))
        .arg(switch("insecure-discovery", "use members from SRV records without a check"))
        .arg(text(
            "trusted-ca-file",
            "the CAs that the certificates of these members must come from",
        ))
        .arg(list("endpoints", "addresses of the members").default_value("127.0.0.1:2379"))
        .arg(
            duration("retry-delay", "the pause before a member that failed is tried again")
                .default_value("1m0s"),
        );
    Command::new("gateway")
        .about("gateway related command")
        .color(ColorChoice::Never)
        .disable_help_subcommand(true)
        .args_override_self(true)
        .subcommand(start)
}

/// Runs a command line that begins with `gateway`. Returns an exit code after printing help or an
/// error. Otherwise, calls `ready` once the TCP gateway is listening, and never returns.
pub fn run(runtime: Runtime, args: Vec<OsString>, ready: fn()) -> BoxFuture<'static, u8> {
    Box::pin(async move { serve(&runtime, &args, ready).await })
}

async fn serve(runtime: &Runtime, args: &[OsString], ready: fn()) -> u8 {
    let mut definition = definition();
    let ordered = cli::command_first(&definition, args);
    let matches = match definition.try_get_matches_from_mut(ordered) {
        Ok(matches) => matches,
        Err(error) => return cli::report(&error, args),
    };
    let Some((_, sub_matches)) = matches.subcommand() else {
        print!("{}", definition.render_help());
        return 0;
    };
    let (listener, remotes) = match prepare(runtime, sub_matches).await {
        Ok(prepared) => prepared,
        Err(why) => {
            println!("{why}");
            return 1;
        }
    };
    let retry_delay = sub_matches.get_one::<Duration>("retry-delay").copied().unwrap_or_default();
    ready();
    balancer::run(runtime, listener, Balancer::new(remotes), retry_delay).await
}

/// Finds the members, and opens the listener.
async fn prepare(
    runtime: &Runtime,
    matches: &clap::ArgMatches,
) -> Result<(Box<dyn Listener>, Vec<Remote>), String> {
    let mut remotes = discovered(runtime, matches).await?;
    if remotes.is_empty() {
        remotes = listed(matches)?;
    }

    let listen = matches.string("listen-addr");
    let address: Address =
        listen.parse().map_err(|_| format!("failed to validate listen address: {listen}"))?;
    reject_circle(runtime, &address, &remotes).await?;
    let listener = runtime.listen(&address).await;
    let listener = listener.map_err(|error| format!("listen tcp {address}: bind: {error}"))?;
    Ok((listener, remotes))
}

/// Returns the members that DNS lists. Without `--insecure-discovery`, leaves out those that fail
/// the check of their certificate.
async fn discovered(runtime: &Runtime, matches: &clap::ArgMatches) -> Result<Vec<Remote>, String> {
    let domain = matches.string("discovery-srv");
    let verifies = !domain.is_empty() && !matches.flag("insecure-discovery");
    if !verifies && !matches.string("trusted-ca-file").is_empty() {
        // etcd's gateway starts too. Clients verify the members themselves.
        warn!("--trusted-ca-file has no effect: it only checks members from --discovery-srv");
    }
    if domain.is_empty() {
        return Ok(Vec::new());
    }
    let found = servers(runtime.names(), domain, matches.string("discovery-srv-name")).await?;
    if matches.flag("insecure-discovery") {
        return Ok(found.into_iter().map(|(_, server)| Remote::new(server)).collect());
    }

    let ca_file = matches.string("trusted-ca-file");
    let options = ClientTlsOptions {
        trusted_ca_file: if ca_file.is_empty() { None } else { Some(ca_file.into()) },
        server_name: Some(domain.to_owned()),
        ..ClientTlsOptions::default()
    };
    let tls = ClientTls::load(options, Platform::of(runtime));
    let tls = Arc::new(tls.map_err(|error| error.to_string())?);

    let mut safe = Vec::new();
    for (has_tls, server) in found {
        match proven(runtime, &tls, has_tls, &server).await {
            Ok(()) => safe.push(Remote::new(server)),
            Err(error) => {
                let Service { host, port, .. } = &server;
                warn!(host, port, error, "failed to validate discovered endpoints");
            }
        }
    }
    Ok(safe)
}

/// Returns the members of `--endpoints`.
fn listed(matches: &clap::ArgMatches) -> Result<Vec<Remote>, String> {
    let endpoints = matches.get_many::<String>("endpoints").unwrap_or_default();
    let remote = |text: &String| match text.parse::<Endpoint>().map(|endpoint| endpoint.address) {
        Ok(Address::Tcp { host, port }) => {
            Ok(Remote::new(Service { priority: 0, weight: 0, host, port }))
        }
        _ => Err(format!("error parsing endpoint {text:?}")),
    };
    endpoints.map(remote).collect()
}

/// Verifies a member that was discovered in DNS, by connecting to it with `tls`. Its certificate
/// must be valid for the discovery domain. A member without TLS always fails.
async fn proven(
    runtime: &Runtime,
    tls: &Arc<ClientTls>,
    has_tls: bool,
    server: &Service,
) -> Result<(), String> {
    if !has_tls {
        return Err("it has no TLS".to_owned());
    }
    let (tell, mut changes) = mpsc::unbounded_channel();
    let options = ChannelOptions {
        tls: Some(tls.clone()),
        on_change: Some(Arc::new(move |change: &Change| {
            // Only the outcome of the first attempt is read, so later sends may fail.
            let _ = tell.send(change.clone());
        })),
        ..ChannelOptions::new(Address::tcp(server.host.clone(), server.port))
    };
    let channel = Channel::new(runtime, options);
    channel.connect();
    match changes.recv().await {
        Some(Change::Connected) => Ok(()),
        Some(Change::Failed(why) | Change::Lost(why)) => Err(why),
        None => Err("it did not respond".to_owned()),
    }
}

/// Fails if an endpoint resolves to the TCP gateway's own listen address, which would be a loop.
async fn reject_circle(
    runtime: &Runtime,
    listen: &Address,
    remotes: &[Remote],
) -> Result<(), String> {
    let Address::Tcp { host: own, port: own_port } = listen else { return Ok(()) };
    let own = runtime.resolve(own).await;
    let own = own.map_err(|_| format!("failed to resolve listen host: {listen}"))?;
    for Remote { service: Service { host, port, .. }, .. } in remotes {
        let found = runtime.resolve(host).await;
        let found: Vec<IpAddr> =
            found.map_err(|_| format!("failed to resolve endpoint host: {host}"))?;
        if let Some(same) = found.iter().find(|found| port == own_port && own.contains(found)) {
            return Err(format!(
                "SRV or endpoint ({host}:{port}->{same}:{port}) should not resolve to the gateway \
                 listen addr ({listen})"
            ));
        }
    }
    Ok(())
}

/// Logs the members that the TCP gateway uses.
fn announce(remotes: &[Remote]) {
    let endpoints: Vec<String> = remotes.iter().map(|remote| remote.address.to_string()).collect();
    info!(?endpoints, "ready to proxy client requests");
}
