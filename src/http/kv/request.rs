//! Parses a request to `/kv/…` and builds the corresponding gRPC messages.

use bytes::Bytes;
use http::header;
use http::request::Parts;
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_proto::pb::etcdserverpb::{Compare, RangeRequest};
use pontoon_proto::prefix_end;
use tonic::Status;

use crate::http::gateway::grpc_request;
use crate::http::query::Query;

/// Pairs of parameters that contradict each other.
const CONFLICTS: [(&str, &str); 5] = [
    ("history", "watch"),
    ("history", "at"),
    ("history", "serializable"),
    ("at", "watch"),
    ("at", "rev"),
];

/// The key, parameters and headers of one request.
pub(super) struct KvRequest {
    pub(super) key: Bytes,
    pub(super) query: Query,
    pub(super) head: Parts,
}

impl KvRequest {
    /// Rejects combinations of parameters in which one would have to be ignored.
    pub(super) fn check_combination(&self) -> Result<(), Status> {
        let has = |name: &str| match name {
            "at" | "rev" | "before" => self.query.get(name).is_some(),
            switch => self.query.is_set(switch),
        };
        if let Some((one, other)) = CONFLICTS.into_iter().find(|&(one, other)| has(one) && has(other)) {
            return Err(message::conflicting_parameters(one, other));
        }
        if has("before") && !has("history") {
            return Err(message::before_without_history());
        }
        Ok(())
    }

    /// Key and range end: a single key, or with `?prefix` all keys with that prefix.
    pub(super) fn keys(&self) -> (Bytes, Bytes) {
        if !self.query.is_set("prefix") {
            (self.key.clone(), Bytes::new())
        } else if self.key.is_empty() {
            // An empty prefix starts at the zero byte.
            (Bytes::from_static(b"\0"), prefix_end(&self.key))
        } else {
            (self.key.clone(), prefix_end(&self.key))
        }
    }

    /// A gRPC request with the caller's token.
    pub(super) fn message<T>(&self, message: T) -> tonic::Request<T> {
        grpc_request(&self.head, message)
    }

    pub(super) fn header(&self, name: http::HeaderName) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    pub(super) fn number(&self, name: &str) -> Result<Option<i64>, Status> {
        let number = self.query.get(name).map(str::parse).transpose();
        number.map_err(|_| message::not_a_number(name))
    }

    /// The range request for the key at a revision, with the parameters of the query.
    pub(super) fn range(&self, revision: i64) -> Result<RangeRequest, Status> {
        Ok(RangeRequest {
            key: self.key.clone(),
            limit: self.number("limit")?.unwrap_or(0),
            revision,
            serializable: self.query.is_set("serializable"),
            ..RangeRequest::default()
        })
    }

    /// The precondition of a write, from `If-Match` and `If-None-Match`.
    pub(super) fn condition(&self) -> Result<Option<Compare>, Status> {
        let is_new = match self.header(header::IF_NONE_MATCH) {
            Some("*") => Some(0),
            Some(_) => return Err(message::bad_if_none_match()),
            None => None,
        };
        let is_at = match self.header(header::IF_MATCH) {
            None => None,
            // Any revision: the key must exist.
            Some("*") => return Ok(Some(self.compare(CompareResult::Greater, 0))),
            Some(tag) => {
                let revision = tag.trim().trim_matches('"').parse::<i64>();
                Some(revision.map_err(|_| message::bad_if_match())?)
            }
        };
        let revision = is_new.or(is_at);
        Ok(revision.map(|revision| self.compare(CompareResult::Equal, revision)))
    }

    fn compare(&self, result: CompareResult, mod_revision: i64) -> Compare {
        Compare {
            key: self.key.clone(),
            result: result.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(mod_revision)),
            ..Compare::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderValue, Request};
    use tonic::Code;

    use super::*;

    fn request(query: &str, headers: &[(http::HeaderName, &'static str)]) -> KvRequest {
        let http_request = Request::builder().uri(format!("/kv/k?{query}")).body(()).unwrap();
        let headers = headers
            .iter()
            .map(|(name, value)| (name.clone(), HeaderValue::from_static(value)));
        let query = Query::of(&http_request);
        let (mut head, ()) = http_request.into_parts();
        head.headers = headers.collect();
        KvRequest {
            key: Bytes::from_static(b"k"),
            query,
            head,
        }
    }

    #[test]
    fn etags_become_comparisons() {
        let condition = |headers: &[_]| request("", headers).condition();
        let target = |headers: &[_]| {
            let compare = condition(headers).unwrap().unwrap();
            (compare.result(), compare.target_union)
        };
        assert_eq!(condition(&[]).unwrap(), None);
        let seven = (CompareResult::Equal, Some(TargetUnion::ModRevision(7)));
        assert_eq!(target(&[(header::IF_MATCH, "\"7\"")]), seven);
        let new = (CompareResult::Equal, Some(TargetUnion::ModRevision(0)));
        assert_eq!(target(&[(header::IF_NONE_MATCH, "*")]), new);
        let any = (CompareResult::Greater, Some(TargetUnion::ModRevision(0)));
        assert_eq!(target(&[(header::IF_MATCH, "*")]), any);
        for bad in [(header::IF_MATCH, "x"), (header::IF_NONE_MATCH, "\"7\"")] {
            assert_eq!(condition(&[bad]).unwrap_err().code(), Code::InvalidArgument);
        }
    }
}
