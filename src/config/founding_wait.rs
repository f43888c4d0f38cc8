//! The default of `--founding-wait`.
//!
//! A member with an empty data directory may have lost its disk. Even if it is the only initial member,
//! others may have joined since, so it waits for them to contact it before it bootstraps a second cluster.
//!
//! The wait only helps if such members can reach its peer URL. A *standalone* member, as test harnesses start
//! it, has no peer URL that another machine could use, and does not wait.

use std::time::Duration;

use http::Uri;

use super::kind;
use super::sources::Values;

const MIN_WAIT: Duration = Duration::from_secs(2);

impl Values {
    pub(super) fn founding_wait(&self) -> Duration {
        if self.is_given("founding-wait") {
            self.duration("founding-wait")
        } else if self.is_only_member() && self.lacks_peer_address() {
            Duration::ZERO
        } else {
            // Enough for the other members to elect a leader.
            MIN_WAIT.max(2 * self.duration("election-timeout"))
        }
    }

    fn is_only_member(&self) -> bool {
        let finds_others = ["join", "discovery-srv", "statefulset"]
            .iter()
            .any(|name| self.is_given(name));
        !finds_others && kind::items(self.get("initial-cluster")).count() <= 1
    }

    fn lacks_peer_address(&self) -> bool {
        let has_defaults =
            self.is_default("listen-peer-urls") && self.is_default("initial-advertise-peer-urls");
        let has_ephemeral_port = self.every_url("listen-peer-urls", |url| url.port_u16() == Some(0));
        let advertises_wildcard = self.every_url("initial-advertise-peer-urls", |url| {
            matches!(url.host(), Some("0.0.0.0" | "[::]"))
        });
        has_defaults || has_ephemeral_port || advertises_wildcard
    }

    /// Whether the setting has URLs, and all of them are TCP URLs that meet the condition.
    fn every_url(&self, name: &str, condition: impl Fn(&Uri) -> bool) -> bool {
        let urls = self.list(name);
        let qualifies =
            |url: &String| url.starts_with("http") && url.parse::<Uri>().is_ok_and(|url| condition(&url));
        !urls.is_empty() && urls.iter().all(qualifies)
    }
}

#[cfg(test)]
mod tests {
    use crate::config::tests::{gather, words};

    #[test]
    fn only_standalone_members_skip_the_wait() {
        for (flags, seconds) in [
            ("--listen-client-urls=http://0.0.0.0:2379", 0),
            ("--initial-cluster=default=http://localhost:2380", 0),
            ("--listen-peer-urls=http://127.0.0.1:0,http://[::1]:0", 0),
            ("--initial-advertise-peer-urls=http://0.0.0.0:2380", 0),
            ("--initial-advertise-peer-urls=http://[::]:2380", 0),
            ("--initial-advertise-peer-urls=http://node1:2380", 2),
            ("--initial-advertise-peer-urls=http://127.0.0.1:12380", 2),
            // This member advertises its host name.
            ("--listen-peer-urls=http://0.0.0.0:2380", 2),
            ("--listen-peer-urls=http://127.0.0.1:0,http://127.0.0.1:12380", 2),
            ("--listen-peer-urls=unix://peer:0", 2),
            (
                "--initial-cluster=default=http://localhost:2380,b=http://b:2380",
                2,
            ),
            ("--discovery-srv=example.com", 2),
            ("--join=http://b:2380 --election-timeout=3s", 6),
            ("--founding-wait=5s", 5),
        ] {
            let values = gather(&words(flags), &[]).unwrap();
            assert_eq!(values.founding_wait().as_secs(), seconds, "{flags}");
        }
    }
}
