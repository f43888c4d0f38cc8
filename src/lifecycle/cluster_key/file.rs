//! `cluster-keys`: a CRC-32C, little-endian, and then `pontoon.peer.StoredKeys`. Only its owner may read it.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use pontoon_proto::pb::pontoon::peer::StoredKeys;
use pontoon_transport::tls::ClusterKey;
use pontoon_transport::tls::keyring::Trust;
use prost::Message;

use crate::raft::network::cluster_keys::SaveKeys;

const FILE: &str = "cluster-keys";

/// Reads the keys of `cluster_id` from the member's directory. A recovered member therefore has none, but stays
/// closed. So does a member whose file is damaged, until it has fetched the key again.
pub fn load(dir: &Path, cluster_id: u64) -> Trust {
    if cluster_id == 0 {
        // The file is from an interrupted attempt to join, and must not apply to a later cluster.
        let _ = std::fs::remove_file(dir.join(FILE));
        return Trust::default();
    }
    match std::fs::read(dir.join(FILE)).and_then(|bytes| decode(&bytes)) {
        Ok(mut trust) => {
            trust.keys.retain(|key| key.record().cluster_id == cluster_id);
            trust
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Trust::default(),
        Err(error) => {
            tracing::warn!(%error, "ignored the file {FILE}; requesting the key from the other members");
            Trust {
                keys: Vec::new(),
                is_closed: true,
            }
        }
    }
}

/// Returns the function that replaces the file atomically and durably.
pub fn saver(dir: PathBuf) -> SaveKeys {
    // A save continues if its caller is cancelled, so two may overlap.
    let dir = Mutex::new(dir);
    Arc::new(move |trust| {
        let dir = dir.lock();
        let temporary = dir.join(FILE).with_extension("new");
        let mut options = OpenOptions::new();
        let mut file = options
            .create(true)
            .write(true)
            .truncate(true)
            .mode(0o600)
            .open(&temporary)?;
        file.write_all(&encode(trust))?;
        // Without these syncs, a power loss could reopen the port, or bring back a removed member's key.
        file.sync_all()?;
        std::fs::rename(temporary, dir.join(FILE))?;
        File::open(&*dir)?.sync_all()
    })
}

fn encode(trust: &Trust) -> Vec<u8> {
    let stored = StoredKeys {
        keys: trust.keys.iter().map(|key| key.record().clone()).collect(),
        is_closed: trust.is_closed,
    };
    let body = stored.encode_to_vec();
    [&crc32c::crc32c(&body).to_le_bytes()[..], &body].concat()
}

fn decode(bytes: &[u8]) -> io::Result<Trust> {
    let body = match bytes.split_first_chunk() {
        Some((checksum, body)) if u32::from_le_bytes(*checksum) == crc32c::crc32c(body) => body,
        _ => return Err(io::Error::other("its checksum is wrong")),
    };
    let stored = StoredKeys::decode(body)?;
    let keys = stored
        .keys
        .into_iter()
        .map(|key| ClusterKey::new(key).map(Arc::new));
    Ok(Trust {
        keys: keys.collect::<io::Result<_>>()?,
        is_closed: stored.is_closed,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A closed member of cluster 7, with one key.
    const FIXTURE: &[u8] =
        b"\x8e\x75\xd3\xcf\x0a\x28\x0a\x200123456789abcdef0123456789abcdef\x10\x07\x18\x01\x20\x02\x10\x01";

    fn loaded(bytes: &[u8], cluster_id: u64) -> (Vec<u64>, bool) {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), bytes).unwrap();
        let trust = load(dir.path(), cluster_id);
        (trust.keys.iter().map(|key| key.id()).collect(), trust.is_closed)
    }

    #[test]
    fn stored_key_keeps_its_format_and_its_id() {
        assert_eq!(loaded(FIXTURE, 7), (vec![0xa25c_d8a9_f20f_817b], true));
        assert_eq!(encode(&decode(FIXTURE).unwrap()), FIXTURE);
    }

    #[test]
    fn key_of_another_cluster_is_ignored() {
        assert_eq!(loaded(FIXTURE, 8), (Vec::new(), true));
        assert_eq!(loaded(FIXTURE, 0), (Vec::new(), false));
    }

    #[test]
    fn damaged_file_leaves_the_member_closed() {
        for position in 0..FIXTURE.len() {
            let mut flipped = FIXTURE.to_vec();
            flipped[position] ^= 1;
            assert_eq!(loaded(&flipped, 7), (Vec::new(), true));
            assert_eq!(loaded(&FIXTURE[..position], 7), (Vec::new(), true));
        }
    }
}
