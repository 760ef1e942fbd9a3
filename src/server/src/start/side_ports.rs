//! The ports at which a member shows its status while etcd has the usual ones. Each lies
//! `--switch-port-offset` above a usual port, and has the same TLS settings.
//!
//! A port is tried only once, because a later attempt could take it from a neighbour that is
//! restarting.

use axum::Router;
use mainstay_config::{Config, Url};
use mainstay_net::{Connections, Endpoint, Options, Serving, serve};
use mainstay_runtime::Runtime;
use tracing::warn;

use super::certificates::Certificates;
use super::client_ports::{Traffic, client_ports};
use super::ports::listen;
use super::services::http_service;

/// The limit on connections to each port.
const CONNECTIONS_MAX: usize = 64;

pub async fn open_for_peers(
    config: &Config,
    runtime: &Runtime,
    tls: &Certificates,
    routes: Router,
) -> Vec<Serving> {
    let mut ports = Vec::new();
    for url in &config.listen_peer_urls {
        let options = Options::new(Endpoint::Peer, tls.peer_security(url));
        ports.extend(open_beside(config, runtime, url, options, routes.clone()).await);
    }
    ports
}

pub async fn open_for_clients(
    config: &Config,
    runtime: &Runtime,
    tls: &Certificates,
    routes: Router,
) -> Vec<Serving> {
    let mut ports = Vec::new();
    for port in client_ports(config, tls) {
        if port.traffic != Traffic::Http {
            let options = port.options(config);
            ports.extend(open_beside(config, runtime, &port.url, options, routes.clone()).await);
        }
    }
    ports
}

async fn open_beside(
    config: &Config,
    runtime: &Runtime,
    url: &Url,
    mut options: Options,
    routes: Router,
) -> Option<Serving> {
    let beside = url.beside(config.switch_port_offset)?;
    let usual = [
        &config.listen_peer_urls,
        &config.listen_client_urls,
        &config.listen_client_http_urls,
        &config.listen_metrics_urls,
    ];
    if usual.into_iter().flatten().any(|it| it.port() == beside.port()) {
        return None;
    }

    options.connections = Connections::at_most(CONNECTIONS_MAX);
    match listen(runtime, &[beside]).await {
        Ok(mut listeners) => {
            Some(serve(runtime, listeners.remove(0), options, http_service(runtime, routes)))
        }
        Err(error) => {
            warn!(%error, "this member cannot switch; see --switch-port-offset");
            None
        }
    }
}
