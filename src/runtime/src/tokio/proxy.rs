//! Connects through the HTTP proxy that `HTTPS_PROXY` names, by the rules of etcdctl.
//!
//! Those are the rules of gRPC for Go. The variable also applies to servers without TLS, and
//! `HTTP_PROXY` and `ALL_PROXY` apply to none. The proxy gets a plain `CONNECT`, whatever its
//! scheme, and it resolves the server's name.
//!
//! We do not use hyper-util's matcher, because it reads `NO_PROXY` as curl does. It knows no ports,
//! no `*.example.com` and no loopback addresses, and its `.example.com` matches `example.com`.

use std::io;
use std::net::IpAddr;

use ::tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use base64::prelude::{BASE64_STANDARD, Engine};
use ipnet::IpNet;
use percent_encoding::percent_decode_str;

use crate::Address;

/// The port of a proxy whose URL has none. gRPC for Go also takes it for the scheme `http`.
const DEFAULT_PORT: u16 = 443;

/// The longest head of a proxy's response.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// The values of `HTTPS_PROXY` and `NO_PROXY`. By default, there is no proxy.
#[derive(Default)]
pub(super) struct Rules {
    url: String,
    exceptions: String,
}

impl Rules {
    /// `variable` returns the value of an environment variable.
    pub(super) fn read(variable: impl Fn(&str) -> Option<String>) -> Self {
        let either = |names: [&str; 2]| {
            names.into_iter().filter_map(&variable).find(|it| !it.is_empty()).unwrap_or_default()
        };
        Self {
            url: either(["HTTPS_PROXY", "https_proxy"]),
            exceptions: either(["NO_PROXY", "no_proxy"]).to_ascii_lowercase(),
        }
    }

    /// Returns the proxy for a server, or `None` for a direct connection.
    ///
    /// # Errors
    /// If the server needs the proxy, but its URL is invalid.
    pub(super) fn proxy_for(&self, host: &str, port: u16) -> io::Result<Option<Proxy>> {
        let host = host.to_ascii_lowercase();
        let is_local = host == "localhost" || ip_of(&host).is_some_and(|ip| ip.is_loopback());
        let is_excepted = self.exceptions.split(',').any(|entry| covers(entry.trim(), &host, port));
        if self.url.is_empty() || is_local || is_excepted {
            return Ok(None);
        }
        // NB: Do not quote the URL, which may contain a password.
        let invalid = || io::Error::other("HTTPS_PROXY is not http://[USER:PASSWORD@]HOST:PORT");
        Proxy::parse(&self.url).map(Some).ok_or_else(invalid)
    }
}

/// Returns `true` if an `entry` of `NO_PROXY` names the server.
fn covers(entry: &str, host: &str, port: u16) -> bool {
    if let Ok(network) = entry.parse::<IpNet>() {
        return ip_of(host).is_some_and(|ip| network.contains(&ip));
    }
    let Some((name, wanted_port)) = host_and_port(entry) else { return false };
    let is_named = match (ip_of(host), name.strip_prefix('*').unwrap_or(name)) {
        _ if entry == "*" => true,
        (Some(ip), _) => ip_of(name) == Some(ip),
        (None, suffix) if suffix.starts_with('.') => host.ends_with(suffix),
        (None, _) => host == name || host.ends_with(&format!(".{name}")),
    };
    is_named && wanted_port.is_none_or(|wanted| wanted == port)
}

fn ip_of(host: &str) -> Option<IpAddr> {
    host.parse().ok().map(|ip: IpAddr| ip.to_canonical())
}

/// Splits `host[:port]`. An IPv6 address needs its brackets only before a port.
fn host_and_port(text: &str) -> Option<(&str, Option<u16>)> {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if host.ends_with(']') || !host.contains(':') => {
            (host, Some(port.parse().ok()?))
        }
        _ => (text, None),
    };
    (!host.is_empty()).then_some((host.trim_matches(['[', ']']), port))
}

pub(super) struct Proxy {
    pub(super) host: String,
    pub(super) port: u16,
    /// The header `Proxy-Authorization` with its line break, or an empty string.
    authorization: String,
}

impl Proxy {
    fn parse(url: &str) -> Option<Self> {
        let rest = url.split_once("://").map_or(url, |(_scheme, rest)| rest);
        let (authorization, rest) = match rest.rsplit_once('@') {
            Some((login, rest)) => (authorization(login), rest),
            None => (String::new(), rest),
        };
        let (host, port) = host_and_port(rest.split('/').next()?)?;
        Some(Self { host: host.to_owned(), port: port.unwrap_or(DEFAULT_PORT), authorization })
    }

    /// Asks the proxy at the other end of `stream` for a tunnel to `server`.
    pub(super) async fn open_tunnel(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        server: &Address,
    ) -> io::Result<()> {
        let authorization = &self.authorization;
        let request = format!("CONNECT {server} HTTP/1.1\r\nHost: {server}\r\n{authorization}\r\n");
        stream.write_all(request.as_bytes()).await?;

        // Read single bytes, because the server's first ones may follow in the same packet.
        let mut head = Vec::new();
        while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
            if head.len() == HEAD_BYTES_MAX {
                return Err(io::Error::other("its response is too long"));
            }
            head.push(stream.read_u8().await?);
        }
        let head = String::from_utf8_lossy(&head);
        let status = head.lines().next().unwrap_or_default();
        if status.starts_with("HTTP/1.") && status.split(' ').nth(1) == Some("200") {
            return Ok(());
        }
        Err(io::Error::other(format!("it responds with {status:.100?}")))
    }
}

/// Returns the header for `user[:password]`, as that is written in a URL.
fn authorization(login: &str) -> String {
    let mut decoded = Vec::from_iter(percent_decode_str(login));
    if !login.contains(':') {
        decoded.push(b':');
    }
    format!("Proxy-Authorization: Basic {}\r\n", BASE64_STANDARD.encode(decoded))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(variables: &[(&str, &str)]) -> Rules {
        Rules::read(|wanted| variables.iter().find(|it| it.0 == wanted).map(|it| it.1.to_owned()))
    }

    #[test]
    fn no_proxy_is_read_as_go_reads_it() {
        let is_direct = |no_proxy: &str, host: &str| {
            let rules = rules(&[("HTTPS_PROXY", "p:1"), ("no_proxy", no_proxy)]);
            rules.proxy_for(host, 2379).expect("a valid URL").is_none()
        };
        for (no_proxy, direct, proxied) in [
            ("", "localhost 127.0.0.9 ::1 ::ffff:127.0.0.1", "a.b a.b. 10.0.0.1"),
            ("x, A.b ,", "a.b c.A.B x", "ca.b b"),
            (".a.b,*.c.d", "x.a.b x.c.d", "a.b c.d"),
            ("a.b:2379,c.d:80", "a.b x.a.b", "c.d"),
            ("10.1.0.0/16,fd00::/8", "10.1.2.3 fd00::1", "10.2.0.1 a.b"),
            ("10.0.0.1:2379,10.0.0.2:80,0.3", "10.0.0.1", "10.0.0.2 10.0.0.3"),
            ("fd00::1,[fd00::2]:2379,[fd00::3]:80", "fd00::1 fd00:0::2", "fd00::3"),
            ("a.b,*", "c.d 10.0.0.1", ""),
        ] {
            for host in direct.split_whitespace() {
                assert!(is_direct(no_proxy, host), "{host} with {no_proxy}");
            }
            for host in proxied.split_whitespace() {
                assert!(!is_direct(no_proxy, host), "{host} with {no_proxy}");
            }
        }
    }

    #[test]
    fn the_url_needs_neither_a_scheme_nor_a_port() {
        let read = |url: &str| {
            let proxy = rules(&[("HTTPS_PROXY", ""), ("https_proxy", url)]).proxy_for("a.b", 1);
            let Proxy { host, port, authorization } = proxy.ok()??;
            Some(format!("{host} {port} {authorization}").trim_end().to_owned())
        };
        assert_eq!(read("p").as_deref(), Some("p 443"));
        assert_eq!(read("http://[fd00::1]:3128/").as_deref(), Some("fd00::1 3128"));
        let with_login = "p 1 Proxy-Authorization: Basic dTpwQHc=";
        assert_eq!(read("http://u:p%40w@p:1").as_deref(), Some(with_login));
        assert_eq!(read("u:p@w@p:1").as_deref(), Some(with_login));
        assert_eq!(read("http://p:port"), None);
    }
}
