//! The record of an etcd takeover in `member.toml`.

use std::collections::BTreeMap;
use std::fmt;

use pontoon_archive::backup::etcd_members::EtcdMember;
use serde::{Deserialize, Serialize};

/// The etcd member whose data was taken over.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Takeover {
    pub cluster_id: Hex,
    pub member_id: Hex,
    /// The term of the last entry in the WAL.
    pub term: u64,
    /// The index of that entry.
    pub index: u64,
    /// The revision of the database.
    pub revision: i64,
    /// See [`Backup::digest`](pontoon_archive::backup::Backup::digest).
    pub digest: Hex,
    /// `--initial-advertise-peer-urls` at the time of the takeover.
    pub peer_urls_setting: Option<Vec<String>>,
    /// All members, as of the end of the WAL.
    pub members: BTreeMap<Hex, EtcdMember>,
}

/// A number that is written in hexadecimal, as etcdctl prints ids. TOML's integers have only 63 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Hex(pub u64);

impl fmt::Display for Hex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl From<Hex> for String {
    fn from(number: Hex) -> String {
        number.to_string()
    }
}

impl TryFrom<String> for Hex {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Hex, Self::Error> {
        u64::from_str_radix(&text, 16).map(Hex)
    }
}
