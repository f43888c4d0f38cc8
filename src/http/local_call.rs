//! Calls a gRPC method in this process, on behalf of an HTTP client, and leaves its response encoded.
//!
//! The memory of a response is charged by its encoded size. Its structs can be several times larger, so the
//! caller decodes one part at a time, as the client reads.

use std::marker::PhantomData;

use bytes::{Buf, Bytes};
use futures::Stream;
use http::uri::PathAndQuery;
use pontoon_proto::codec::{ProtobufCodec, ProtobufEncoder};
use pontoon_proto::message;
use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder};

use super::grpc::Grpc;

/// Calls a method that has a single response.
pub(super) async fn unary(
    grpc: Grpc,
    method: PathAndQuery,
    request: tonic::Request<impl Stream<Item: Message + 'static> + Send + 'static>,
) -> Result<Bytes, Status> {
    let mut client = tonic::client::Grpc::new(grpc).max_decoding_message_size(usize::MAX);
    // `client_streaming` requires this call; the service is always ready.
    if client.ready().await.is_err() {
        return Err(message::not_ready());
    }
    let response = client.client_streaming(request, method, EncodeOnly(PhantomData));
    Ok(response.await?.into_inner())
}

/// A codec that encodes `T`, and returns responses as they are.
struct EncodeOnly<T>(PhantomData<T>);

impl<T: Message + 'static> Codec for EncodeOnly<T> {
    type Encode = T;
    type Decode = Bytes;
    type Encoder = ProtobufEncoder<T>;
    type Decoder = BytesDecoder;

    fn encoder(&mut self) -> ProtobufEncoder<T> {
        ProtobufCodec::<T, ()>::default().encoder()
    }

    fn decoder(&mut self) -> BytesDecoder {
        BytesDecoder
    }
}

struct BytesDecoder;

impl Decoder for BytesDecoder {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}
