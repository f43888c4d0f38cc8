//! Parses a request to `/kv/…` and builds the corresponding gRPC messages.

use bytes::Bytes;
use http::header::{self, HeaderName};
use http::request::Parts;
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_proto::pb::etcdserverpb::{Compare, RangeRequest};
use pontoon_proto::prefix_end;
use tonic::Status;

use crate::http::gateway::grpc_request;
use crate::http::query::Query;

/// Pairs of parameters that contradict each other.
const CONFLICTS: [(&str, &str); 11] = [
    ("renew", "ttl"),
    ("renew", "lease"),
    ("after", "watch"),
    ("after", "history"),
    ("ttl", "lease"),
    ("limit", "watch"),
    ("history", "watch"),
    ("history", "at"),
    ("history", "serializable"),
    ("at", "watch"),
    ("at", "rev"),
];

/// Headers that restrict a write in a way that is not supported. Ignoring one would write more than was meant.
const UNSUPPORTED_IN_WRITES: [HeaderName; 2] = [header::IF_UNMODIFIED_SINCE, header::CONTENT_RANGE];

/// The value of `If-Match`.
#[derive(Clone, Copy)]
pub(super) enum Expected {
    /// The key must exist.
    Any,
    Revision(i64),
}

/// The key, parameters and headers of one request.
pub(super) struct KvRequest {
    pub(super) key: Bytes,
    pub(super) query: Query,
    pub(super) head: Parts,
}

impl KvRequest {
    /// Rejects combinations of parameters and headers in which one would have to be ignored.
    pub(super) fn check_combination(&self) -> Result<(), Status> {
        let has = |name: &str| match name {
            "at" | "rev" | "before" | "after" | "limit" | "ttl" | "lease" | "renew" => {
                self.query.get(name).is_some()
            }
            switch => self.query.is_set(switch),
        };
        if let Some((one, other)) = CONFLICTS.into_iter().find(|&(one, other)| has(one) && has(other)) {
            return Err(message::conflicting_parameters(one, other));
        }
        if has("before") && !has("history") {
            return Err(message::before_without_history());
        }
        let many = ["prefix", "watch", "history"].into_iter().find(|name| has(name));
        if many.is_none()
            && let Some(name) = ["keys", "limit", "after"].into_iter().find(|name| has(name))
        {
            return Err(Status::invalid_argument(format!(
                "{name} does not apply to a single key; remove it, or add the parameter prefix"
            )));
        }
        let mut preconditions = [header::IF_MATCH, header::IF_NONE_MATCH].into_iter();
        match (
            many.or(has("renew").then_some("renew")),
            preconditions.find(|name| self.head.headers.contains_key(name)),
        ) {
            (Some("prefix"), Some(_)) => return Err(message::precondition_on_prefix()),
            (Some(parameter), Some(name)) => return Err(message::conflicting_parameters(parameter, name)),
            _ => {}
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

    /// The value of a precondition, which must be text and must not be repeated.
    pub(super) fn header(&self, name: HeaderName) -> Result<Option<&str>, Status> {
        let mut values = self.head.headers.get_all(&name).into_iter();
        match (values.next().map(|value| value.to_str()), values.next()) {
            (None, _) => Ok(None),
            (Some(Ok(text)), None) => Ok(Some(text)),
            _ => Err(Status::invalid_argument(format!(
                "the header {name} must be given once, with * or one ETag, such as \"7\""
            ))),
        }
    }

    /// A negative number, or a TTL of zero, would silently get another meaning.
    pub(super) fn number(&self, name: &str) -> Result<Option<i64>, Status> {
        let number = self.query.get(name).map(str::parse).transpose();
        let least = i64::from(name == "ttl");
        match number.map_err(|_| message::not_a_number(name))? {
            Some(number) if number < least => Err(Status::invalid_argument(format!(
                "{name}= must be a number of at least {least}"
            ))),
            number => Ok(number),
        }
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

    /// The mod revisions that `If-Match` accepts, or `None` without that header.
    pub(super) fn if_match(&self) -> Result<Option<Expected>, Status> {
        let parse = |tag: &str| match tag {
            "*" => Ok(Expected::Any),
            tag => {
                let revision = tag.trim().trim_matches('"').parse();
                revision
                    .map(Expected::Revision)
                    .map_err(|_| message::bad_if_match())
            }
        };
        self.header(header::IF_MATCH)?.map(parse).transpose()
    }

    /// The precondition of a write, from `If-Match` or `If-None-Match`.
    pub(super) fn condition(&self) -> Result<Option<Compare>, Status> {
        let mut unsupported = UNSUPPORTED_IN_WRITES.into_iter();
        if let Some(name) = unsupported.find(|name| self.head.headers.contains_key(name)) {
            return Err(Status::invalid_argument(format!(
                "the header {name} is not supported; write the whole value, and use If-Match for a precondition"
            )));
        }
        match (self.if_match()?, self.header(header::IF_NONE_MATCH)?) {
            (None, None) => Ok(None),
            (Some(Expected::Any), None) => Ok(Some(self.compare(CompareResult::Greater, 0))),
            (Some(Expected::Revision(revision)), None) => {
                Ok(Some(self.compare(CompareResult::Equal, revision)))
            }
            (None, Some("*")) => Ok(Some(self.compare(CompareResult::Equal, 0))),
            (None, Some(_)) => Err(message::bad_if_none_match()),
            (Some(_), Some(_)) => Err(message::conflicting_parameters("If-Match", "If-None-Match")),
        }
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

    fn request(query: &str, headers: &[(HeaderName, &'static str)]) -> KvRequest {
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
