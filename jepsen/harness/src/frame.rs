//! HTTP/2 framing (RFC 9113), for clients that write raw frames.

/// The client connection preface.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

// Frame types.
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;

/// Marks the last frame of a stream. On SETTINGS and PING frames, the same bit means ACK.
pub const END_STREAM: u8 = 1;
/// Marks the last frame of a header block.
pub const END_HEADERS: u8 = 4;

/// Appends the 9-byte header of a frame whose payload has `length` bytes.
pub fn head(output: &mut Vec<u8>, length: usize, kind: u8, flags: u8, stream: u32) {
    output.extend_from_slice(&(length as u32).to_be_bytes()[1..]);
    output.extend_from_slice(&[kind, flags]);
    output.extend_from_slice(&stream.to_be_bytes());
}

/// Appends a frame.
pub fn write(output: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    head(output, payload.len(), kind, flags, stream);
    output.extend_from_slice(payload);
}

/// Returns the header block of a gRPC call without TLS. Each name and value must be shorter than
/// 127 bytes.
pub fn grpc_headers(path: &str, authority: &str, more: &[(&str, &str)]) -> Vec<u8> {
    // In HPACK, 0x83 and 0x86 are the static entries `:method: POST` and `:scheme: http`. The other
    // fields are literals without indexing, whose name is either a static index (4 is `:path`, 1 is
    // `:authority`, 15 + 16 is `content-type`) or spelled out after a 0.
    fn text(block: &mut Vec<u8>, before: &[u8], text: &str) {
        block.extend_from_slice(before);
        block.push(u8::try_from(text.len()).expect("the text is short"));
        block.extend_from_slice(text.as_bytes());
    }
    let mut block = vec![0x83, 0x86];
    text(&mut block, &[4], path);
    text(&mut block, &[1], authority);
    text(&mut block, &[15, 16], "application/grpc");
    for (name, value) in [("te", "trailers")].iter().chain(more) {
        text(&mut block, &[0], name);
        text(&mut block, &[], value);
    }
    block
}

/// Prepends gRPC's compression flag and length to `message`.
pub fn grpc_message(message: &[u8], is_compressed: bool) -> Vec<u8> {
    [&[u8::from(is_compressed)][..], &(message.len() as u32).to_be_bytes(), message].concat()
}
