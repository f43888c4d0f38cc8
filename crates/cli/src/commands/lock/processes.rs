//! Reads the process table: from `/proc` on Linux, and from `ps` elsewhere.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::process::{Pid, Signal, kill_process};

/// How often the table is read while a job is ending.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process {
    pub id: i32,
    pub parent: i32,
    /// 0 if it is unknown.
    pub session: i32,
}

impl Process {
    /// This fails silently if the process has exited, or belongs to another user.
    pub fn signal(self, signal: Signal) {
        if let Some(id) = Pid::from_raw(self.id) {
            let _ = kill_process(id, signal);
            // A stopped process handles the signal only when it continues.
            let _ = kill_process(id, Signal::CONT);
        }
    }

    /// Whether the process was started with `NAME=value` in its environment. Only Linux shows that.
    pub fn has_variable(self, variable: &[u8]) -> bool {
        let environment = std::fs::read(format!("/proc/{}/environ", self.id)).unwrap_or_default();
        environment.split(|byte| *byte == 0).any(|own| own == variable)
    }
}

pub fn own_id() -> i32 {
    std::process::id().cast_signed()
}

pub fn list() -> io::Result<Vec<Process>> {
    if cfg!(target_os = "linux") {
        let entries = std::fs::read_dir("/proc")?.flatten();
        let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        return Ok(ids.filter_map(read_stat).collect());
    }
    let ps = std::process::Command::new("ps")
        .args(["-A", "-o", "pid=", "-o", "ppid="])
        .stdout(std::process::Stdio::piped())
        .spawn()?;
    let ps_id = ps.id().cast_signed();
    let output = ps.wait_with_output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text
        .lines()
        .filter_map(parse_ps)
        .filter(|process| process.id != ps_id)
        .collect())
}

/// Returns `None` if the process has exited.
fn read_stat(id: i32) -> Option<Process> {
    let stat = Stat::from_file(format!("/proc/{id}/stat")).ok()?;
    Some(Process {
        id,
        parent: stat.ppid,
        session: stat.session,
    })
}

fn parse_ps(line: &str) -> Option<Process> {
    let mut fields = line.split_whitespace();
    Some(Process {
        id: fields.next()?.parse().ok()?,
        parent: fields.next()?.parse().ok()?,
        session: 0,
    })
}

/// The roots, followed by their descendants, generation by generation.
pub fn with_descendants(table: &[Process], is_root: impl Fn(&Process) -> bool) -> Vec<Process> {
    let (mut found, mut others): (Vec<Process>, Vec<Process>) = table.iter().copied().partition(is_root);
    loop {
        let parents: BTreeSet<i32> = found.iter().map(|process| process.id).collect();
        let count = found.len();
        found.extend(others.extract_if(.., |process| parents.contains(&process.parent)));
        if found.len() == count {
            return found;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_this_process_and_its_parent() {
        let own = list().unwrap().into_iter().find(|process| process.id == own_id());
        assert_eq!(
            own.unwrap().parent,
            std::os::unix::process::parent_id().cast_signed()
        );
    }

    #[test]
    fn descendants_follow_their_parents() {
        let table = ["  2  9", "  5  1", "  6  1", "  9  5"].map(|line| parse_ps(line).unwrap());
        let found = with_descendants(&table, |process| process.id == 5);
        assert_eq!(found, [table[1], table[3], table[0]]);
    }
}
