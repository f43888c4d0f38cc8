//! Calls a gRPC method in this process, on behalf of an HTTP client.
//!
//! A response can have gigabytes, so it stays encoded, and is converted to text one frame at a time, as the client reads.
//! Large messages are converted on the threads for [long work](LongWork).

use bytes::{Buf, Bytes, BytesMut};
use futures::{Stream, StreamExt};
use http::uri::PathAndQuery;
use http::{HeaderMap, Method};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use pontoon_proto::error::Error;
use pontoon_proto::message;
use pontoon_transport::grpc_frame::{PREFIX_LEN, write_length_prefix};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::Service;

use crate::admission::{Demand, Permit, Ticket};
use crate::api::status;
use crate::grpc::{CountedBody, Grpc};
use crate::server::runtimes::LongWork;

/// A message, its copy while it is incomplete, and its text, which is about twice as long.
pub(super) const CONVERSION_COPIES: u64 = 4;
/// Messages up to this size are converted inline, in the connection's task.
pub(super) const SHORT_BYTES: usize = 16 << 10;
/// A larger frame that has no reservation is converted in slices, because its copies might never fit.
const SLICE_BYTES: usize = 1 << 20;

/// Converts one message to text.
pub(super) trait Converter: Send + 'static {
    /// Consumes as much of `input` as it can. The next call gets the rest, followed by more.
    fn convert(&mut self, input: &mut BytesMut, text: &mut Vec<u8>) -> Result<(), Status>;
}

/// The position of the next protobuf field.
pub(super) struct Field {
    pub number: u32,
    pub is_delimited: bool,
    /// The offsets of its content, and of its end.
    pub start: usize,
    pub end: usize,
}

impl Field {
    /// Returns `None` until `input` has the field's length. The content may still be incomplete.
    pub fn peek(input: &[u8]) -> Option<Field> {
        let mut rest = input;
        let (number, kind) = decode_key(&mut rest).ok()?;
        let is_delimited = kind == WireType::LengthDelimited;
        let len = if is_delimited {
            decode_varint(&mut rest).ok()? as usize
        } else {
            skip_field(kind, number, &mut rest, DecodeContext::default()).ok()?;
            0
        };
        let start = input.len() - rest.len();
        Some(Field {
            number,
            is_delimited,
            start,
            end: start + len,
        })
    }
}

/// Each request message has its length prefix, as [`frame`] returns it.
pub(super) async fn call(
    mut grpc: Grpc,
    long_work: LongWork,
    method: PathAndQuery,
    request: tonic::Request<impl Stream<Item = Result<Bytes, Status>> + Send + 'static>,
) -> Result<Responses, Status> {
    let (metadata, extensions, messages) = request.into_parts();
    let ticket: Ticket = extensions.get().cloned().unwrap_or_default();
    // The requests may all be in memory, and the service would then handle thousands without yielding.
    let messages = messages.enumerate().then(|(number, message)| async move {
        if number > 0 {
            tokio::task::yield_now().await;
        }
        message.map(Frame::data)
    });
    let mut request = http::Request::new(Body::new(StreamBody::new(messages)));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = method.into();
    *request.headers_mut() = metadata.into_headers();
    request.headers_mut().remove("grpc-encoding");
    *request.extensions_mut() = extensions;
    let Ok(response) = grpc.call(request).await;
    check_status(response.headers())?;
    Ok(Responses {
        body: response.into_body(),
        frame: Bytes::new(),
        memory: None,
        unsliced: None,
        ticket,
        long_work,
        len: 0,
        left: 0,
        input: BytesMut::new(),
    })
}

pub(super) fn frame(message: impl Message) -> Result<Bytes, Status> {
    let mut framed = vec![0; PREFIX_LEN];
    message.encode_raw(&mut framed);
    write_length_prefix(&mut framed)?;
    Ok(framed.into())
}

fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    let error = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok);
    error.map_or(Ok(()), Err)
}

/// The encoded responses of a call.
pub(super) struct Responses {
    body: CountedBody<Body>,
    /// The unread part of the latest frame.
    frame: Bytes,
    /// The memory of that frame, and of its conversion.
    memory: Option<Permit>,
    /// The rest of a frame that is read in slices, and the memory of that frame.
    unsliced: Option<(Bytes, Permit)>,
    ticket: Ticket,
    long_work: LongWork,
    /// The size of the current message, and the part of it that is unread.
    len: usize,
    left: usize,
    /// The part of it that is read, but not converted.
    input: BytesMut,
}

impl Responses {
    /// Starts the next message, and returns its size. Returns `None` at the end of a successful call.
    pub async fn next_message(&mut self) -> Result<Option<usize>, Status> {
        self.input = BytesMut::new();
        let mut prefix = Vec::new();
        while prefix.len() < PREFIX_LEN {
            let Some(part) = self.read(PREFIX_LEN - prefix.len()).await? else {
                return Ok(None);
            };
            prefix.extend(part);
        }
        self.len = (&prefix[1..]).get_u32() as usize;
        self.left = self.len;
        Ok(Some(self.len))
    }

    /// Reads the status of a call whose only message is done.
    pub async fn finish(mut self) -> Result<(), Status> {
        // The end of a streamed message would release the memory of the text.
        let memory = self.ticket.take_piece();
        while let Some(frame) = self.body.frame().await.transpose()? {
            frame.trailers_ref().map(check_status).transpose()?;
        }
        self.ticket.hold_piece(memory);
        Ok(())
    }

    pub fn is_message_done(&self) -> bool {
        self.left == 0
    }

    /// Converts the current message into one piece.
    pub async fn convert_whole<C: Converter>(&mut self, mut converter: C) -> Result<(Vec<u8>, C), Status> {
        if self.left <= self.frame.len() {
            return self.convert(converter).await;
        }
        let ticket = self.ticket.clone();
        let len = self.len;
        let convert = async {
            let mut whole = Vec::with_capacity(len / 2 * 3);
            while !self.is_message_done() {
                let text;
                (text, converter) = self.convert(converter).await?;
                whole.extend(text);
            }
            Ok((whole, converter))
        };
        ticket.build_piece(len, convert).await.map_err(status)?
    }

    /// Converts the part of the current message that the next frame has, once the client is ready for it.
    pub async fn convert<C: Converter>(&mut self, mut converter: C) -> Result<(Vec<u8>, C), Status> {
        self.ticket.wait_for_client().await;
        let part = self.read(self.left).await?;
        let part = part.ok_or_else(message::malformed_response)?;
        self.left -= part.len();
        let mut input = std::mem::take(&mut self.input);
        let step = move || {
            input.extend_from_slice(&part);
            let mut text = Vec::new();
            converter.convert(&mut input, &mut text)?;
            // The rest must not keep the buffer of a large field.
            Ok::<_, Status>((
                if text.is_empty() { input } else { input[..].into() },
                text,
                converter,
            ))
        };
        let text;
        (self.input, text, converter) = if self.len <= SHORT_BYTES {
            step()?
        } else {
            self.long_work.run_slice(self.len, step).await.map_err(status)??
        };
        if self.left == 0 && !self.input.is_empty() {
            return Err(message::malformed_response());
        }
        // The text takes over the memory of the frame, or its share if other messages follow in that frame.
        let memory = if self.frame.is_empty() {
            self.frame = Bytes::new();
            self.memory.take()
        } else {
            self.memory.as_mut().map(|memory| memory.split(text.len() as u64))
        };
        self.ticket
            .hold_piece(memory.filter(|_| text.len() as u64 > Ticket::SMALL_BYTES));
        Ok((text, converter))
    }

    /// Reads up to `max` bytes from one frame. Returns `None` at the end of the body.
    async fn read(&mut self, max: usize) -> Result<Option<Bytes>, Status> {
        while self.frame.is_empty() && max > 0 {
            // An idle stream holds nothing.
            self.frame = Bytes::new();
            self.memory = None;
            if self.unsliced.is_none() {
                let Some(frame) = self.body.frame().await.transpose()? else {
                    return Ok(None);
                };
                frame.trailers_ref().map(check_status).transpose()?;
                self.accept(frame.into_data().unwrap_or_default())
                    .map_err(status)?;
            }
            self.next_slice().await.map_err(status)?;
        }
        Ok(Some(self.frame.split_to(self.frame.len().min(max))))
    }

    /// Makes a frame the current one if its conversion has memory, and otherwise prepares it for slicing.
    fn accept(&mut self, frame: Bytes) -> Result<(), Error> {
        self.memory = self.ticket.take_piece();
        if self.memory.is_some() {
            self.frame = frame;
        } else if frame.len() <= SLICE_BYTES && self.ticket.try_reserve_piece(frame.len()) {
            (self.frame, self.memory) = (frame, self.ticket.take_piece());
        } else {
            let memory = self.ticket.account().overdraw(Demand::of(frame.len() as u64))?;
            self.unsliced = Some((frame, memory));
        }
        Ok(())
    }

    async fn next_slice(&mut self) -> Result<(), Error> {
        let Some((rest, _)) = &mut self.unsliced else {
            return Ok(());
        };
        let len = rest.len().min(SLICE_BYTES);
        self.ticket.reserve_piece(len).await?;
        (self.frame, self.memory) = (rest.split_to(len), self.ticket.take_piece());
        self.unsliced.take_if(|(rest, _)| rest.is_empty());
        Ok(())
    }
}
