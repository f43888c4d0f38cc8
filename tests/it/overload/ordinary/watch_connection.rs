//! One gRPC watch on its own connection, with just enough of HTTP/2.
//!
//! In an unoptimized test, ten thousand connections of hyper and tonic would take longer than a whole run.
//! This client does not decode headers, so it cannot report the status with which a stream ended.

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, Bytes, BytesMut};
use pontoon::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::overload::call::Call;
use crate::overload::connection::{Dialer, Socket};
use crate::support::http2::{
    ACK, CONNECTION, DATA, END_HEADERS, END_STREAM, GOAWAY, HEADERS, PING, PREFACE, RST_STREAM, SETTINGS,
    WINDOW_UPDATE, call_headers, frame, header,
};

const FRAME_HEAD_BYTES: usize = 9;
const MESSAGE_HEAD_BYTES: usize = 5;
/// The ID of the only stream.
const STREAM: u32 = 1;

/// The flow control windows grow by this much at the start, and whenever that much was received.
const CREDIT_BYTES: usize = 1 << 20;

pub struct WatchConnection {
    socket: Box<dyn Socket>,
    /// Received bytes that are not yet a whole frame.
    frames: BytesMut,
    /// Received data that is not yet a whole message.
    messages: BytesMut,
    uncredited_bytes: usize,
}

impl WatchConnection {
    /// Returns when the watch is created.
    pub async fn open(dialer: &Dialer, request: WatchCreateRequest) -> Result<WatchConnection> {
        let call = Call::watch(request);
        let mut headers = call_headers(&call.path);
        if let Some(token) = &dialer.token {
            headers.extend(header("token", token.as_bytes()));
        }
        let start = [
            PREFACE,
            &frame(SETTINGS, 0, CONNECTION, &[]),
            &frame(HEADERS, END_HEADERS, STREAM, &headers),
            &frame(DATA, 0, STREAM, &call.messages[0]),
            &credit(),
        ]
        .concat();
        let mut watch = WatchConnection {
            socket: dialer.dial().await?,
            frames: BytesMut::new(),
            messages: BytesMut::new(),
            uncredited_bytes: 0,
        };
        watch.send(&start).await?;
        assert!(watch.next().await?.created);
        Ok(watch)
    }

    /// Returns the next response, unless it cancels the watch.
    pub async fn next(&mut self) -> Result<WatchResponse> {
        while self.messages.len() < MESSAGE_HEAD_BYTES {
            self.receive_frame().await?;
        }
        let length = self.messages.split_to(MESSAGE_HEAD_BYTES).split_off(1).get_u32() as usize;
        self.messages.reserve(length.saturating_sub(self.messages.len()));
        while self.messages.len() < length {
            self.receive_frame().await?;
        }
        let response = WatchResponse::decode(self.messages.split_to(length).freeze()).unwrap();
        ensure!(!response.canceled, "the watch was canceled: {response:?}");
        Ok(response)
    }

    async fn receive_frame(&mut self) -> Result<()> {
        let head = self.read(FRAME_HEAD_BYTES).await?;
        let (kind, flags) = (head[3], head[4]);
        let payload = self
            .read(u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize)
            .await?;
        match kind {
            DATA | HEADERS if flags & END_STREAM != 0 => bail!("the member ended the stream"),
            RST_STREAM => bail!("the member reset the stream"),
            GOAWAY => bail!("the member closed the connection with GOAWAY"),
            DATA => {
                self.messages.extend_from_slice(&payload);
                self.uncredited_bytes += payload.len();
                if self.uncredited_bytes >= CREDIT_BYTES {
                    self.uncredited_bytes -= CREDIT_BYTES;
                    self.send(&credit()).await?;
                }
            }
            SETTINGS if flags & ACK == 0 => self.send(&frame(SETTINGS, ACK, CONNECTION, &[])).await?,
            PING if flags & ACK == 0 => self.send(&frame(PING, ACK, CONNECTION, &payload)).await?,
            _ => {}
        }
        Ok(())
    }

    async fn read(&mut self, length: usize) -> Result<Bytes> {
        while self.frames.len() < length {
            // An idle watcher gets a small buffer, and a busy one receives several frames at a time.
            self.frames.reserve((4 * length).max(1024));
            let read = self.socket.read_buf(&mut self.frames).await;
            ensure!(
                read.context("the connection failed")? > 0,
                "the member closed the connection"
            );
        }
        Ok(self.frames.split_to(length).freeze())
    }

    async fn send(&mut self, bytes: &[u8]) -> Result<()> {
        self.socket
            .write_all(bytes)
            .await
            .context("the connection failed")?;
        Ok(self.socket.flush().await?)
    }
}

fn credit() -> Vec<u8> {
    let increment = (CREDIT_BYTES as u32).to_be_bytes();
    [CONNECTION, STREAM]
        .map(|stream| frame(WINDOW_UPDATE, 0, stream, &increment))
        .concat()
}
