//! Redirects paths such as `//health` to their canonical form, as Go's HTTP server does for etcd.
//!
//! Scripts produce them by appending a path to an endpoint that ends in a slash. Only etcd's own paths are
//! targets. In `/kv/`, slashes and dots belong to the key, and an arbitrary target such as `/\host` could
//! lead a browser to another site.

use http::{HeaderValue, Response, StatusCode, Uri, header};
use tonic::body::Body;

use super::response::text_response;
use super::routes::Endpoint;

/// The response for a path of etcd that is not in its canonical form.
pub(super) fn response(uri: &Uri) -> Option<Response<Body>> {
    let mut location = target(uri.path())?;
    if let Some(query) = uri.query() {
        location = format!("{location}?{query}");
    }
    // The query may contain UTF-8, which the conversion from a string rejects.
    let value = HeaderValue::from_bytes(location.as_bytes()).ok()?;
    let mut response = text_response(StatusCode::MOVED_PERMANENTLY, format!("Moved to {location}\n"));
    response.headers_mut().insert(header::LOCATION, value);
    Some(response)
}

/// The path without empty, `.` and `..` segments, if it has any and the result is a path of etcd.
pub(super) fn target(path: &str) -> Option<String> {
    if path.starts_with("/kv/") || !(path.contains("//") || path.contains("/.")) {
        return None;
    }
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            name => segments.push(name),
        }
    }
    let end = if path.ends_with('/') { "/" } else { "" };
    let clean = format!("/{}{end}", segments.join("/"));
    let (endpoint, _) = Endpoint::of(&clean)?;
    (clean != path && (endpoint.is_for_monitoring() || endpoint == Endpoint::Gateway)).then_some(clean)
}
