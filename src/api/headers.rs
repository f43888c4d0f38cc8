//! Looks up the headers that most calls do not have.

use http::{HeaderMap, HeaderName, HeaderValue};

/// Like [`HeaderMap::get`]. A call has few headers, so comparing all of their names is cheaper than hashing one.
#[inline]
pub fn optional_header<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a HeaderValue> {
    headers.get(headers.keys().find(|present| *present == name)?)
}
