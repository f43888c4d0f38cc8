//! Decodes the entries of etcd's WAL that add, change or remove a member.

use std::io;

use bytes::Bytes;
use prost::Message;
use serde::Deserialize;

/// A log entry that affects a member.
#[derive(Debug, Clone)]
pub(super) struct Change {
    pub id: u64,
    pub action: Action,
}

#[derive(Debug, Clone)]
pub(super) enum Action {
    Add {
        peer_urls: Vec<String>,
        is_learner: bool,
    },
    Promote,
    Update(Vec<String>),
    Remove,
    /// A member publishes its name each time it starts.
    Publish(String),
}

/// The JSON representation of a member, or of some of its attributes.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct MemberJson {
    pub id: u64,
    pub name: String,
    pub is_learner: bool,
    #[serde(rename = "peerURLs")]
    pub peer_urls: Option<Vec<String>>,
    pub is_promote: bool,
}

/// `raftpb.ConfChange`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ConfChange {
    #[prost(int32, tag = "2")]
    pub kind: i32,
    #[prost(uint64, tag = "3")]
    pub id: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub context: Bytes,
}

/// The two forms of a publish request: a v2 `PUT` up to etcd 3.5, and a v3 request in later versions.
#[derive(Clone, PartialEq, Message)]
struct Request {
    #[prost(bytes = "bytes", tag = "2")]
    v2_method: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    v2_path: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    v2_value: Bytes,
    #[prost(message, optional, tag = "1301")]
    set_attributes: Option<SetAttributes>,
}

#[derive(Clone, PartialEq, Message)]
struct SetAttributes {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(message, optional, tag = "2")]
    attributes: Option<Attributes>,
}

#[derive(Clone, PartialEq, Message)]
struct Attributes {
    #[prost(string, tag = "1")]
    name: String,
}

impl Change {
    pub(super) fn from_conf_change(data: Bytes) -> io::Result<Change> {
        const REMOVE: i32 = 1;
        const UPDATE: i32 = 2;
        const ADD_LEARNER: i32 = 3;
        let ConfChange { kind, id, context } = ConfChange::decode(data)?;
        if kind == REMOVE {
            let action = Action::Remove;
            return Ok(Change { id, action });
        }
        let member: MemberJson = serde_json::from_slice(&context)?;
        let peer_urls = member.peer_urls.unwrap_or_default();
        let action = match kind {
            UPDATE => Action::Update(peer_urls),
            _ if member.is_promote => Action::Promote,
            _ => Action::Add {
                peer_urls,
                is_learner: kind == ADD_LEARNER,
            },
        };
        Ok(Change { id, action })
    }

    /// Parses a request that publishes a member's name. Returns `None` for any other request.
    pub(super) fn from_request(data: Bytes) -> Option<Change> {
        let request = Request::decode(data).ok()?;
        let (id, name) = match request.set_attributes {
            Some(set) => (set.id, set.attributes?.name),
            None if request.v2_method == "PUT" => {
                let path = std::str::from_utf8(&request.v2_path).ok()?;
                let id = path.strip_prefix("/0/members/")?.strip_suffix("/attributes")?;
                let member: MemberJson = serde_json::from_slice(&request.v2_value).ok()?;
                (u64::from_str_radix(id, 16).ok()?, member.name)
            }
            None => return None,
        };
        let action = Action::Publish(name);
        Some(Change { id, action })
    }
}
