//! Converts a JSON request to a gRPC message, one field at a time.
//!
//! A parsed tree of a transaction takes thirty times the memory of its text. So each field is encoded as soon as it
//! is read, and the conversion needs only the buffer for the message.
//!
//! etcd ignores unknown fields, but rejects duplicate fields and unknown enum values. No request has a map field, so
//! those are not supported.

use std::fmt;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{DecodeError, Engine, alphabet};
use bytes::Bytes;
use pontoon_proto::message;
use pontoon_transport::grpc_frame::{PREFIX_LEN, write_length_prefix};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use tonic::Status;

const BASE64_CONFIG: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_allow_trailing_bits(true)
    .with_decode_padding_mode(DecodePaddingMode::Indifferent);
const STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, BASE64_CONFIG);
const URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, BASE64_CONFIG);

/// Converts the first JSON value in `text` to a message with its length prefix. An empty text is the empty message.
pub fn from_json(of: &MessageDescriptor, text: &[u8]) -> Result<Bytes, Status> {
    let text = text.trim_ascii();
    let mut out = Vec::with_capacity(PREFIX_LEN + text.len());
    out.resize(PREFIX_LEN, 0);
    if !text.is_empty() && !text.starts_with(b"null") {
        // Text after the first value is ignored, as in etcd.
        let mut reader = serde_json::Deserializer::from_slice(text);
        let mut track = serde_path_to_error::Track::new();
        let tracked = serde_path_to_error::Deserializer::new(&mut reader, &mut track);
        let converted = tracked.deserialize_map(Object { of, out: &mut out });
        converted.map_err(|error| {
            let path = track.path();
            Status::invalid_argument(if error.is_data() && path.iter().next().is_some() {
                format!("{path}: {error}")
            } else {
                error.to_string()
            })
        })?;
    }
    write_length_prefix(&mut out)?;
    Ok(out.into())
}

/// Encodes the fields of a message.
struct Object<'a> {
    of: &'a MessageDescriptor,
    out: &'a mut Vec<u8>,
}

impl<'de> Visitor<'de> for Object<'_> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} as JSON", self.of.full_name())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        let mut numbers = Vec::new();
        let mut oneofs = Vec::new();
        while let Some(name) = object.next_key::<String>()? {
            let field = self.of.get_field_by_json_name(&name);
            let Some(field) = field.or_else(|| self.of.get_field_by_name(&name)) else {
                object.next_value::<IgnoredAny>()?;
                continue;
            };
            // Compare field numbers, as each field name has two spellings.
            if numbers.contains(&field.number()) {
                return Err(Error::custom(message::duplicate_field(&name)));
            }
            numbers.push(field.number());
            let start = self.out.len();
            object.next_value_seed(Field {
                field: &field,
                out: self.out,
            })?;
            if let Some(oneof) = field.containing_oneof().filter(|_| self.out.len() > start) {
                if oneofs.contains(&oneof) {
                    let name = oneof.name();
                    return Err(Error::custom(format!(
                        "multiple fields provided for oneof '{name}'"
                    )));
                }
                oneofs.push(oneof);
            }
        }
        Ok(())
    }
}

/// Encodes a field, which may be null or a list.
struct Field<'a> {
    field: &'a FieldDescriptor,
    out: &'a mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for Field<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        from.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for Field<'_> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a list")
    }

    fn visit_none<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_some<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        if self.field.is_list() {
            from.deserialize_seq(self)
        } else {
            Element(self).deserialize(from)
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let Field { field, out } = self;
        while list.next_element_seed(Element(Field { field, out }))?.is_some() {}
        Ok(())
    }
}

/// Encodes one value of a field.
struct Element<'a>(Field<'a>);

impl<'de> DeserializeSeed<'de> for Element<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        let Field { field, out } = self.0;
        let start = out.len();
        match field.kind() {
            Kind::Message(of) => from.deserialize_map(Object { of: &of, out })?,
            Kind::Bytes => from.deserialize_str(Base64(out))?,
            _ => return encode_scalar(field, from.deserialize_any(Scalar)?, out).map_err(Error::custom),
        }
        // The length precedes the content, but is known only now.
        let mut header = Vec::new();
        encode_key(field.number(), WireType::LengthDelimited, &mut header);
        encode_varint((out.len() - start) as u64, &mut header);
        out.splice(start..start, header);
        Ok(())
    }
}

/// Leaves the spellings of numbers and enum values to the protobuf library.
fn encode_scalar(field: &FieldDescriptor, value: Value, out: &mut Vec<u8>) -> serde_json::Result<()> {
    let value = if field.is_list() {
        vec![value].into()
    } else {
        value
    };
    let object = Map::from_iter([(field.name().to_string(), value)]);
    DynamicMessage::deserialize(field.parent_message().clone(), Value::Object(object))?.encode_raw(out);
    Ok(())
}

/// Reads a value that is neither a list nor an object.
struct Scalar;

macro_rules! pass_through {
    ($($visit:ident: $type:ty),*) => {
        $(fn $visit<E: Error>(self, value: $type) -> Result<Value, E> {
            Ok(Value::from(value))
        })*
    };
}

impl Visitor<'_> for Scalar {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a string, a number or a boolean")
    }

    pass_through!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_f64: f64, visit_str: &str);
}

/// Decodes a string directly into the message, because it may be most of a large request.
struct Base64<'a>(&'a mut Vec<u8>);

impl Visitor<'_> for Base64<'_> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a base64-encoded string")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        let start = self.0.len();
        let mut decoded = STANDARD.decode_vec(text, self.0);
        if decoded.is_err() {
            // `base64` wraps its output, and Go's decoder skips the line breaks.
            let text = text.replace(['\r', '\n'], "");
            let engine = if text.contains(['-', '_']) {
                URL_SAFE
            } else {
                STANDARD
            };
            self.0.truncate(start);
            decoded = engine.decode_vec(text, self.0);
        }
        decoded.map_err(|error: DecodeError| Error::custom(format!("invalid base64: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost_reflect::MethodDescriptor;

    use crate::http::gateway::annotated_methods;

    #[test]
    fn no_request_has_a_map_field() {
        let methods = annotated_methods().unwrap();
        let mut pending = Vec::from_iter(methods.values().map(MethodDescriptor::input));
        let mut seen = BTreeSet::new();
        while let Some(of) = pending.pop() {
            if seen.insert(of.full_name().to_string()) {
                assert!(of.fields().all(|field| !field.is_map()), "{}", of.full_name());
                pending.extend(of.fields().filter_map(|field| field.kind().as_message().cloned()));
            }
        }
    }
}
