//! The frames of HTTP/2, for clients that write them by hand. The format is in RFC 9113.

/// The first bytes of a client.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The type of a frame with a part of a body.
pub const DATA: u8 = 0;
/// The type of a frame with headers.
pub const HEADERS: u8 = 1;
/// The type of a frame that cancels a stream.
pub const RST_STREAM: u8 = 3;
/// The type of a frame with settings.
pub const SETTINGS: u8 = 4;
/// The type of a frame that the receiver echoes.
pub const PING: u8 = 6;
/// The type of a frame that ends a connection.
pub const GOAWAY: u8 = 7;
/// The type of a frame that lets the receiver send more.
pub const WINDOW_UPDATE: u8 = 8;

/// The flag of the last frame on a stream, and of an acknowledgement.
pub const END_STREAM: u8 = 1;
/// The flag of the last frame with headers.
pub const END_HEADERS: u8 = 4;

/// Appends the head of a frame whose payload has `length` bytes.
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
    // HPACK: Indexed fields have the highest bit set. The others have an index or a name, and are
    // not remembered.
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

/// Returns a message with gRPC's prefix.
pub fn grpc_message(message: &[u8], is_compressed: bool) -> Vec<u8> {
    [&[u8::from(is_compressed)][..], &(message.len() as u32).to_be_bytes(), message].concat()
}
