//! CPU time, memory and disk writes of the servers' processes, from `/proc`.

use procfs_core::FromRead;
use procfs_core::process::{Io, Stat};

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
        let stat = Stat::from_file(format!("/proc/{process}/stat")).map_err(|error| {
            CommandError::bad_arguments(format!("cannot read process {process}: {error}"))
        })?;
        let io = Io::from_file(format!("/proc/{process}/io")).ok();
        Ok(Usage {
            cpu_s: (stat.utime + stat.stime) as f64 / rustix::param::clock_ticks_per_second() as f64,
            resident_bytes: stat.rss * rustix::param::page_size() as u64,
            written_bytes: io.map(|io| io.write_bytes),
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

#[cfg(test)]
mod tests {
    use super::*;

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
