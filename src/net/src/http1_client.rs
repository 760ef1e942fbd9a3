//! Fetches a small page over HTTP/1.0.
//!
//! Mainstay speaks HTTP/2 to its own members. The peer ports of etcd only have HTTP/1, so a new
//! member needs this client at startup to detect that its peers run etcd.

use std::io;
use std::sync::Arc;

use mainstay_runtime::{Address, Runtime};
use mainstay_tls::ClientTls;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The longest response that is read.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

const HEAD_END: &[u8] = b"\r\n\r\n";

/// Sends a GET request, and returns the head and the body of the response.
///
/// It has no time limit.
///
/// # Errors
/// If there is no connection, or if the server does not respond with the code 200.
pub async fn fetch(
    runtime: &Runtime,
    address: &Address,
    tls: Option<&Arc<ClientTls>>,
    path: &str,
) -> io::Result<(String, Vec<u8>)> {
    request(runtime, address, tls, &format!("GET {path}"), "", &[]).await
}

/// Like [`fetch`], for any method. `line` is the method and the path, and each of the `headers`
/// ends with CRLF. The code 204 counts as a success too.
pub async fn request(
    runtime: &Runtime,
    address: &Address,
    tls: Option<&Arc<ClientTls>>,
    line: &str,
    headers: &str,
    body: &[u8],
) -> io::Result<(String, Vec<u8>)> {
    let stream = runtime.connect(address).await?;
    let host = match address {
        Address::Tcp { host, .. } => host.as_str(),
        Address::Unix(_) => "localhost",
    };
    // Use HTTP/1.0, so that the response has no chunked encoding.
    let length = body.len();
    let head = format!("{line} HTTP/1.0\r\nHost: {host}\r\nContent-Length: {length}\r\n{headers}");
    let request = [head.as_bytes(), b"\r\n", body].concat();
    let response = match tls {
        Some(tls) => exchange(tls.connect_http1(host, stream).await?, &request).await?,
        None => exchange(stream, &request).await?,
    };
    let wrong = || io::Error::new(io::ErrorKind::InvalidData, "the server did not send the page");
    split(&response).ok_or_else(wrong)
}

async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &[u8],
) -> io::Result<Vec<u8>> {
    stream.write_all(request).await?;
    stream.flush().await?;
    // NB: etcd leaves the connection open after its response, so do not wait for EOF.
    let mut response = Vec::new();
    while !is_complete(&response) && response.len() < RESPONSE_BYTES_MAX {
        match stream.read_buf(&mut response).await {
            Ok(0) => break,
            // Some servers end a TLS connection without a `close_notify`. The caller checks the
            // response.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
            read => read?,
        };
    }
    Ok(response)
}

/// Tells whether a response has as many bytes as its head announces.
fn is_complete(response: &[u8]) -> bool {
    // The body of an error is of no interest.
    let Some((head, body)) = split(response) else { return head_length(response).is_some() };
    let length: Option<usize> = field(&head, "content-length").and_then(|text| text.parse().ok());
    match length {
        Some(length) => body.len() >= length,
        None => head.split(' ').nth(1) == Some("204"),
    }
}

/// Returns the value of a field in the head of a response.
pub(super) fn field<'h>(head: &'h str, wanted: &str) -> Option<&'h str> {
    let mut fields = head.lines().filter_map(|line| line.split_once(':'));
    fields.find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| value.trim())
}

/// Splits a successful response into its head and its body.
fn split(response: &[u8]) -> Option<(String, Vec<u8>)> {
    let end = head_length(response)?;
    let head = std::str::from_utf8(&response[..end]).ok()?;
    let code = head.strip_prefix("HTTP/1.")?.split(' ').nth(1)?;
    matches!(code, "200" | "204")
        .then(|| (head.to_owned(), response[end + HEAD_END.len()..].to_vec()))
}

fn head_length(response: &[u8]) -> Option<usize> {
    response.windows(HEAD_END.len()).position(|bytes| bytes == HEAD_END)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_complete_when_its_length_is_reached() {
        let whole = b"HTTP/1.0 200 OK\r\nContent-Length: 3\r\n\r\nabc";
        for len in 0..whole.len() {
            assert!(!is_complete(&whole[..len]), "{len} bytes");
        }
        assert!(is_complete(whole));
        assert!(!is_complete(b"HTTP/1.0 200 OK\r\n\r\nabc"), "it ends with the connection");
    }

    #[test]
    fn only_a_successful_response_has_a_page() {
        let page = split(b"HTTP/1.0 200 OK\r\nA: b\r\n\r\nbody\r\n\r\n").expect("a page");
        assert_eq!(page, ("HTTP/1.0 200 OK\r\nA: b".to_owned(), b"body\r\n\r\n".to_vec()));
        for other in
            ["", "HTTP/1.1 404 Not Found\r\n\r\n", "HTTP/1.0 200 OK\r\n", "PRI * 200 \r\n\r\n"]
        {
            assert_eq!(split(other.as_bytes()), None, "{other}");
        }
    }
}
