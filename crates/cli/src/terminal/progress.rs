//! The progress of a command that works through many keys: a bar on a terminal, and otherwise an occasional line.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use super::output;

const LINE_INTERVAL: Duration = Duration::from_secs(2);
const TEMPLATE: &str = "{msg} {human_pos} of {human_len} keys  {wide_bar}  {eta} left";

/// Reports on stderr. The bar is erased on drop.
pub struct KeyProgress {
    bar: ProgressBar,
    last_line: Instant,
}

impl KeyProgress {
    /// `verb` is in the past tense, such as "exported".
    pub fn start(verb: &'static str, total: usize) -> KeyProgress {
        let style = ProgressStyle::with_template(TEMPLATE).expect("the template is valid");
        let bar = ProgressBar::new(total as u64)
            .with_style(style)
            .with_message(verb)
            .with_finish(ProgressFinish::AndClear);
        KeyProgress {
            bar,
            last_line: Instant::now(),
        }
    }

    pub fn set(&mut self, done: usize) {
        self.bar.set_position(done as u64);
        if self.bar.is_hidden() && self.last_line.elapsed() >= LINE_INTERVAL {
            let total = self.bar.length().unwrap_or_default();
            output::error_line(format!("{} {done} of {total} keys", self.bar.message()));
            self.last_line = Instant::now();
        }
    }

    /// Hides the bar while `print` runs.
    pub fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        self.bar.suspend(print)
    }
}
