//! Reads OpenTelemetry's environment variables, by the rules of the Go SDK that etcd uses.
//!
//! Each is a comma-separated list of `name=value` with percent-encoded values. An invalid entry is skipped,
//! and the warning gives only its position, because any part of it may be a secret. The Rust SDK's own
//! detector is not used, as it does not decode values.

use opentelemetry::KeyValue;
use percent_encoding::percent_decode_str;
use tonic::metadata::{AsciiMetadataValue, BinaryMetadataValue, MetadataKey, MetadataMap};

const RESOURCE_ATTRIBUTES: &str = "OTEL_RESOURCE_ATTRIBUTES";
/// Only the first of these that is set applies.
const HEADERS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_HEADERS", "OTEL_EXPORTER_OTLP_HEADERS"];

/// Additional attributes of this member. A value with an invalid escape is used as it is.
pub fn resource_attributes() -> Vec<KeyValue> {
    let mut attributes = Vec::new();
    for_each_entry(RESOURCE_ATTRIBUTES, |name, value| {
        let value = decode(value).unwrap_or_else(|| value.into());
        attributes.push(KeyValue::new(
            name.to_string(),
            String::from_utf8_lossy(&value).into_owned(),
        ));
        Some(())
    });
    attributes
}

/// The headers for the collector. They are marked as sensitive, which hides them from debug output.
pub fn headers() -> MetadataMap {
    let mut headers = MetadataMap::new();
    if let Some(variable) = HEADERS.into_iter().find(|variable| !read(variable).is_empty()) {
        for_each_entry(variable, |name, value| {
            insert(&mut headers, name, decode(value)?.trim_ascii())
        });
    }
    headers
}

/// None if gRPC does not allow the name or the value.
fn insert(headers: &mut MetadataMap, name: &str, value: &[u8]) -> Option<()> {
    // Only a name that ends in `-bin` is valid for binary values.
    if let Ok(name) = MetadataKey::from_bytes(name.as_bytes()) {
        let mut value = BinaryMetadataValue::from_bytes(value);
        value.set_sensitive(true);
        headers.insert_bin(name, value);
    } else {
        let mut value = AsciiMetadataValue::try_from(value)
            .ok()
            .filter(|_| value.is_ascii())?;
        value.set_sensitive(true);
        headers.insert(MetadataKey::from_bytes(name.as_bytes()).ok()?, value);
    }
    Some(())
}

/// Calls `accept` with the name and the encoded value of each entry. It returns `None` for an invalid entry.
fn for_each_entry(variable: &str, mut accept: impl FnMut(&str, &str) -> Option<()>) {
    for (position, entry) in (1_u64..).zip(read(variable).split(',').map(str::trim)) {
        let pair = entry.split_once('=').filter(|(name, _)| !name.is_empty());
        let accepted = pair.and_then(|(name, value)| accept(name.trim(), value.trim()));
        if accepted.is_none() && !entry.is_empty() {
            tracing::warn!(
                variable,
                position,
                "ignored an entry that is not a valid name=value pair"
            );
        }
    }
}

/// The value of a variable, which is empty if it is not set.
fn read(variable: &str) -> String {
    std::env::var_os(variable)
        .unwrap_or_default()
        .to_string_lossy()
        .trim()
        .to_string()
}

/// None unless two hexadecimal digits follow each `%`.
fn decode(value: &str) -> Option<Vec<u8>> {
    let is_escape = |after: &str| after.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    value
        .split('%')
        .skip(1)
        .all(is_escape)
        .then(|| percent_decode_str(value).collect())
}
