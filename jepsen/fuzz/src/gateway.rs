//! Fuzzes the JSON gateway's request parser. The first byte of an input selects the path, the
//! second is the size of the chunks in which the body arrives (0 for a single chunk), and the rest
//! is the body.
//!
//! Every message that the gateway accepts must survive a round trip through JSON unchanged.

use std::sync::LazyLock;

use bytes::Bytes;
use mainstay_api::http::gateway::plain::Translator;

/// The maximum size of a message's JSON text under etcd's default request limit.
const TEXT_BYTES_MAX: usize = 4 << 20;

static TRANSLATOR: LazyLock<Translator> = LazyLock::new(|| Translator::new(TEXT_BYTES_MAX));

/// Seed inputs for [`read`], covering the main kinds of request.
pub(crate) fn corpus() -> Vec<Vec<u8>> {
    let bodies = [
        (
            "kv/put",
            r#"{"key":"YQ==","value":"Yg==","lease":"7","prev_kv":true,"ignoreValue":false}"#,
        ),
        (
            "kv/range",
            r#"{"key":"AA==","range_end":"AA==","sort_order":"DESCEND","sortTarget":3,"limit":"5","revision":-1}"#,
        ),
        ("kv/deleterange", r#"{"key":"YQ","rangeEnd":"_-8"}"#),
        (
            "kv/txn",
            r#"{"compare":[{"target":"MOD","result":"GREATER","key":"YQ==","mod_revision":"99"},{"target":4,"lease":"1"}],
            "success":[{"request_put":{"key":"eg=="}},{"requestTxn":{"failure":[{"requestRange":{"key":"YQ=="}}]}}]}"#,
        ),
        ("kv/compaction", r#"{"revision":"3","physical":true}"#),
        (
            "watch",
            r#"{"create_request":{"key":"Yg==","start_revision":4,"filters":["NOPUT",1]}}{"cancel_request":{"watch_id":"1"}}"#,
        ),
        ("watch", r#" {"progress_request":{}}  "#),
        ("lease/grant", r#"{"TTL":"60","ID":"7"}"#),
        ("lease/keepalive", r#"{"ID":"7"} {"ID":8}"#),
        ("cluster/member/add", r#"{"peerURLs":["http://127.0.0.1:1"],"isLearner":true}"#),
        (
            "maintenance/alarm",
            r#"{"action":"ACTIVATE","memberID":"18446744073709551615","alarm":"NOSPACE"}"#,
        ),
        ("auth/authenticate", r#"{"name":"root","password":"p\u0000\ud83d\ude00\"\\"}"#),
        ("auth/role/grant", r#"{"name":"r","perm":{"permType":"READWRITE","key":"YQ=="}}"#),
        (
            "election/proclaim",
            r#"{"leader":{"name":"bg==","key":"aw==","rev":"3","lease":"4"},"value":"dg=="}"#,
        ),
        ("kv/put", ""),
    ];
    bodies.map(|(path, body)| [&[number(path), 0], body.as_bytes()].concat()).into()
}

/// Returns the input byte that selects `path`.
pub(crate) fn number(path: &str) -> u8 {
    let place = TRANSLATOR.paths().position(|known| known == path).expect("a path");
    u8::try_from(place).expect("few paths")
}

/// Returns the path that the input byte `number` selects.
pub(crate) fn path(number: u8) -> &'static str {
    let paths: Vec<&str> = TRANSLATOR.paths().collect();
    paths[usize::from(number) % paths.len()]
}

/// Parses a body, and checks the round trip of each message in it.
pub(crate) fn read(input: &[u8]) -> Result<(), String> {
    let [path, piece, body @ ..] = input else { return Ok(()) };
    let path = self::path(*path);
    let length = if *piece == 0 { body.len().max(1) } else { usize::from(*piece) };
    let pieces = body.chunks(length).map(Bytes::copy_from_slice).collect();
    let Ok(messages) = TRANSLATOR.read(path, pieces) else { return Ok(()) };
    for message in messages {
        let json = TRANSLATOR.write(path, message.clone()).map_err(|error| error.to_string())?;
        let text = String::from_utf8_lossy(&json).into_owned();
        let again = TRANSLATOR.read(path, vec![json.into()]);
        let again = again.map_err(|error| format!("it rejects its own JSON: {error}: {text}"))?;
        if again != [message] {
            return Err(format!("a JSON round trip changes the message: {text}"));
        }
    }
    Ok(())
}
