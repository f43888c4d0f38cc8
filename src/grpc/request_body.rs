//! A request body that acquires the memory for each message before it is read.
//!
//! The size comes from gRPC's length prefix, or from `Content-Length`. While a message waits, flow control
//! holds back its sender, and the data that can still arrive counts toward the bound of the queue. A refused
//! message is read and discarded, because many clients do not read a response until they have sent their request.
//!
//! An upload without a length acquires its memory in steps. If memory is short while it is still small, it
//! waits for the largest possible size. Later, it waits for [each step](Ticket::add_step).

use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{Request, Version};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use pontoon_proto::error::Error;
use pontoon_transport::grpc_frame::PREFIX_LEN;
use tonic::Status;

use super::read_ahead::{ReadAhead, is_request_stream};
use crate::admission::{Demand, Need, Ticket, Transfer};
use crate::api::status;

/// The most that DEFLATE can compress.
const MAX_COMPRESSION_RATIO: u64 = 1032;
/// A message is received, and then encoded again. Even if the first copy is freed at once, the allocator may not reuse
/// it for the second.
pub const GRPC_COPIES: u64 = 2;
/// hyper reads at most this much of an HTTP/1 body in advance. The rest stays in the kernel.
const HTTP1_READ_AHEAD: u64 = 16 << 10;
/// Up to this size, an upload without a length holds little memory while it waits.
const SMALL_UPLOAD_BYTES: u64 = 16 << 10;
/// h2 buffers at most this much of a body that is not being read.
pub const STREAM_WINDOW_BYTES: u32 = 4 << 20;

/// How a body is divided into messages.
#[derive(Debug, Clone, Copy)]
pub struct Messages {
    pub is_grpc: bool,
    /// The service rejects larger ones.
    pub max_bytes: u64,
    /// How many times its size a message needs.
    pub copies: u64,
}

pub struct RequestBody {
    body: Source,
    ticket: Ticket,
    messages: Messages,
    is_http1: bool,
    /// Whether this is a single message of plain HTTP, which its client is sending until the body ends.
    is_upload: bool,
    /// The memory of the request itself, until that is acquired.
    head_bytes: u64,
    need: Need,
    /// Whether the ticket has memory for data that has not arrived.
    is_promised: bool,
    /// The largest message that the ticket covers. A stream's buffer keeps that size.
    covered: u64,
    scanner: Scanner,
    /// Set while the client has yet to send the rest of a message.
    transfer: Option<Transfer>,
    wait: Option<Box<Wait>>,
    refusal: Option<Error>,
}

enum Source {
    Direct(Incoming),
    Stream(ReadAhead),
}

struct Wait {
    memory: Pin<Box<dyn Future<Output = Result<(), Error>> + Send + Sync>>,
    /// The data that showed the need for it.
    data: Option<Bytes>,
}

impl RequestBody {
    #[inline]
    pub fn wrap(request: Request<Incoming>, ticket: Ticket, messages: Messages) -> Request<RequestBody> {
        let headers: usize = request.headers().values().map(http::HeaderValue::len).sum();
        let path = request
            .uri()
            .path_and_query()
            .map_or(0, |path| path.as_str().len());
        let is_http1 = request.version() < Version::HTTP_2;
        let is_stream = is_request_stream(request.uri().path());
        let is_watch = is_stream
            && ["/Watch", "/watch"]
                .iter()
                .any(|end| request.uri().path().ends_with(end));
        request.map(|body| RequestBody {
            body: if is_stream && !is_http1 {
                Source::Stream(ReadAhead::start(body, ticket.account().clone()))
            } else {
                Source::Direct(body)
            },
            ticket,
            messages,
            is_http1,
            is_upload: !is_stream && !messages.is_grpc,
            head_bytes: Ticket::BASE_BYTES + 2 * (headers + path) as u64,
            need: if is_watch { Need::Lasting } else { Need::Request },
            is_promised: false,
            covered: Ticket::SMALL_BYTES,
            scanner: Scanner::default(),
            transfer: None,
            wait: None,
            refusal: None,
        })
    }

    /// Acquires the memory of a plain HTTP request, including a body of known length.
    pub async fn admit(&mut self) -> Result<(), Status> {
        self.scanner.left = self.size_hint().lower();
        self.reserve(self.scanner.left, None);
        std::future::poll_fn(|cx| self.poll_admitted(cx)).await.map(drop)
    }

    /// Closes an HTTP/1 connection after its body has failed. hyper no longer reads such a connection, so a
    /// response stream would outlive its client.
    pub fn abandon(&self) {
        if self.is_http1 {
            self.ticket.account().close();
        }
    }

    /// Returns `data` if there is memory for a message of `size` bytes. Otherwise, a wait begins.
    #[inline]
    fn reserve(&mut self, size: u64, data: Option<Bytes>) -> Option<Bytes> {
        let held = self.covered;
        let head = std::mem::take(&mut self.head_bytes);
        let mut demand = self.grow_to(size, head);
        let is_large = self.is_upload && self.scanner.unannounced > SMALL_UPLOAD_BYTES;
        let is_step = is_large && held > SMALL_UPLOAD_BYTES;
        // h2 would buffer the data of a waiting upload anyway.
        let overdraws = || is_step && !self.is_http1 && self.ticket.overdraw(demand);
        if demand.cost == 0 || self.ticket.try_add(demand) || overdraws() {
            self.is_promised |= demand.cost > 0 && demand.is_promise;
            self.settle();
            return data;
        }
        if is_large && !is_step {
            // The upload may be much smaller, so the guess must not make it too large for the memory.
            let affordable = self.ticket.account().max_memory() / (2 * self.messages.copies);
            demand = self.grow_to(affordable, demand.cost);
        }
        let parked = head + self.max_unread(data.is_some()) + data.as_ref().map_or(0, Bytes::len) as u64;
        let ticket = self.ticket.clone();
        // The queue drops requests for what they pile up. After a step of HTTP/1, the rest stays in the
        // kernel.
        let demand = demand.parked(if is_step && self.is_http1 { 0 } else { parked });
        let memory = Box::pin(async move {
            if is_step {
                ticket.add_step(demand).await
            } else {
                ticket.add(demand).await
            }
        });
        self.is_promised = true;
        self.wait = Some(Box::new(Wait { memory, data }));
        self.transfer = None;
        None
    }

    /// The demand for a message of `size` bytes, in addition to `other_bytes`.
    #[inline]
    fn grow_to(&mut self, size: u64, other_bytes: u64) -> Demand {
        let growth = size.min(self.messages.max_bytes).saturating_sub(self.covered);
        self.covered += growth;
        Demand::new(self.need, other_bytes + growth * self.messages.copies).arriving(self.is_incomplete())
    }

    /// Whether more of the current message may follow.
    fn is_incomplete(&self) -> bool {
        self.scanner.left > 0 || self.scanner.unannounced > 0
    }

    /// Whether an upload that has ended lacks HTTP/2's `END_STREAM`. hyper reports a reset with `NO_ERROR` as the
    /// normal end of the body, even before its `Content-Length`. A gRPC message has its own length instead.
    fn is_aborted_upload(&self) -> bool {
        self.is_upload
            && !self.is_http1
            && matches!(&self.body, Source::Direct(body) if !body.is_end_stream())
    }

    /// The data that has arrived must not count both as promised and as resident. The copies of an upload stay
    /// promised until its handler has made them, because it may wait for a thread first.
    fn settle(&mut self) {
        if !self.is_promised {
            return;
        }
        self.is_promised = self.is_incomplete();
        let missing = match self.scanner.unannounced {
            0 => self.scanner.left,
            received => self.covered.saturating_sub(received),
        };
        let later_copies = self.covered * (self.messages.copies - 1);
        self.ticket.settle_except(if self.is_promised {
            missing + later_copies
        } else if self.is_upload {
            later_copies
        } else {
            0
        });
    }

    /// How much of the body can pile up in the connection's buffers during a wait.
    fn max_unread(&self, has_data: bool) -> u64 {
        let Source::Direct(body) = &self.body else {
            // The read-ahead buffer has its own permit.
            return 0;
        };
        let is_size_known = if self.messages.is_grpc {
            has_data && self.scanner.prefix_len == 0
        } else {
            body.size_hint().exact().is_some()
        };
        let rest = if is_size_known || body.is_end_stream() {
            self.scanner.left
        } else {
            self.messages.max_bytes
        };
        rest.min(if self.is_http1 {
            HTTP1_READ_AHEAD
        } else {
            STREAM_WINDOW_BYTES.into()
        })
    }

    /// Finishes any wait, and returns the data that was held back.
    fn poll_admitted(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        if let Some(wait) = &mut self.wait {
            self.refusal = ready!(wait.memory.as_mut().poll(cx)).err();
        }
        let data = self.wait.take().and_then(|wait| wait.data);
        let Some(refusal) = self.refusal else {
            self.settle();
            return Poll::Ready(Ok(data));
        };
        while (1..=self.messages.max_bytes).contains(&self.scanner.left)
            && let Some(Ok(frame)) = ready!(self.poll_client(cx))
        {
            self.scanner.skip(frame.data_ref().map_or(0, Bytes::len));
        }
        Poll::Ready(Err(status(refusal)))
    }

    #[inline]
    fn poll_client(&mut self, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let polled = match &mut self.body {
            Source::Direct(body) => Pin::new(body).poll_frame(cx),
            Source::Stream(buffer) => buffer.poll_frame(cx),
        };
        match (&polled, &self.transfer) {
            (Poll::Pending, None) if self.scanner.left > 0 || self.is_upload => {
                self.transfer = Some(self.ticket.account().start_transfer());
            }
            (Poll::Ready(Some(Ok(frame))), Some(transfer)) => {
                let len = frame.data_ref().map_or(0, Bytes::len);
                transfer.advance(len);
                self.transfer.take_if(|_| len as u64 >= self.scanner.left);
            }
            (Poll::Ready(None), Some(_)) => self.transfer = None,
            _ => {}
        }
        polled
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if (self.wait.is_some() || self.refusal.is_some())
                && let Some(data) = ready!(self.poll_admitted(cx))?
            {
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            let data = match self.poll_client(cx) {
                // A stream needs memory even before its first message, or if it has none.
                Poll::Pending | Poll::Ready(None) if self.head_bytes > 0 => {
                    self.reserve(0, None);
                    continue;
                }
                Poll::Pending => return Poll::Pending,
                Poll::Ready(None) if self.is_aborted_upload() => {
                    return Poll::Ready(Some(Err(Status::cancelled("the client reset the stream"))));
                }
                Poll::Ready(None) => {
                    self.scanner.unannounced = 0;
                    self.settle();
                    return Poll::Ready(None);
                }
                Poll::Ready(Some(Err(error))) => {
                    return Poll::Ready(Some(Err(Status::from_error(error.into()))));
                }
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => data,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
            };
            self.ticket
                .summary()
                .received_bytes
                .fetch_add(data.len() as u64, Relaxed);
            let size = if self.messages.is_grpc {
                self.scanner.scan_grpc(&data)
            } else {
                self.scanner.scan_plain(&data)
            };
            if let Some(data) = self.reserve(size, Some(data)) {
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.head_bytes == 0
            && self.wait.is_none()
            && self.refusal.is_none()
            && matches!(&self.body, Source::Direct(body) if body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.body {
            Source::Direct(body) => body.size_hint(),
            Source::Stream(_) => SizeHint::default(),
        }
    }
}

/// Finds the sizes of the messages in a body.
#[derive(Default)]
struct Scanner {
    prefix: [u8; PREFIX_LEN],
    prefix_len: u8,
    /// The rest of the current message.
    left: u64,
    /// The bytes so far of a plain body without a length.
    unannounced: u64,
}

impl Scanner {
    /// Returns how many of the next `len` bytes belong to the current message.
    fn skip(&mut self, len: usize) -> usize {
        let skipped = self.left.min(len as u64);
        self.left -= skipped;
        skipped as usize
    }

    /// Returns the largest possible size, once decompressed, of a message whose prefix ends in `data`.
    #[inline]
    fn scan_grpc(&mut self, mut data: &[u8]) -> u64 {
        let mut largest = 0;
        loop {
            data = &data[self.skip(data.len())..];
            while usize::from(self.prefix_len) < PREFIX_LEN {
                let Some(byte) = data.split_off_first() else {
                    return largest;
                };
                self.prefix[usize::from(self.prefix_len)] = *byte;
                self.prefix_len += 1;
            }
            let [is_compressed, length @ ..] = self.prefix;
            self.prefix_len = 0;
            self.left = u32::from_be_bytes(length).into();
            largest = largest.max(
                self.left
                    * if is_compressed == 0 {
                        1
                    } else {
                        MAX_COMPRESSION_RATIO
                    },
            );
        }
    }

    /// Returns the size to provide for, if the body has no length.
    fn scan_plain(&mut self, data: &[u8]) -> u64 {
        self.unannounced += (data.len() - self.skip(data.len())) as u64;
        self.unannounced.next_power_of_two()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_found_wherever_frames_end() {
        let body = [&[0, 0, 0, 0, 2, 9, 9][..], &[0; 5], &[0, 0, 0, 1, 0, 9]].concat();
        for frame_len in 1..=body.len() {
            let mut scanner = Scanner::default();
            let sizes = body.chunks(frame_len).map(|data| scanner.scan_grpc(data));
            assert_eq!(sizes.max(), Some(256));
            assert_eq!(scanner.left, 255);
        }
    }

    #[test]
    fn compressed_message_counts_with_its_largest_possible_size() {
        assert_eq!(Scanner::default().scan_grpc(&[1, 0, 0, 0, 10]), 10_320);
    }
}
