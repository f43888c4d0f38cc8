//! Remembers members for a while after they have left the member list.
//!
//! A page outlives the member that served it, by switching to the others. If that member is then replaced or
//! removed, the list no longer has the page's origin, just when an operator is watching.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use pontoon_proto::pb::pontoon::command::MemberRecord;

/// The address of a removed member may be reassigned, so it is not trusted forever.
const RETENTION: Duration = Duration::from_mins(15);
/// Beyond this number, only the current members are kept.
const MAX_MEMBERS: usize = 256;

/// When each member was last listed, by its client and peer URLs.
#[derive(Default)]
pub(in crate::http) struct RecentMembers(Mutex<BTreeMap<Vec<String>, (Instant, MemberRecord)>>);

impl RecentMembers {
    /// Returns the current members, and those of recent calls.
    pub fn update(&self, current: Vec<MemberRecord>, now: Instant) -> Vec<MemberRecord> {
        let mut members = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        members.retain(|_, (listed_at, _)| now.duration_since(*listed_at) < RETENTION);
        if members.len() > MAX_MEMBERS {
            members.clear();
        }
        for member in current {
            let urls = [&member.client_urls[..], &member.peer_urls[..]].concat();
            members.insert(urls, (now, member));
        }
        members.values().map(|(_, member)| member.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn former_member_is_kept_for_a_limited_time() {
        let [stays, leaves] = ["http://a:1", "http://b:1"].map(|url| MemberRecord {
            client_urls: vec![url.to_string()],
            ..MemberRecord::default()
        });
        let both = vec![stays.clone(), leaves];
        let rest = vec![stays];
        let recent = RecentMembers::default();
        let start = Instant::now();
        assert_eq!(recent.update(both.clone(), start), both);
        assert_eq!(recent.update(rest.clone(), start + RETENTION / 2), both);
        assert_eq!(recent.update(rest.clone(), start + RETENTION), rest);
    }
}
