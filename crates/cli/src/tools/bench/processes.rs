//! CPU time, memory and disk writes of the servers' processes, from `/proc`.

use std::path::PathBuf;

use crate::terminal::error::CommandError;

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Usage {
    pub cpu_s: f64,
    /// Current resident memory.
    pub resident_bytes: u64,
    /// Bytes written to disk; `None` without permission to read the counter.
    pub written_bytes: Option<u64>,
}

impl Usage {
    pub fn read(process: u32) -> Result<Usage, CommandError> {
        let file = |name: &str| PathBuf::from(format!("/proc/{process}/{name}"));
        let read_file = |name: &str| {
            std::fs::read_to_string(file(name)).map_err(|error| {
                CommandError::bad_arguments(format!("cannot read {}: {error}", file(name).display()))
            })
        };
        let malformed = |name: &str| CommandError::other(format!("cannot parse {}", file(name).display()));
        let ticks = cpu_ticks(&read_file("stat")?).ok_or_else(|| malformed("stat"))?;
        let status = read_file("status")?;
        Ok(Usage {
            cpu_s: ticks as f64 / rustix::param::clock_ticks_per_second() as f64,
            // A process that has exited has no such line.
            resident_bytes: field_value(&status, "VmRSS:").map_or(0, |kib| kib * 1024),
            written_bytes: read_file("io")
                .ok()
                .and_then(|io| field_value(&io, "write_bytes:")),
        })
    }

    pub fn read_all(processes: &[u32]) -> Result<Vec<Usage>, CommandError> {
        processes.iter().map(|process| Usage::read(*process)).collect()
    }

    /// The usage since `before`. Memory is the current value, not a difference.
    pub fn since(self, before: &Usage) -> Usage {
        let written = self.written_bytes.zip(before.written_bytes);
        Usage {
            cpu_s: self.cpu_s - before.cpu_s,
            written_bytes: written.map(|(now, before)| now.saturating_sub(before)),
            ..self
        }
    }
}

/// Sums `utime` and `stime`, the 14th and 15th fields of `/proc/PID/stat`. The second field is the name in
/// parentheses, which may itself contain spaces and parentheses.
fn cpu_ticks(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut words = after_name.split_ascii_whitespace().skip(11);
    let user: u64 = words.next()?.parse().ok()?;
    let system: u64 = words.next()?.parse().ok()?;
    Some(user + system)
}

/// The number in the line that begins with `name`.
fn field_value(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name))?;
    value.split_ascii_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_is_user_and_system_time() {
        let stat = "77 (a) b) S 1 77 77 0 -1 4194560 100 0 0 0 1234 66 5 6 20 0 9 0 300 1000 200";
        assert_eq!(cpu_ticks(stat), Some(1300));
        assert_eq!(cpu_ticks("77 (short) S 1 2 3"), None);
        assert_eq!(cpu_ticks(""), None);
    }

    #[test]
    fn fields_are_found_by_name() {
        let status = "Name:\tx\nVmHWM:\t  900 kB\nVmRSS:\t  512 kB\n";
        assert_eq!(field_value(status, "VmRSS:"), Some(512));
        assert_eq!(
            field_value("rchar: 1\nwrite_bytes: 4096\n", "write_bytes:"),
            Some(4096)
        );
        assert_eq!(field_value(status, "VmSwap:"), None);
    }

    #[test]
    fn since_subtracts_everything_except_memory() {
        let usage = |cpu_s, resident_bytes, written| Usage {
            cpu_s,
            resident_bytes,
            written_bytes: written,
        };
        let used = usage(3.0, 50, Some(700)).since(&usage(1.0, 90, Some(300)));
        assert_eq!(used, usage(2.0, 50, Some(400)));
        assert_eq!(
            usage(3.0, 50, None).since(&usage(1.0, 90, None)).written_bytes,
            None
        );
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn usage_of_the_current_process_is_readable() {
        let usage = Usage::read(std::process::id()).unwrap();
        assert!(usage.resident_bytes > 0);
        assert!(Usage::read(u32::MAX).is_err());
    }
}
