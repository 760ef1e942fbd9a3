//! TCP and Unix sockets: name lookup, listening and connecting.

use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Mutex;
use std::task::{Context, Poll};
use std::time::Duration;

use ::tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use ::tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream, lookup_host};
use ::tokio::sync::oneshot;
use futures_util::stream::{FuturesUnordered, StreamExt};
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};

use super::proxy::Proxy;
use super::{Shared, Tokio, lock};
use crate::lookups::Lookups;
use crate::{Address, BoxFuture, Listener, Stream, System};

/// After this time without data, the kernel sends a probe on a connection. This is also the time
/// between two probes.
const TCP_KEEPALIVE: Duration = Duration::from_secs(15);

/// The most unsent bytes that the kernel buffers per connection (`TCP_NOTSENT_LOWAT`). By default,
/// it keeps up to four megabytes for each client that does not read.
#[cfg(target_os = "linux")]
const TCP_UNSENT_MAX: u32 = 128 << 10;

/// The maximum number of connections that the kernel completes before `accept`. The kernel also
/// applies `net.core.somaxconn`.
const BACKLOG: i32 = 4096;

/// If a host has several addresses, the next one is tried after this time without a response. The
/// value is Go's.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(300);

impl Tokio {
    /// Resolves `name` through the DNS cache that `kind` selects. Reuses a running or recent lookup
    /// if there is one. Otherwise, runs `lookup` in its own task, so that it finishes even if the
    /// caller times out.
    pub(super) async fn look_up<T: Clone + Send + 'static>(
        &self,
        kind: fn(&Shared) -> &Mutex<Lookups<T>>,
        name: String,
        lookup: impl Future<Output = io::Result<Vec<T>>> + Send + 'static,
    ) -> io::Result<Vec<T>> {
        let (reply, answer) = oneshot::channel();
        let is_first = lock(kind(&self.shared)).join(&name, reply, self.now());
        if is_first {
            let runtime = self.clone();
            self.shared.engine.spawn(async move {
                let result = lookup.await;
                lock(kind(&runtime.shared)).finish(name, result, runtime.now());
            });
        }
        answer.await.map_err(io::Error::other)?
    }

    pub(super) async fn addresses_of(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        if let Ok(literal) = host.parse() {
            return Ok(vec![SocketAddr::new(literal, port)]);
        }
        let asked = (host.to_owned(), 0);
        let lookup = async { Ok(lookup_host(asked).await?.collect()) };
        let mut found = self.look_up(|shared| &shared.addresses, host.to_owned(), lookup).await?;
        found.iter_mut().for_each(|address| address.set_port(port));
        Ok(found)
    }

    pub(super) async fn open_port(&self, at: &Address) -> io::Result<AnyListener> {
        match at {
            Address::Tcp { host, port } => {
                let address = address_to_bind(host, *port).await?;
                let listener = bind(address, self.shared.settings.reuse_port)?;
                // Register the socket with the tokio runtime that will accept its connections,
                // which may not be the caller's.
                let _executor = self.serve.enter();
                Ok(AnyListener::Tcp(TcpListener::from_std(listener.into())?, host.clone()))
            }
            Address::Unix(path) => {
                // Remove any socket file left by an earlier process, or the bind would fail.
                match std::fs::remove_file(path) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
                let _executor = self.serve.enter();
                Ok(AnyListener::Unix(UnixListener::bind(path)?, path.clone()))
            }
        }
    }

    pub(super) async fn reach(&self, to: &Address) -> io::Result<AnyStream> {
        match to {
            Address::Tcp { host, port } => {
                let host = if host.is_empty() { "localhost" } else { host.as_str() };
                let stream = match self.shared.proxy_rules.proxy_for(host, *port)? {
                    Some(proxy) => self.tunnel(&proxy, to).await.map_err(|error| {
                        let at = Address::tcp(&proxy.host, proxy.port);
                        io::Error::other(format!("the proxy {at} from HTTPS_PROXY: {error}"))
                    })?,
                    None => self.dial(host, *port).await?,
                };
                Ok(tuned(stream))
            }
            Address::Unix(path) => Ok(AnyStream::Unix(UnixStream::connect(path).await?)),
        }
    }

    async fn tunnel(&self, proxy: &Proxy, to: &Address) -> io::Result<TcpStream> {
        let mut stream = self.dial(&proxy.host, proxy.port).await?;
        proxy.open_tunnel(&mut stream, to).await?;
        Ok(stream)
    }

    async fn dial(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        let found = self.addresses_of(host, port).await?.into_iter().map(canonical);
        connect_any(self.source, found.collect()).await
    }
}

/// Connects to the first of several addresses that responds. An address may never respond, for
/// example if the network drops all packets of IPv6. So the next address is tried after a short
/// delay, while the earlier attempts continue.
///
/// With `source`, the connections start from this address. Then only addresses of the same IP
/// version matter.
pub(super) async fn connect_any(
    source: Option<IpAddr>,
    to: Vec<SocketAddr>,
) -> io::Result<TcpStream> {
    let suits = |to: &SocketAddr| source.is_none_or(|from| from.is_ipv4() == to.is_ipv4());
    let mut left = to.into_iter().filter(suits).peekable();
    let attempt = |to: SocketAddr| async move {
        let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        if let Some(source) = source {
            socket.bind((source, 0).into())?;
        }
        socket.connect(to).await
    };
    let mut attempts = FuturesUnordered::new();
    let mut outcome = Err(io::Error::other("the host has no suitable address"));
    loop {
        match left.next() {
            Some(to) => attempts.push(attempt(to)),
            None if attempts.is_empty() => return outcome,
            None => {}
        }
        ::tokio::select! {
            biased;
            Some(ended) = attempts.next() => outcome = ended,
            () = ::tokio::time::sleep(NEXT_ADDRESS_DELAY), if left.peek().is_some() => continue,
        }
        if outcome.is_ok() {
            return outcome;
        }
    }
}

/// Returns the address on which to listen for a host. The empty name means all addresses. If a name
/// has IPv4 and IPv6 addresses, it returns an IPv4 address, like Go.
async fn address_to_bind(host: &str, port: u16) -> io::Result<SocketAddr> {
    if host.is_empty() {
        return Ok((Ipv6Addr::UNSPECIFIED, port).into());
    }
    let found: Vec<SocketAddr> = lookup_host((host, port)).await?.map(canonical).collect();
    let best = found.iter().find(|address| address.is_ipv4()).or(found.first()).copied();
    best.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("no such host: {host}")))
}

/// Converts an IPv4-mapped IPv6 address (`::ffff:10.0.0.1`) to plain IPv4. A dual-stack socket
/// reports its IPv4 clients in the mapped form.
fn canonical(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => (ip, address.port()).into(),
        // Keep the original, because rebuilding it from IP and port would lose the IPv6 zone.
        IpAddr::V6(_) => address,
    }
}

/// Opens the listening socket by Go's rules. `0.0.0.0` and `::` both mean all addresses of both IP
/// versions. If the machine has no IPv6, the socket listens on all IPv4 addresses.
pub(super) fn bind(address: SocketAddr, reuse_port: bool) -> io::Result<Socket> {
    let attempt = |address: SocketAddr| -> io::Result<Socket> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        // Without `SO_REUSEADDR`, a restart could not bind until old connections have left
        // TIME_WAIT.
        socket.set_reuse_address(true)?;
        if reuse_port {
            socket.set_reuse_port(true)?;
        }
        if address.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        Ok(socket)
    };
    if !address.ip().is_unspecified() {
        return attempt(address);
    }
    match attempt((Ipv6Addr::UNSPECIFIED, address.port()).into()) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            attempt((Ipv4Addr::UNSPECIFIED, address.port()).into())
        }
        result => result,
    }
}

/// Applies the settings for every TCP connection: Nagle's algorithm is off, the kernel probes
/// silent connections, and it keeps few bytes for a receiver that does not read.
///
/// Errors are ignored, as in Go, because an emulated kernel or a sandbox may lack any of them.
pub(super) fn tuned(stream: TcpStream) -> AnyStream {
    let _ = stream.set_nodelay(true);
    #[cfg(target_os = "linux")]
    let _ = SockRef::from(&stream).set_tcp_notsent_lowat(TCP_UNSENT_MAX);
    let probes = TcpKeepalive::new().with_time(TCP_KEEPALIVE).with_interval(TCP_KEEPALIVE);
    let _ = SockRef::from(&stream).set_tcp_keepalive(&probes);
    AnyStream::Tcp(stream)
}

/// A listening socket of the kernel.
#[derive(Debug)]
pub(super) enum AnyListener {
    /// A TCP port and the requested host.
    Tcp(TcpListener, String),
    /// A Unix-domain socket and its path. The file is removed together with the listener.
    Unix(UnixListener, PathBuf),
}

impl Listener for AnyListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let accepted = match self {
                Self::Tcp(listener, _) => tuned(listener.accept().await?.0),
                Self::Unix(listener, _) => AnyStream::Unix(listener.accept().await?.0),
            };
            Ok(Box::new(accepted) as _)
        })
    }

    fn local_addr(&self) -> Address {
        match self {
            Self::Tcp(listener, host) => match listener.local_addr() {
                Ok(bound) => Address::tcp(bound.ip().to_string(), bound.port()),
                Err(_) => Address::tcp(host.clone(), 0),
            },
            Self::Unix(_, path) => Address::Unix(path.clone()),
        }
    }
}

impl Drop for AnyListener {
    fn drop(&mut self) {
        if let Self::Unix(_, path) = self {
            // Best effort: the next listener on this path removes any leftover socket file.
            let _ = std::fs::remove_file(path);
        }
    }
}

/// A connected socket of the kernel.
#[derive(Debug)]
pub(super) enum AnyStream {
    /// A TCP connection.
    Tcp(TcpStream),
    /// A Unix-domain connection.
    Unix(UnixStream),
}

impl Stream for AnyStream {
    fn peer_addr(&self) -> String {
        match self {
            Self::Tcp(stream) => {
                stream.peer_addr().map(|from| canonical(from).to_string()).unwrap_or_default()
            }
            Self::Unix(_) => String::new(),
        }
    }

    fn move_here(self: Box<Self>) -> io::Result<Box<dyn Stream>> {
        Ok(Box::new(match *self {
            Self::Tcp(stream) => Self::Tcp(TcpStream::from_std(stream.into_std()?)?),
            Self::Unix(stream) => Self::Unix(UnixStream::from_std(stream.into_std()?)?),
        }))
    }
}

impl AsyncRead for AnyStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Unix(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for AnyStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Unix(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Self::Unix(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(())) // The kernel already has all written data.
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Unix(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
