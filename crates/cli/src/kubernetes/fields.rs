//! Finds fields by their path, in protobuf or in JSON.

use serde_json::Value;

/// A field's number in protobuf, and its name in JSON.
pub type Field = (u64, &'static str);

#[derive(Clone, Copy)]
pub enum Node<'a> {
    /// A protobuf message or string.
    Bytes(&'a [u8]),
    Varint(u64),
    Json(&'a Value),
}

impl<'a> Node<'a> {
    /// All values at a path, which may pass through repeated fields. A malformed message has no fields.
    pub fn all(self, path: &[Field]) -> Vec<Node<'a>> {
        let Some((&(number, name), rest)) = path.split_first() else {
            return vec![self];
        };
        let children = match self {
            Node::Bytes(message) => {
                let fields = decode(message).unwrap_or_default().into_iter();
                Vec::from_iter(fields.filter_map(|(own, node)| (own == number).then_some(node)))
            }
            Node::Varint(_) => Vec::new(),
            Node::Json(json) => match &json[name] {
                Value::Null => Vec::new(),
                Value::Array(items) => items.iter().map(Node::Json).collect(),
                value => vec![Node::Json(value)],
            },
        };
        children.into_iter().flat_map(|child| child.all(rest)).collect()
    }

    pub fn first(self, path: &[Field]) -> Option<Node<'a>> {
        self.all(path).first().copied()
    }

    /// The string at a path, unless it is empty.
    pub fn text(self, path: &[Field]) -> Option<String> {
        let text = match self.first(path)? {
            Node::Bytes(bytes) => std::str::from_utf8(bytes).ok(),
            Node::Varint(_) => None,
            Node::Json(json) => json.as_str(),
        };
        text.filter(|text| !text.is_empty()).map(str::to_string)
    }

    pub fn number(self) -> Option<i64> {
        match self {
            Node::Bytes(_) => None,
            Node::Varint(number) => number.try_into().ok(),
            Node::Json(json) => json.as_i64(),
        }
    }

    pub fn is_message(self) -> bool {
        match self {
            Node::Bytes(message) => decode(message).is_some(),
            Node::Varint(_) => false,
            Node::Json(json) => json.is_object(),
        }
    }
}

/// Splits a protobuf message into its numbered fields. Returns `None` if it is malformed.
fn decode(mut message: &[u8]) -> Option<Vec<(u64, Node<'_>)>> {
    let varint = |bytes: &mut &[u8]| prost::encoding::decode_varint(bytes).ok();
    let mut fields = Vec::new();
    while !message.is_empty() {
        let tag = varint(&mut message)?;
        let (number, wire_type) = (tag >> 3, tag & 7);
        let length = match wire_type {
            0 => {
                fields.push((number, Node::Varint(varint(&mut message)?)));
                continue;
            }
            1 => 8,
            2 => varint(&mut message)?.try_into().ok()?,
            5 => 4,
            _ => return None,
        };
        fields.push((number, Node::Bytes(message.split_off(..length)?)));
    }
    Some(fields)
}
