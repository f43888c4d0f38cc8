//! The keys that roles grant access to.
//!
//! Each role has one merged set of keys, which all its users share. A check combines the sets of the user's roles
//! without copying them, so a range may span several roles:
//!
//! ```text
//! role a   [a, c)          [f, h)
//! role b          [c, e)                 [b, d) is allowed, and [d, g) is not
//! ```
//!
//! Nothing is stored for a user or for a combination of roles. If each user had a role of their own alongside a
//! shared one, that would copy the shared role for each of them. The cost is one lookup for each role in a check.

use bytes::Bytes;
use pontoon_proto::pb::authpb::Role;
use pontoon_proto::pb::authpb::permission::Type;

use super::Access;
use crate::state::intervals::{Interval, Intervals, interval};

/// A role, and its merged permissions.
#[derive(Debug)]
pub(super) struct MergedRole {
    pub record: Role,
    read: Intervals,
    write: Intervals,
}

impl MergedRole {
    pub fn new(record: Role) -> MergedRole {
        let merge = |access: Type| {
            let kinds = [access as i32, Type::Readwrite as i32];
            let permissions = record.key_permission.iter();
            permissions
                .filter(|permission| kinds.contains(&permission.perm_type))
                .map(|permission| interval(&permission.key, &permission.range_end))
                .collect()
        };
        MergedRole {
            read: merge(Type::Read),
            write: merge(Type::Write),
            record,
        }
    }

    pub fn keys(&self, access: Access) -> &Intervals {
        match access {
            Access::Read => &self.read,
            Access::Write => &self.write,
        }
    }
}

/// The union of the key sets of several roles.
pub(super) struct Grants<I>(pub I);

impl<'a, I: Iterator<Item = &'a Intervals> + Clone> Grants<I> {
    /// The end of a granted interval that contains `key`, if any does. Another role may continue from there.
    pub fn end_of_interval_with(&self, key: &Bytes) -> Option<&'a Option<Bytes>> {
        self.0.clone().find_map(|keys| keys.end_of_interval_with(key))
    }

    pub fn covers(&self, (start, end): &Interval) -> bool {
        let mut from = start;
        loop {
            match self.end_of_interval_with(from) {
                None => return false,
                Some(Some(until)) if end.as_ref().is_none_or(|end| until < end) => from = until,
                Some(_) => return true,
            }
        }
    }

    /// The granted parts of an interval, merged and in order.
    pub fn within(&self, wanted: &Interval) -> Vec<Interval> {
        let parts = self.0.clone().flat_map(|keys| keys.within(wanted));
        parts.collect::<Intervals>().within(wanted)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Releases up to 0.6.0 merge all roles of a user, and every member must permit the same commands.
    #[test]
    fn separate_roles_grant_the_same_keys_as_their_merged_set() {
        let bounds: [&[u8]; 9] = [b"", b"\0", b"a", b"a\0", b"b", b"b\0", b"c", b"d", b"e"];
        let bounds = bounds.map(Bytes::from_static);
        let all = Vec::from_iter(
            bounds
                .iter()
                .flat_map(|key| bounds.iter().map(move |end| interval(key, end))),
        );
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..500 {
            let mut roles = vec![Intervals::default(); 3];
            let mut merged = Intervals::default();
            for _ in 0..random.random_range(0..7) {
                let granted = &all[random.random_range(0..all.len())];
                roles[random.random_range(0..3)].insert(granted.clone());
                merged.insert(granted.clone());
            }
            let grants = Grants(roles.iter());
            for wanted in &all {
                let parts = merged.within(wanted);
                assert_eq!(
                    grants.covers(wanted),
                    parts == std::slice::from_ref(wanted),
                    "{wanted:?} in {roles:?}"
                );
                assert_eq!(grants.within(wanted), parts, "{wanted:?} in {roles:?}");
            }
        }
    }
}
