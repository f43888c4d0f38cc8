//! The wire encoding of a forwarded command's outcome, which the leader sends to the forwarding member.
//!
//! There are three outcomes: the *reply* from apply (an etcd error is sent as its text); *not proposed*,
//! which may be retried; and *unknown*, which must not be. A message that can't be decoded counts as unknown,
//! since the command may have been applied.
//!
//! The forwarding member computes the reply itself when it applies the entry, and needs the leader's only if
//! a snapshot replaces that entry ([`super::forwarded`]). Outcomes are encoded on the leader's consensus
//! thread, so a reply that is large, or that lacks deferred pairs, is not sent: it is encoded as *unknown*,
//! which leaves the command pending.

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_proto::pb::pontoon::command::{self, reply};
use pontoon_proto::pb::pontoon::peer;
use pontoon_store::state::has_deferred_prev_kvs;
use prost::Message;

use crate::raft::{CommandResult, ProposeError};

/// The largest reply that is sent. A full batch of them is encoded within milliseconds, and fits into one
/// message.
const MAX_REPLY_BYTES: usize = 16 << 10;

/// The outcome of a command that another member forwarded.
pub(crate) struct ForwardResult(pub Result<CommandResult, ProposeError>);

impl ForwardResult {
    /// Encodes the outcome on the leader.
    pub fn into_wire(self) -> peer::Forwarded {
        use peer::forwarded::Result as Wire;
        let result = match self.0 {
            Ok(CommandResult {
                response: Ok(response),
                ..
            }) if response.encoded_len() > MAX_REPLY_BYTES || has_deferred_prev_kvs(&response) => {
                Wire::Unknown("the command was applied, but its reply is too large to forward".to_string())
            }
            Ok(reply) => Wire::Reply(reply_to_wire(reply)),
            Err(ProposeError::NotProposed(why)) => Wire::NotProposed(why),
            Err(ProposeError::NoSpace(shortage)) => Wire::NoSpace(shortage.into()),
            Err(ProposeError::Unknown(why)) => Wire::Unknown(why),
        };
        peer::Forwarded { result: Some(result) }
    }

    /// Decodes the outcome on the forwarding member.
    pub fn from_wire(wire: peer::Forwarded) -> Result<CommandResult, ProposeError> {
        use peer::forwarded::Result as Wire;
        match wire.result {
            Some(Wire::Reply(bytes)) => reply_from_wire(bytes),
            Some(Wire::NotProposed(why)) => Err(ProposeError::NotProposed(why)),
            Some(Wire::NoSpace(shortage)) => {
                Err(ProposeError::NoSpace(shortage.try_into().unwrap_or_default()))
            }
            Some(Wire::Unknown(why)) => Err(ProposeError::Unknown(why)),
            None => Err(ProposeError::Unknown("the leader's reply is empty".to_string())),
        }
    }
}

fn reply_to_wire(reply: CommandResult) -> Bytes {
    let response = match reply.response {
        Ok(response) => response,
        Err(error) => reply::Response::Error(error.to_string()),
    };
    command::Reply {
        response: Some(response),
    }
    .encode_to_vec()
    .into()
}

fn reply_from_wire(bytes: Bytes) -> Result<CommandResult, ProposeError> {
    let unreadable = |why: String| ProposeError::Unknown(format!("cannot decode the leader's reply: {why}"));
    let reply = command::Reply::decode(bytes).map_err(|error| unreadable(error.to_string()))?;
    match reply.response {
        Some(reply::Response::Error(text)) => Error::parse(&text)
            .map(|error| remote(Err(error)))
            .ok_or(unreadable(text)),
        Some(response) => Ok(remote(Ok(response))),
        None => Err(unreadable("it is empty".to_string())),
    }
}

fn remote(response: Result<reply::Response, Error>) -> CommandResult {
    CommandResult {
        response,
        committed_at: None,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use pontoon_proto::pb::etcdserverpb::DeleteRangeResponse;
    use pontoon_proto::pb::mvccpb::KeyValue;

    use super::*;

    fn round_trip(key: &'static str, value_len: usize) -> Result<CommandResult, ProposeError> {
        let pair = KeyValue {
            key: key.into(),
            value: vec![0; value_len].into(),
            ..KeyValue::default()
        };
        let response = reply::Response::DeleteRange(DeleteRangeResponse {
            header: None,
            deleted: 1,
            prev_kvs: vec![pair],
        });
        ForwardResult::from_wire(ForwardResult(Ok(remote(Ok(response)))).into_wire())
    }

    #[test]
    fn large_or_incomplete_replies_are_encoded_as_unknown() {
        assert_matches!(round_trip("key", 1000), Ok(CommandResult { response: Ok(_), .. }));
        assert_matches!(round_trip("key", 1 << 20), Err(ProposeError::Unknown(_)));
        assert_matches!(round_trip("", 0), Err(ProposeError::Unknown(_)));
    }
}
