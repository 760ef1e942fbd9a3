//! The codec for gRPC messages. It uses prost, with buffers of suitable sizes.
//!
//! tonic's own codec allocates a buffer of 8 KiB for each message in both directions. This costs
//! more than the rest of encoding the response to a put, and idle watch streams need much memory.

use std::marker::PhantomData;

use bytes::Buf;
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// The initial size of a buffer. It is enough for most requests and for the response to a write.
const BUFFER_BYTES: usize = 256;

/// The maximum number of bytes of waiting messages that are sent together. This is tonic's default.
const PIECE_BYTES: usize = 32 * 1024;

fn settings() -> BufferSettings {
    BufferSettings::new(BUFFER_BYTES, PIECE_BYTES)
}

/// The codec of all generated services and clients.
#[derive(Clone, Copy, Debug)]
pub struct Codec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> tonic::codec::Codec for Codec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = Fitting<T>;
    type Decoder = Reading<U>;

    fn encoder(&mut self) -> Self::Encoder {
        Fitting(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        Reading(PhantomData)
    }
}

/// Like [`Codec`], but leaves a request undecoded. Its handler can check the cost first, and then
/// calls [`decode`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Undecoded<T>(PhantomData<T>);

impl<T: Message + Send + 'static> tonic::codec::Codec for Undecoded<T> {
    type Encode = T;
    type Decode = bytes::Bytes;
    type Encoder = Fitting<T>;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        Fitting(PhantomData)
    }

    fn decoder(&mut self) -> Self {
        Self(PhantomData)
    }
}

impl<T> Decoder for Undecoded<T> {
    type Item = bytes::Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Self::Item>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}

/// Decodes a message of gRPC.
///
/// # Errors
/// If the message is malformed, or nested too deeply.
pub fn decode<T: Message + Default>(bytes: impl Buf) -> Result<T, Status> {
    T::decode(bytes).map_err(|error| match error.to_string() {
        // Only transactions can be nested so deep. etcd rejects them because it counts the
        // operations of all levels.
        words if words.ends_with("recursion limit reached") => {
            Status::invalid_argument("etcdserver: too many operations in txn request")
        }
        words => Status::internal(words),
    })
}

/// Encodes a message into a buffer of sufficient size.
#[derive(Clone, Copy, Debug)]
pub struct Fitting<T>(PhantomData<T>);

impl<T: Message> Encoder for Fitting<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(item.encoded_len());
        item.encode(buffer).expect("the buffer grows as needed");
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}

/// Decodes messages with [`decode`].
#[derive(Clone, Debug)]
pub struct Reading<T>(PhantomData<T>);

impl<T: Message + Default> Decoder for Reading<T> {
    type Item = T;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<T>, Status> {
        decode(buffer).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}
