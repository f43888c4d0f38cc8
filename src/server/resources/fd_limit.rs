//! Raises the process's file descriptor limit, and reserves some descriptors for internal use.
//!
//! A member that can't open the next segment of its log must stop, so clients never get the last descriptors.
//! As in etcd, clients that connect when few are left wait until others disconnect.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::fraction::Fraction;

/// Descriptors reserved for the log, the applied state, snapshots and the other members.
const RESERVED_DESCRIPTORS: u64 = 150;
/// With a high limit, this share of it is reserved instead.
const RESERVED: Fraction = Fraction(1, 8);
/// Clients get this share even of a limit that is too low for the reserve.
const MIN_FOR_CLIENTS: Fraction = Fraction(1, 2);

/// Raises the soft limit to the hard limit. The soft limit is low only for old programs that use `select`.
pub fn raise_fd_limit() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: maximum,
        maximum,
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::debug!(%error, "cannot raise the open file limit");
    }
}

/// The maximum number of concurrent connections to the client ports, and separately to the peer ports.
pub fn max_connections() -> usize {
    let limit = getrlimit(Resource::Nofile).current;
    limit.map_or(usize::MAX, |limit| client_share(limit) as usize)
}

/// The open file descriptors and their limit, if the platform reports both.
pub fn open_files() -> Option<(u64, u64)> {
    let open = std::fs::read_dir("/proc/self/fd").ok()?.count() as u64;
    Some((open, getrlimit(Resource::Nofile).current?))
}

/// The number of descriptors available to clients.
fn client_share(limit: u64) -> u64 {
    limit
        .saturating_sub(RESERVED_DESCRIPTORS.max(RESERVED.of(limit)))
        .max(MIN_FOR_CLIENTS.of(limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_never_get_the_last_descriptors() {
        for (limit, clients) in [(64, 32), (256, 128), (1024, 874), (65_536, 57_344)] {
            assert_eq!(client_share(limit), clients, "of {limit}");
        }
    }
}
