//! Checks on this machine: how fast its disk syncs, free space, the limit for open files, and what listens at
//! endpoints where no member responds.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use pontoon_proto::status::health::{Check, Finding, MAX_FSYNC_MS};
use tokio::net::TcpStream;

use super::cluster_view::ClusterView;

/// The test ends after this many syncs or after [`MAX_SYNC_TEST_TIME`].
const SYNC_COUNT: usize = 200;
const MAX_SYNC_TEST_TIME: Duration = Duration::from_secs(3);
/// The size of a small log entry.
const RECORD_BYTES: usize = 2300;
/// etcd's recommendation for the 99th percentile.
const SYNC_WARNS_ABOVE: Duration = Duration::from_millis(10);
/// A tenth of the default election timeout. Slower disks cause leader elections.
const SYNC_FAILS_ABOVE: Duration = Duration::from_millis(MAX_FSYNC_MS);
/// Below this, or an eighth of a small volume, members raise NOSPACE (`--disk-reserve-bytes`).
const DISK_RESERVE: u64 = 256 << 20;
const SPACE_WARNS_BELOW: u64 = 1 << 30;
/// Busy members need this many for connections, log segments and the storage engine.
const MIN_OPEN_FILES: u64 = 4096;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks the limit of this process, which a member inherits if it is started from here.
pub fn open_files() -> Finding {
    // Only the hard limit matters: members raise the soft limit themselves.
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    match limit.maximum {
        Some(limit) if limit < MIN_OPEN_FILES => Finding::warn(
            Check::Files,
            format!("the open file limit is {limit} for processes started from this shell"),
            format!("raise it to at least {MIN_OPEN_FILES}: ulimit -n 65536, or LimitNOFILE=65536"),
        ),
        Some(limit) => Finding::ok(Check::Files, format!("the open file limit is {limit}")),
        None => Finding::ok(Check::Files, "there is no open file limit"),
    }
}

/// Measures WAL-like writes and fsyncs on the disk of the data directory.
pub fn disk_syncs(dir: &Path) -> Finding {
    match time_syncs(dir) {
        Ok(took) => rate_syncs(dir, took),
        Err(error) => Finding::fail(
            Check::Disk,
            format!("{} is not writable: {error}", dir.display()),
            "run this as the user that the member runs as; check the mount, and that the disk is not full",
        ),
    }
}

/// The directory itself, or the closest parent that exists.
fn existing_ancestor(dir: &Path) -> PathBuf {
    let exists = |dir: &&Path| dir.is_dir();
    let found = dir.ancestors().find(exists).unwrap_or(Path::new("."));
    found.to_path_buf()
}

/// Removes the file on drop.
struct TestFile(PathBuf);

impl Drop for TestFile {
    fn drop(&mut self) {
        // A file that is left behind does no harm to a member that starts here.
        let _ = std::fs::remove_file(&self.0);
    }
}

fn time_syncs(dir: &Path) -> io::Result<Vec<Duration>> {
    let path = existing_ancestor(dir).join(format!(".pontoon-doctor-{}", std::process::id()));
    let test_file = TestFile(path);
    let mut file = File::create_new(&test_file.0)?;
    // Like the log, this allocates the space first, so that the syncs write only data.
    file.write_all(&vec![0; SYNC_COUNT * RECORD_BYTES])?;
    file.sync_all()?;
    let began = Instant::now();
    let mut took = Vec::new();
    for number in 0..SYNC_COUNT {
        let start = Instant::now();
        file.write_all_at(&[1; RECORD_BYTES], (number * RECORD_BYTES) as u64)?;
        file.sync_data()?;
        took.push(start.elapsed());
        if began.elapsed() > MAX_SYNC_TEST_TIME {
            break;
        }
    }
    took.sort_unstable();
    Ok(took)
}

fn rate_syncs(dir: &Path, took: Vec<Duration>) -> Finding {
    let at = |percent: usize| took.get((took.len() * percent / 100).min(took.len().saturating_sub(1)));
    let median = at(50).copied().unwrap_or_default();
    let slow = at(99).copied().unwrap_or_default();
    let found = format!(
        "{}: fsync median {median:.1?}, p99 {slow:.1?} ({} samples)",
        dir.display(),
        took.len()
    );
    if slow > SYNC_FAILS_ABOVE {
        return Finding::fail(
            Check::Disk,
            found,
            "this disk will cause leader elections: use a dedicated SSD, or raise the members' --election-timeout to \
             10× the p99",
        );
    }
    if slow > SYNC_WARNS_ABOVE {
        let next = "every write waits for an fsync: give the member a dedicated or faster disk";
        return Finding::warn(Check::Disk, found, next);
    }
    Finding::ok(Check::Disk, found)
}

pub fn free_space(dir: &Path) -> Finding {
    let stat = match rustix::fs::statvfs(existing_ancestor(dir)) {
        Ok(stat) => stat,
        Err(error) => {
            return Finding::fail(
                Check::Space,
                format!("{}: {error}", dir.display()),
                "check the mount",
            );
        }
    };
    let free = stat.f_bavail * stat.f_frsize;
    let found = format!("{}: {} free", dir.display(), bytesize::ByteSize(free));
    let volume = stat.f_blocks * stat.f_frsize;
    let reserve = DISK_RESERVE.min(volume / 8);
    let next = format!(
        "free disk space: below the member's --disk-reserve-bytes ({} by default) writes are refused with NOSPACE",
        bytesize::ByteSize(reserve)
    );
    if free < reserve {
        Finding::fail(Check::Space, found, next)
    } else if free < SPACE_WARNS_BELOW.min(volume / 2) {
        Finding::warn(Check::Space, found, next)
    } else {
        Finding::ok(Check::Space, found)
    }
}

/// For members that have no cluster yet: their errors name what they are waiting for.
pub fn waiting(reasons: &[&str]) -> Finding {
    Finding::fail(
        Check::Start,
        reasons.join("; "),
        "a new cluster serves requests once all members of --initial-cluster have connected: start the \
         missing members, and give all of them the same --initial-cluster and --initial-cluster-token",
    )
}

/// For a cluster in which no member responds: reports what is at each address instead.
pub async fn unreachable(cluster: &ClusterView) -> Finding {
    let mut found = Vec::new();
    let mut all_are_free = true;
    for probe in &cluster.probes {
        let (endpoint, Err(failure)) = (&probe.url, &probe.status) else {
            continue;
        };
        let address = endpoint
            .split("://")
            .last()
            .unwrap_or(endpoint)
            .trim_end_matches('/');
        let what = match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(_)) => {
                all_are_free = false;
                format!("the port is open, but the request failed ({})", failure.message)
            }
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                "connection refused".to_string()
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out: blocked by a firewall, or the address is wrong".to_string(),
        };
        found.push(format!("{endpoint}: {what}"));
    }
    let next = if all_are_free {
        "list the members in --endpoints, or start one with pontoon serve or pontoon cluster"
    } else {
        "check which process has the port (ss -ltnp), whether it requires https://, and --cacert and --cert"
    };
    Finding::fail(
        Check::Reach,
        format!("no member is reachable: {}", found.join("; ")),
        next,
    )
}

#[cfg(test)]
mod tests {
    use pontoon_proto::status::health::Verdict;

    use super::*;

    #[test]
    fn disk_is_rated_by_its_slow_syncs() {
        let times = |slow: u64| {
            let fast = std::iter::repeat_n(Duration::from_millis(1), 97);
            fast.chain(std::iter::repeat_n(Duration::from_millis(slow), 3))
                .collect()
        };
        for (slow, verdict) in [(2, Verdict::Ok), (20, Verdict::Warn), (200, Verdict::Fail)] {
            let finding = rate_syncs(Path::new("d"), times(slow));
            assert_eq!(finding.verdict, verdict, "{finding:?}");
            assert!(finding.found.contains(&format!("{slow}.0ms")), "{finding:?}");
        }
    }

    #[test]
    fn sync_test_uses_an_existing_ancestor_and_cleans_up() {
        let dir = tempfile::tempdir().unwrap();
        let finding = disk_syncs(&dir.path().join("not/yet/there"));
        assert!(finding.found.contains("p99"), "{finding:?}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        assert!(free_space(dir.path()).found.contains("free"));
    }
}
