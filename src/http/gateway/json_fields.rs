//! Parses JSON into a value that contains only the fields of a given message type.
//!
//! etcd ignores unknown fields and rejects duplicate fields. The protobuf library has an option to ignore
//! unknown fields, but it would also ignore unknown enum values, which etcd rejects.

use std::collections::BTreeSet;
use std::fmt;

use pontoon_proto::message;
use prost_reflect::{Kind, MessageDescriptor};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// Deserializes a message of this type, or a list of such messages.
pub struct KnownFields<'a>(pub &'a MessageDescriptor);

impl<'de> DeserializeSeed<'de> for KnownFields<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        from.deserialize_any(self)
    }
}

/// Passes non-message values through to the protobuf library, which reports the type that it expected.
macro_rules! pass_through {
    ($($visit:ident: $type:ty),*) => {
        $(fn $visit<E: Error>(self, value: $type) -> Result<Value, E> {
            Ok(Value::from(value))
        })*
    };
}

impl<'de> Visitor<'de> for KnownFields<'_> {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} as JSON", self.0.full_name())
    }

    pass_through!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_f64: f64, visit_str: &str);

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let mut values = Vec::new();
        while let Some(value) = list.next_element_seed(KnownFields(self.0))? {
            values.push(value);
        }
        Ok(Value::Array(values))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        let mut numbers = BTreeSet::new();
        while let Some(name) = object.next_key::<String>()? {
            let field = self.0.get_field_by_json_name(&name);
            let Some(field) = field.or_else(|| self.0.get_field_by_name(&name)) else {
                object.next_value::<IgnoredAny>()?;
                continue;
            };
            // Compare field numbers, as each field name has two spellings.
            if !numbers.insert(field.number()) {
                return Err(Error::custom(message::duplicate_field(&name)));
            }
            let value = match field.kind() {
                Kind::Message(of) if !field.is_map() => object.next_value_seed(KnownFields(&of))?,
                Kind::Bytes => match object.next_value()? {
                    // `base64` wraps its output, and Go's decoder skips the line breaks.
                    Value::String(text) if text.contains(['\r', '\n']) => {
                        text.replace(['\r', '\n'], "").into()
                    }
                    value => value,
                },
                _ => object.next_value::<Value>()?,
            };
            fields.insert(name, value);
        }
        Ok(Value::Object(fields))
    }
}
