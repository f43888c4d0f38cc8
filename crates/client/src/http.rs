//! Plain HTTP requests to a member's own endpoints, over the connection that gRPC uses.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;

use super::failover::{Connection, Retry, Scope};
use super::{Client, ClientError};

/// The body of an HTTP response, read in chunks.
pub struct Pages {
    body: Body,
    connection: Arc<Connection>,
}

impl Pages {
    /// The next chunk, or None at the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        loop {
            match self.body.frame().await {
                None => return Ok(None),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        return Ok(Some(data));
                    }
                }
                Some(Err(status)) => return Err(status.into()),
            }
        }
    }

    /// The whole body.
    pub async fn all(mut self) -> Result<Vec<u8>, ClientError> {
        let mut all = Vec::new();
        while let Some(chunk) = self.next().await? {
            all.extend_from_slice(&chunk);
        }
        Ok(all)
    }
}

/// Reads server-sent events from a body.
pub struct Messages {
    pages: Pages,
    buffer: Vec<u8>,
}

impl Messages {
    /// Parses events from this body.
    pub fn of(pages: Pages) -> Self {
        Messages {
            pages,
            buffer: Vec::new(),
        }
    }

    /// The name and the data of the next event. Returns None at the end, and when the client has moved to
    /// another endpoint. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<(String, Vec<u8>)>, ClientError> {
        loop {
            if let Some(end) = end_of_message(&self.buffer) {
                let message: Vec<u8> = self.buffer.drain(..end + 2).collect();
                return Ok(Some(parse_event(&message)));
            }
            let connection = self.pages.connection.clone();
            let chunk = tokio::select! {
                biased;
                chunk = self.pages.next() => chunk?,
                () = connection.superseded() => None,
            };
            match chunk {
                Some(chunk) => self.buffer.extend_from_slice(&chunk),
                None => return Ok(None),
            }
        }
    }
}

fn end_of_message(bytes: &[u8]) -> Option<usize> {
    bytes.windows(2).position(|pair| pair == b"\n\n")
}

fn parse_event(message: &[u8]) -> (String, Vec<u8>) {
    let mut kind = String::new();
    let mut data = Vec::new();
    for line in message.split(|byte| *byte == b'\n') {
        if let Some(name) = line.strip_prefix(b"event: ") {
            kind = String::from_utf8_lossy(name).into_owned();
        } else if let Some(json) = line.strip_prefix(b"data: ") {
            data.extend_from_slice(json);
        }
    }
    (kind, data)
}

impl Client {
    /// Sends a GET request for `path`, and tries the other endpoints if it fails.
    pub async fn look(&self, path: &str) -> Result<Pages, ClientError> {
        self.namespace.require_none()?;
        let attempt = |connection| self.look_at(connection, path);
        let deadline = self.deadline(Scope::Opening);
        self.router
            .dispatch(path, Retry::Idempotent, deadline, attempt)
            .await
    }

    async fn look_at(&self, connection: Arc<Connection>, path: &str) -> Result<Pages, Status> {
        let endpoint = connection.endpoint.clone();
        let request = http::Request::get(path)
            .body(Body::empty())
            .map_err(|error| Status::internal(error.to_string()))?;
        let response = connection.channel.clone().oneshot(request).await;
        let (head, body) = response
            .map_err(|error| Status::from_error(Box::new(error)))?
            .into_parts();
        let reason = match head.status {
            http::StatusCode::OK => return Ok(Pages { body, connection }),
            http::StatusCode::NOT_FOUND => "no such endpoint: is the server a Pontoon member?".to_string(),
            status => {
                let text = body.collect().await?.to_bytes();
                format!("{status}: {}", String::from_utf8_lossy(&text).trim())
            }
        };
        Err(Status::unavailable(format!("{endpoint}: {reason}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_line_terminates_server_sent_event() {
        let text = b"event: hello\ndata: {}\n\nevent: mem";
        assert_eq!(end_of_message(text), Some(22 - 1));
        assert_eq!(end_of_message(b"event\n"), None);
        assert_eq!(parse_event(&text[..23]), ("hello".to_string(), b"{}".to_vec()));
    }
}
