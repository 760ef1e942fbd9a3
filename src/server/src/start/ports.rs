//! Binds a member's ports, and serves its peers, metrics and clients on them.
//!
//! A port goes through three stages: it is only bound ([`Listeners`]), it has a temporary server
//! while the data directory is read ([`Ports`]), and it has its real one ([`Services`]).

use std::io::{self, ErrorKind};
use std::sync::Arc;

use mainstay_api::grpc::Api;
use mainstay_api::http;
use mainstay_api::http::origins::Origins;
use mainstay_audit::Audit;
use mainstay_config::{Config, Url, texts};
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::health_monitor;
use mainstay_net::grpc::Split;
use mainstay_net::grpc::traces::Tracer;
use mainstay_net::{Connections, Endpoint, Options, Serving, Threads, serve, serve_on};
use mainstay_repair::StartError;
use mainstay_repair_state::Repairs;
use mainstay_runtime::{Address, Listener, LogLimit, Runtime};
use tracing::info;

use super::Pages;
use super::assemble::{Assembled, silence};
use super::certificates::Certificates;
use super::client_ports::{ClientPort, Traffic, client_ports};
use super::early_ports::Port;
use super::services::{client_api, client_grpc, client_http, http_service, peer_service};

/// The file descriptors reserved for peer connections and files, out of reach of clients. The
/// number is etcd's.
const DESCRIPTORS_RESERVED: usize = 150;

/// The bound sockets, in the order of their URLs.
pub(super) struct Listeners {
    peers: Vec<Box<dyn Listener>>,
    metrics: Vec<Box<dyn Listener>>,
    clients: Vec<Box<dyn Listener>>,
    client_ports: Vec<ClientPort>,
}

impl Listeners {
    pub(super) async fn bind(
        config: &Config,
        runtime: &Runtime,
        tls: &Certificates,
    ) -> Result<Self, StartError> {
        info!(listen_peer_urls = ?texts(&config.listen_peer_urls), "configuring peer listeners");
        let peers = listen(&runtime.for_peers(), &config.listen_peer_urls).await?;

        info!(
            listen_client_urls = ?texts(&config.listen_client_urls),
            "configuring client listeners"
        );
        let client_ports = client_ports(config, tls);
        let client_urls = Vec::from_iter(client_ports.iter().map(|port| port.url.clone()));
        let clients = listen(runtime, &client_urls).await?;

        let metrics = listen(runtime, &config.listen_metrics_urls).await?;
        Ok(Self { peers, metrics, clients, client_ports })
    }

    /// Closes the sockets for clients and metrics again.
    pub(super) fn only_for_peers(self) -> Self {
        Self {
            peers: self.peers,
            metrics: Vec::new(),
            clients: Vec::new(),
            client_ports: Vec::new(),
        }
    }

    /// Gives each socket its options, and starts the temporary servers for peers.
    pub(super) fn into_ports(
        self,
        config: &Config,
        runtime: &Runtime,
        tls: &Certificates,
        repairs: &Arc<Repairs>,
        audit: &Audit,
    ) -> Ports {
        let limits = ConnectionLimits::within(runtime.descriptors_max());
        let mut ports = Ports::default();
        for (url, listener) in config.listen_peer_urls.iter().zip(self.peers) {
            let mut options = Options::new(Endpoint::Peer, tls.peer_security(url));
            silence(config).limit(&mut options.http2);
            options.connections = limits.peers.clone();
            options.names_member = config.peer_cert_names_member;
            let mut port = Port::new(listener, options);
            port.answer_peers(&runtime.for_peers(), repairs, audit);
            ports.peers.push(port);
        }
        for (url, listener) in config.listen_metrics_urls.iter().zip(self.metrics) {
            let mut options = Options::new(Endpoint::Metrics, tls.client_security(&[url]));
            options.connections = limits.metrics.clone();
            ports.metrics.push(Port::new(listener, options));
        }
        for (settings, listener) in self.client_ports.into_iter().zip(self.clients) {
            let mut options = settings.options(config);
            options.connections = limits.clients.clone();
            ports.clients.push(ClientSocket { settings, port: Port::new(listener, options) });
        }
        ports
    }
}

/// The ports of a member that does not run yet, in the order of their URLs.
#[derive(Default)]
pub(super) struct Ports {
    pub(super) peers: Vec<Port>,
    pub(super) metrics: Vec<Port>,
    pub(super) clients: Vec<ClientSocket>,
}

pub(super) struct ClientSocket {
    settings: ClientPort,
    port: Port,
}

impl Ports {
    /// Lets the metrics and client ports answer health probes.
    pub(super) fn answer_probes(&mut self, runtime: &Runtime, repairs: &Arc<Repairs>) {
        let clients = self.clients.iter_mut().map(|it| &mut it.port);
        for port in self.metrics.iter_mut().chain(clients) {
            port.answer_probes(runtime, repairs);
        }
    }
}

/// What the real servers of a running member need.
pub(super) struct Services<'a> {
    pub(super) config: &'a Config,
    pub(super) runtime: &'a Runtime,
    pub(super) member: &'a Assembled,
    pub(super) pages: &'a Pages,
}

impl Services<'_> {
    pub(super) async fn serve_peers(&self, ports: Vec<Port>) -> Vec<Serving> {
        let runtime = self.runtime.for_peers();
        let mut servers = Vec::new();
        for (url, port) in self.config.listen_peer_urls.iter().zip(ports) {
            let (listener, mut options) = port.hand_over().await;
            self.account(&mut options);
            let pages = self.pages.for_peers.clone();
            let service =
                peer_service(&runtime, self.local(), self.member, pages, self.pages.is_on_trial);
            info!(address = url.address(), "serving peer traffic");
            servers.push(serve(&runtime, listener, options, service));
        }
        servers
    }

    pub(super) async fn serve_metrics(&self, ports: Vec<Port>, tls: &Certificates) -> Vec<Serving> {
        let urls = &self.config.listen_metrics_urls;
        let mut pages = http::routes(self.local().clone());
        if self.config.enable_status_page {
            // A port without TLS must not reveal keys that clients need a certificate to read.
            let is_open = urls.iter().any(|url| !url.is_tls());
            let hides_keys = is_open && tls.clients_need_certificates();
            let origins = Origins::of(self.config);
            pages = pages.merge(http::status::routes(self.local(), origins, hides_keys));
        }

        let mut servers = Vec::new();
        for (url, port) in urls.iter().zip(ports) {
            let (listener, mut options) = port.hand_over().await;
            self.account(&mut options);
            options.payers = Some(Api::payers_for_metrics());
            let service = http_service(self.runtime, http::clean_paths::redirect(pages.clone()));
            info!(address = url.address(), "serving metrics");
            servers.push(serve(self.runtime, listener, options, service));
        }
        servers
    }

    pub(super) async fn serve_clients(
        &self,
        sockets: Vec<ClientSocket>,
        tracer: Option<Arc<Tracer>>,
    ) -> Vec<Serving> {
        // Each thread that serves clients has services of its own.
        let rejections = LogLimit::new(self.runtime, health_monitor::REPEAT_INTERVAL);
        let mut grpc_by_thread = Vec::new();
        let mut http_by_thread = Vec::new();
        for local in &self.member.local {
            let grpc = client_grpc(self.config, local, tracer.clone(), rejections.clone());
            http_by_thread.push(client_http(self.config, local, &grpc));
            grpc_by_thread.push(grpc);
        }

        let threads = Threads::new(self.runtime.for_clients());
        let mut servers = Vec::new();
        for ClientSocket { settings, port } in sockets {
            let (listener, mut options) = port.hand_over().await;
            self.account(&mut options);
            options.payers = Some(client_api(self.config, self.local()).payers());
            info!("ready to serve client requests");
            settings.log(&listener.local_addr());

            let pages = http_by_thread.iter().map(|it| self.pages_for(settings.traffic, it));
            let server = if settings.traffic == Traffic::Http {
                let services = pages.map(|it| http_service(self.runtime, it)).collect();
                serve_on(&threads, listener, options, services)
            } else {
                let both = grpc_by_thread.iter().cloned().zip(pages);
                let services = both.map(|(grpc, pages)| Split::new(grpc, pages)).collect();
                serve_on(&threads, listener, options, services)
            };
            servers.push(server);
        }
        servers
    }

    /// Returns the HTTP routes of a client port. `mainstayctl switch` has only the gRPC endpoints,
    /// so its pages are on those ports, even if they serve no other HTTP.
    fn pages_for(&self, traffic: Traffic, http: &axum::Router) -> axum::Router {
        match traffic {
            Traffic::Http => http.clone(),
            Traffic::Grpc => self.pages.for_clients.clone(),
            Traffic::Both => http.clone().merge(self.pages.for_clients.clone()),
        }
    }

    /// Charges the connections of a port to the member's budget, and counts its rejections.
    fn account(&self, options: &mut Options) {
        options.budget = Some(self.local().budget().clone());
        options.rejections = self.local().metrics().rejections.clone();
    }

    fn local(&self) -> &LocalMember {
        &self.member.local[0]
    }
}

/// How many connections each kind of port may have.
struct ConnectionLimits {
    clients: Arc<Connections>,
    peers: Arc<Connections>,
    metrics: Arc<Connections>,
}

impl ConnectionLimits {
    /// Divides the process's file descriptors, so that no kind of port can starve another one or
    /// the files.
    fn within(descriptors: usize) -> Self {
        let reserved = DESCRIPTORS_RESERVED.min(descriptors / 2);
        let metrics = ((descriptors - reserved) / 32).clamp(1, 1024);
        Self {
            clients: Connections::at_most(descriptors - reserved - metrics),
            peers: Connections::at_most(reserved * 2 / 3),
            metrics: Connections::at_most(metrics),
        }
    }
}

pub(super) async fn listen(
    runtime: &Runtime,
    urls: &[Url],
) -> Result<Vec<Box<dyn Listener>>, StartError> {
    let mut listeners = Vec::new();
    for url in urls {
        let address = match url.socket_path() {
            Some(path) => Address::Unix(path.into()),
            None => Address::tcp(url.host(), url.port().unwrap_or(0)),
        };
        let listener = runtime.listen(&address).await.map_err(|error| StartError::Listen {
            address: address.to_string(),
            error: describe_bind_error(&error),
        })?;
        listeners.push(listener);
    }
    Ok(listeners)
}

/// Uses Go's words for the common errors, because people search for those.
fn describe_bind_error(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::AddrInUse => {
            "address already in use. Stop the process that has this port, or change the --listen \
             flags"
                .to_owned()
        }
        ErrorKind::PermissionDenied => "permission denied".to_owned(),
        ErrorKind::AddrNotAvailable => "cannot assign requested address".to_owned(),
        _ => error.to_string(),
    }
}
