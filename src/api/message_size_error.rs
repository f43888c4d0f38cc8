//! Rewrites the error for messages over the size limit to the form that etcd's clients recognize.
//!
//! tonic reports OUT_OF_RANGE with its own text. Clients match grpc-go's error: RESOURCE_EXHAUSTED and
//! "received message larger than max".

use http::{HeaderMap, HeaderValue};
use pontoon_proto::message;
use tonic::{Code, Status};

use super::optional_header;

const OUT_OF_RANGE: &str = "11";
const RESOURCE_EXHAUSTED: HeaderValue = HeaderValue::from_static("8");

/// Rewrites the status in response headers, if it is tonic's size error.
pub fn rewrite_limit_error(headers: &mut HeaderMap) {
    if optional_header(headers, &Status::GRPC_STATUS).is_none_or(|status| status != OUT_OF_RANGE) {
        return;
    }
    let message = headers
        .get("grpc-message")
        .and_then(|message| message.to_str().ok())
        .unwrap_or_default();
    let Some((size, limit)) = sizes(message) else {
        return;
    };
    let text = message::message_too_large(size, limit)
        .message()
        .replace(' ', "%20");
    if let Ok(text) = HeaderValue::from_str(&text) {
        headers.insert(Status::GRPC_STATUS, RESOURCE_EXHAUSTED);
        headers.insert("grpc-message", text);
    }
}

/// Rewrites a status if it is tonic's size error. Used for request streams, which yield the error as a value.
pub fn rewrite_limit_status(status: Status) -> Status {
    match sizes(status.message()) {
        Some((size, limit)) if status.code() == Code::OutOfRange => message::message_too_large(size, limit),
        _ => status,
    }
}

/// Parses the message size and the limit from the text of tonic's size error. The text may be
/// percent-encoded, as in a header.
fn sizes(message: &str) -> Option<(u64, u64)> {
    let message = message.replace("%20", " ");
    let rest = message.split_once("message length too large: found ")?.1;
    let (size, rest) = rest.split_once(" bytes, the limit is: ")?;
    Some((size.parse().ok()?, rest.split_once(' ')?.0.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(status: &'static str, message: &'static str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert("grpc-status", HeaderValue::from_static(status));
        headers.insert("grpc-message", HeaderValue::from_static(message));
        headers
    }

    #[test]
    fn only_size_errors_are_rewritten() {
        let size_error = "Error,%20decoded%20message%20length%20too%20large:%20found%2020%20bytes,%20the%20limit%20is:%2010%20bytes";
        let mut large = headers("11", size_error);
        rewrite_limit_error(&mut large);
        assert_eq!(large["grpc-status"], "8");
        assert_eq!(
            large["grpc-message"],
            "grpc:%20received%20message%20larger%20than%20max%20(20%20vs.%2010)"
        );
        let mut other = headers("11", "etcdserver: mvcc: required revision has been compacted");
        rewrite_limit_error(&mut other);
        assert_eq!(other["grpc-status"], "11");
    }
}
