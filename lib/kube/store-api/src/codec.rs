//! A protobuf codec for gRPC with buffers that fit the messages.
//!
//! tonic's own codec allocates 8 KiB for every message in each direction. Most messages of the store have a few hundred
//! bytes, keys and values are slices of the buffer that they arrived in, and glibc's fast bins end at 1 KiB.

use std::marker::PhantomData;

use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Initial size of a buffer in bytes: enough for a Kubernetes key and a small object with their framing.
const FIRST: usize = 1000;
/// Number of buffered bytes at which streamed messages are passed to the connection.
const YIELD: usize = 32 << 10;

fn settings() -> BufferSettings {
    BufferSettings::new(FIRST, YIELD)
}

/// The codec of a method: encodes `T`, decodes `U`.
#[derive(Clone, Debug)]
pub struct Fitting<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Fitting<T, U> {
    fn default() -> Self {
        Fitting(PhantomData)
    }
}

impl<T, U> Codec for Fitting<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = Fitting<T, U>;
    type Decoder = Fitting<T, U>;

    fn encoder(&mut self) -> Self::Encoder {
        Fitting(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        Fitting(PhantomData)
    }
}

impl<T: Message, U> Encoder for Fitting<T, U> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(item.encoded_len());
        item.encode(buffer).map_err(|e| Status::internal(e.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}

impl<T, U: Message + Default> Decoder for Fitting<T, U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        U::decode(buffer).map(Some).map_err(|e| Status::internal(e.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}
