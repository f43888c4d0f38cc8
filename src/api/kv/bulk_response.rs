//! Sends a bulk response in pieces, paced by the [throttle](crate::server::runtimes::bulk_throttle).

use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use pontoon_proto::message;
use pontoon_store::state::SLICE_BYTES;
use tonic::Status;
use tonic::body::Body;

use crate::api::status;
use crate::server::runtimes::LongWork;

/// The approximate time to write [`SLICE_BYTES`] to a connection. The write happens elsewhere, so it is not
/// measured.
const SEND_TIME: Duration = Duration::from_micros(100);

/// A response extension that marks the response as bulk.
#[derive(Clone)]
pub struct Bulk(pub LongWork);

/// Replaces the body of a bulk response with a paced body.
pub fn pace_if_bulk(mut response: http::Response<Body>) -> http::Response<Body> {
    match response.extensions_mut().remove() {
        Some(Bulk(long_work)) => response.map(|body| paced(body, long_work)),
        None => response,
    }
}

/// `body` must contain one message and be ready immediately.
fn paced(body: Body, long_work: LongWork) -> Body {
    let frames = async move {
        // A message is encoded when its body is first polled.
        let encode = || BodyStream::new(body).try_collect::<Vec<_>>().now_or_never();
        let frames = long_work.run_slice(usize::MAX, encode).await.map_err(status)?;
        let frames = frames.ok_or_else(message::malformed_response)??;
        let pieces = stream::iter(frames.into_iter().flat_map(split));
        Ok::<_, Status>(pieces.then(move |piece| after_pause(long_work.clone(), piece)))
    };
    Body::new(StreamBody::new(stream::once(frames).try_flatten()))
}

fn split(frame: Frame<Bytes>) -> Vec<Frame<Bytes>> {
    match frame.into_data() {
        Ok(data) => {
            let pieces = data.chunks(2 * SLICE_BYTES);
            pieces.map(|piece| Frame::data(data.slice_ref(piece))).collect()
        }
        Err(trailers) => vec![trailers],
    }
}

async fn after_pause(long_work: LongWork, piece: Frame<Bytes>) -> Result<Frame<Bytes>, Status> {
    let slices = piece.data_ref().map_or(0, Bytes::len) as f64 / SLICE_BYTES as f64;
    long_work.throttle().pause_task(SEND_TIME.mul_f64(slices)).await;
    Ok(piece)
}
