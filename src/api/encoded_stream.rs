//! Response bodies of messages that this member encodes itself, each into a buffer of its own.
//!
//! tonic cannot send a message in pieces, and keeps a stream's buffer until the stream ends. No account pays for
//! that buffer, so hundreds of streams that wait for their next large message would exceed the limit.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use pontoon_transport::grpc_frame::{PREFIX_LEN, error_trailers, ok_trailers, write_length_prefix};
use prost::Message;
use tonic::Status;
use tonic::body::Body;

/// Carries the body past tonic, as an extension of the response.
#[derive(Clone)]
struct EncodedBody(Arc<Mutex<Option<Body>>>);

/// The pieces of some gRPC messages, and then the status of the call.
pub fn body(pieces: impl Stream<Item = Result<Bytes, Status>> + Send + 'static) -> Body {
    let frames = stream::unfold(Some(pieces.boxed()), |pieces| async move {
        let mut pieces = pieces?;
        Some(match pieces.next().await {
            Some(Ok(piece)) => (Frame::data(piece), Some(pieces)),
            Some(Err(status)) => (Frame::trailers(error_trailers(&status)), None),
            None => (Frame::trailers(ok_trailers()), None),
        })
    });
    Body::new(StreamBody::new(frames.fuse().map(Ok::<_, Status>)))
}

/// The response of a streaming method. tonic sees an empty stream, which [`install_body`] replaces.
pub fn respond<T: Send + 'static>(body: Body) -> tonic::Response<BoxStream<'static, Result<T, Status>>> {
    let mut response = tonic::Response::new(stream::empty().boxed());
    response
        .extensions_mut()
        .insert(EncodedBody(Arc::new(Mutex::new(Some(body)))));
    response
}

/// Completes a response of [`respond`], and leaves any other unchanged.
pub fn install_body(mut response: http::Response<Body>) -> http::Response<Body> {
    let encoded = response.extensions_mut().remove::<EncodedBody>();
    if let Some(body) = encoded.and_then(|encoded| encoded.0.lock().take()) {
        *response.body_mut() = body;
    }
    response
}

/// Encodes a message with its gRPC prefix.
pub fn encode(message: &impl Message) -> Result<Bytes, Status> {
    let mut framed = BytesMut::with_capacity(PREFIX_LEN + message.encoded_len());
    framed.put_bytes(0, PREFIX_LEN);
    message.encode_raw(&mut framed);
    write_length_prefix(&mut framed)?;
    Ok(framed.freeze())
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    fn body_of(messages: Vec<Result<String, Status>>) -> Body {
        let pieces = stream::iter(messages).map(|message| encode(&message?));
        let (_, _, extensions) = respond::<()>(body(pieces)).into_parts();
        let mut response = http::Response::new(Body::empty());
        *response.extensions_mut() = extensions;
        install_body(response).into_body()
    }

    #[test]
    async fn open_stream_keeps_no_sent_message() {
        let mut body = body_of(vec![Ok("a".to_string()), Ok("b".to_string())]);
        let data = body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!(data, b"\0\0\0\0\x03\x0a\x01a"[..]);
        assert!(data.is_unique());
        let rest = body.collect().await.unwrap();
        assert_eq!(rest.trailers(), Some(&ok_trailers()));
    }

    #[test]
    async fn error_ends_the_stream() {
        let status = Status::out_of_range("compacted");
        let body = body_of(vec![Err(status.clone()), Ok("a".to_string())]);
        let all = body.collect().await.unwrap();
        assert_eq!(all.trailers(), Some(&error_trailers(&status)));
        assert!(all.to_bytes().is_empty());
    }
}
