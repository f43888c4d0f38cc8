//! A minimal HTTP/1.1 client that gives tests exact control over the bytes and chunks sent and received.

use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Timeout for any step. It is longer than the server's idle timeout of 30 s.
const TIMEOUT: Duration = Duration::from_secs(90);

/// A response's status and headers, and its body if that has been read.
#[derive(Debug, Clone, PartialEq)]
pub struct Answer {
    pub status: u16,
    /// Names in lower case.
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl Answer {
    pub fn header(&self, name: &str) -> Option<&str> {
        let named = self.headers.iter().find(|(own, _)| own == name);
        named.map(|(_, value)| value.as_str())
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.text()))
    }
}

/// One connection.
pub struct Http {
    stream: BufReader<TcpStream>,
}

impl Http {
    /// Connects to an endpoint such as `http://127.0.0.1:1`.
    pub async fn connect(endpoint: &str) -> Http {
        let address = endpoint.trim_start_matches("http://");
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Http {
            stream: BufReader::new(stream),
        }
    }

    /// Sends bytes. Write errors are ignored, because the response shows whether the server accepted the
    /// bytes.
    pub async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        let _ = self.stream.write_all(bytes.as_ref()).await;
    }

    /// Half-closes the connection.
    pub async fn shut_down_writes(&mut self) {
        let _ = self.stream.shutdown().await;
    }

    /// Sends a request with a body of known length. The host is `localhost`, unless `headers` has one.
    pub async fn ask(&mut self, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) {
        let has_host = headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("host"));
        let default_host = (!has_host).then_some(&("Host", "localhost"));
        let headers: String = default_host
            .into_iter()
            .chain(headers)
            .map(|(name, value)| format!("{name}: {value}\r\n"))
            .collect();
        let head = format!(
            "{method} {path} HTTP/1.1\r\n{headers}Content-Length: {}\r\n\r\n",
            body.len()
        );
        self.send([head.as_bytes(), body].concat()).await;
    }

    /// Reads the status and headers of a response, but not its body.
    pub async fn head(&mut self) -> Option<Answer> {
        let first = self.line().await?;
        let status = first.split(' ').nth(1).and_then(|status| status.parse().ok());
        let mut answer = Answer {
            status: status.unwrap_or_else(|| panic!("no status: {first:?}")),
            headers: Vec::new(),
            body: Vec::new(),
        };
        loop {
            let line = self.line().await?;
            match line.split_once(':') {
                Some((name, value)) => {
                    let value = value.trim_start().to_string();
                    answer.headers.push((name.to_lowercase(), value));
                }
                None => return Some(answer),
            }
        }
    }

    /// Reads a complete response. Returns `None` if the connection is closed.
    pub async fn answer(&mut self) -> Option<Answer> {
        let mut answer = self.head().await?;
        if answer.status == 100 {
            answer = self.head().await?;
        }
        match answer.header("content-length") {
            Some(length) => {
                answer.body = vec![0; length.parse().unwrap()];
                let read = timeout(TIMEOUT, self.stream.read_exact(&mut answer.body)).await;
                read.expect("timed out reading the body").ok()?;
            }
            // "Not Modified" has no body.
            None if answer.status == 304 => {}
            None if answer.header("transfer-encoding").is_none() => {
                let read = timeout(TIMEOUT, self.stream.read_to_end(&mut answer.body)).await;
                read.expect("timed out reading the body").ok()?;
            }
            None => {
                while let Some(chunk) = self.chunk().await {
                    answer.body.extend(chunk);
                }
            }
        }
        Some(answer)
    }

    /// Reads one chunk of a chunked body. Returns `None` after the last.
    pub async fn chunk(&mut self) -> Option<Vec<u8>> {
        let length = usize::from_str_radix(&self.line().await?, 16).unwrap();
        let mut chunk = vec![0; length + 2];
        let read = timeout(TIMEOUT, self.stream.read_exact(&mut chunk)).await;
        read.expect("timed out reading a chunk").ok()?;
        chunk.truncate(length);
        (length > 0).then_some(chunk)
    }

    /// Reads a chunk that must hold exactly one line of JSON.
    pub async fn json_chunk(&mut self) -> Option<Value> {
        let chunk = String::from_utf8(self.chunk().await?).unwrap();
        assert!(
            chunk.ends_with('\n') && chunk.matches('\n').count() == 1,
            "a chunk must be one line: {chunk:?}"
        );
        Some(serde_json::from_str(&chunk).unwrap())
    }

    /// Reads until the server closes the connection.
    pub async fn rest(&mut self) -> Vec<u8> {
        let mut rest = Vec::new();
        // A reset also ends it.
        let read = timeout(TIMEOUT, self.stream.read_to_end(&mut rest)).await;
        assert!(read.is_ok(), "timed out waiting for the connection to close");
        rest
    }

    /// Returns whether the server closes the connection.
    pub async fn is_closed(&mut self) -> bool {
        let mut rest = Vec::new();
        // A reset also counts as closed.
        let read = timeout(TIMEOUT, self.stream.read_to_end(&mut rest)).await;
        read.is_ok()
    }

    async fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        let read = timeout(TIMEOUT, self.stream.read_line(&mut line)).await;
        match read.expect("timed out waiting for a response") {
            Ok(0) | Err(_) => None,
            Ok(_) => Some(line.trim_end().to_string()),
        }
    }
}

/// Sends one request on a new connection.
pub async fn ask(endpoint: &str, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Answer {
    let mut http = Http::connect(endpoint).await;
    http.ask(method, path, headers, body).await;
    http.answer()
        .await
        .unwrap_or_else(|| panic!("{method} {path}: no response"))
}

/// Sends a GET request.
pub async fn get(endpoint: &str, path: &str) -> Answer {
    ask(endpoint, "GET", path, &[], b"").await
}

/// Sends a POST request.
pub async fn post(endpoint: &str, path: &str, body: &str) -> Answer {
    ask(endpoint, "POST", path, &[], body.as_bytes()).await
}
