//! The query string of a URL, and percent-decoding.

use http::Request;
use pontoon_proto::message;
use tonic::Status;

/// Parameters that need no value.
const SWITCHES: [&str; 5] = ["history", "prefix", "keys", "serializable", "watch"];

/// The parameters of a query string. A parameter may have no value, as in `?prefix`.
pub(super) struct Query(Vec<(String, String)>);

impl Query {
    pub(super) fn of<B>(request: &Request<B>) -> Query {
        let text = request.uri().query().unwrap_or_default();
        let decode =
            |text: &str| String::from_utf8_lossy(&percent_decode(&text.replace('+', " "))).into_owned();
        let pair = |part: &str| {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            (decode(name), decode(value))
        };
        Query(
            text.split('&')
                .filter(|part| !part.is_empty())
                .map(pair)
                .collect(),
        )
    }

    /// Rejects unknown or contradictory parameters and invalid switch values. Ignoring a misspelled `ttl` would keep a key
    /// forever.
    pub(super) fn check(&self, known: &[&str]) -> Result<(), Status> {
        for (name, value) in &self.0 {
            if !known.contains(&name.as_str()) {
                let known = known.join(", ");
                return Err(message::unknown_parameter(name, known));
            }
            if let Some(first) = self.get(name).filter(|first| first != value) {
                let [one, other] = [first, value].map(|value| format!("{name}={value}"));
                return Err(message::conflicting_parameters(one, other));
            }
            let is_switch = SWITCHES.contains(&name.as_str());
            if is_switch && !matches!(value.as_str(), "" | "true" | "1" | "false" | "0") {
                return Err(message::not_a_boolean(name));
            }
        }
        Ok(())
    }

    /// The value of the first `name`.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        let named = self.0.iter().find(|(own, _)| own == name);
        named.map(|(_, value)| value.as_str())
    }

    /// The values of every `name`.
    pub(super) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let named = self.0.iter().filter(move |(own, _)| own == name);
        named.map(|(_, value)| value.as_str())
    }

    /// Whether `name` is present, without a value or as `true`.
    pub(super) fn is_set(&self, name: &str) -> bool {
        self.get(name)
            .is_some_and(|value| matches!(value, "" | "true" | "1"))
    }
}

/// Decodes the escapes in a path or query: `%41` is A. Invalid escapes are left as they are.
pub(super) fn percent_decode(text: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(text: &str) -> Query {
        let uri = format!("/x?{text}");
        Query::of(&Request::builder().uri(uri).body(()).unwrap())
    }

    #[test]
    fn query_parses_parameters_with_and_without_values() {
        let query = query("prefix&rev=7&a+b=%2Fx%zz&exclude=A&exclude=B&watch=false");
        assert!(query.is_set("prefix") && !query.is_set("watch") && !query.is_set("limit"));
        assert_eq!(query.get("rev"), Some("7"));
        assert_eq!(query.get("a b"), Some("/x%zz"));
        assert_eq!(query.all("exclude").collect::<Vec<_>>(), ["A", "B"]);
    }

    #[test]
    fn unknown_parameter_or_switch_value_is_rejected() {
        let known = ["prefix", "ttl"];
        assert!(query("prefix&ttl=5").check(&known).is_ok() && query("prefix=false").check(&known).is_ok());
        for (text, expected) in [("tll=60", "tll="), ("prefix=yes", "true or false")] {
            let refused = query(text).check(&known).expect_err(text);
            assert!(refused.message().contains(expected), "{refused}");
        }
    }

    #[test]
    fn any_byte_can_be_escaped() {
        assert_eq!(percent_decode("a%00%fF/%"), b"a\0\xff/%");
        assert_eq!(percent_decode("%4"), b"%4");
        assert_eq!(percent_decode("%ä1"), "%ä1".as_bytes());
    }
}
