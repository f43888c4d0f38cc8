//! Plain HTTP requests to a member's own endpoints, over the connection that gRPC uses.

use bytes::Bytes;
use http_body_util::BodyExt;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;

use super::{Client, ClientError};

/// The body of an HTTP response, read in chunks.
pub struct Pages {
    body: Body,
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

    /// The name and the data of the next event, or None at the end. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<(String, Vec<u8>)>, ClientError> {
        loop {
            if let Some(end) = end_of_message(&self.buffer) {
                let message: Vec<u8> = self.buffer.drain(..end + 2).collect();
                return Ok(Some(parse_event(&message)));
            }
            match self.pages.next().await? {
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
    /// Sends a GET request for `path` to the current endpoint. If it fails, the next call uses another one.
    pub async fn look(&self, path: &str) -> Result<Pages, ClientError> {
        let (index, channel) = self.connect().await?;
        let request = http::Request::get(path)
            .body(Body::empty())
            .map_err(|error| Status::internal(error.to_string()))?;
        let response = channel.oneshot(request).await.map_err(|error| {
            self.skip_endpoint(index);
            Status::unavailable(error.to_string())
        })?;
        if response.status() == http::StatusCode::OK {
            return Ok(Pages {
                body: response.into_body(),
            });
        }
        self.skip_endpoint(index);
        let status = response.status();
        let text = Pages {
            body: response.into_body(),
        };
        let text = String::from_utf8_lossy(&text.all().await?).trim().to_string();
        let reason = match status {
            http::StatusCode::NOT_FOUND => "no such endpoint: is the server a Pontoon member?".to_string(),
            status => format!("{status}: {text}"),
        };
        Err(Status::unavailable(format!("{}: {reason}", self.endpoints()[index])).into())
    }

    /// Abandons the current endpoint, so that the next call uses the following one.
    pub fn leave_endpoint(&self) {
        let index = super::lock(&self.connected).index;
        self.skip_endpoint(index);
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
