//! The commands that a revert suggests, ready to paste into a shell.
//!
//! They use revisions, because a time such as `15m` would drift. They repeat the connection options, because
//! the default endpoint could belong to another cluster.

use std::os::unix::ffi::OsStrExt;

use super::plan::Target;
use crate::commands::history::Keys;
use crate::terminal::context::GlobalOptions;
use crate::terminal::shown::needs_escape;

pub struct CommandLines {
    /// The words before and after the options that vary.
    start: String,
    end: String,
    /// The options that select the same plan again.
    same_plan: String,
}

impl CommandLines {
    pub fn new(
        global: &GlobalOptions,
        keys: &Keys,
        target: &Target,
        keep_after: i64,
        with_leases: bool,
    ) -> CommandLines {
        let mut start = "pontoon revert".to_string();
        let options = global.connection_arguments().iter();
        let mut end: String = options
            .map(|word| format!(" {}", shell_quote(word.as_bytes())))
            .collect();
        let key = shell_quote(&keys.key);
        if keys.key.starts_with(b"-") {
            end += &format!(" -- {key}");
        } else {
            start += &format!(" {key}");
        }
        if keys.prefix {
            start += " --prefix";
        }
        if with_leases {
            start += " --with-leases";
        }
        let target = match target {
            Target::Revision(revision) => format!("--rev {revision}"),
            Target::Backup(file) => format!("--from={}", shell_quote(file.as_os_str().as_bytes())),
        };
        CommandLines {
            start,
            end,
            same_plan: format!("{target} --keep-after {keep_after}"),
        }
    }

    /// Applies what remains of the plan.
    pub fn apply(&self, in_batches: bool) -> String {
        let batches = if in_batches { " --in-batches" } else { "" };
        format!("{} {}{batches} --yes{}", self.start, self.same_plan, self.end)
    }

    /// Undoes the revisions after `before`, up to `last`. Has no `--yes`, because other clients may have written
    /// between two batches.
    pub fn undo(&self, before: i64, last: i64) -> String {
        format!("{} --rev {before} --keep-after {last}{}", self.start, self.end)
    }
}

fn shell_quote(word: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-:,=@+".contains(byte);
    match std::str::from_utf8(word) {
        Ok(text) if !word.is_empty() && word.iter().all(is_plain) => text.to_string(),
        Ok(text) if !text.chars().any(needs_escape) => format!("'{}'", text.replace('\'', r"'\''")),
        _ => format!("$'{}'", word.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_quoted_for_a_shell() {
        assert_eq!(shell_quote(b"app/db"), "app/db");
        assert_eq!(shell_quote(b""), "''");
        assert_eq!(shell_quote(b"it's $x"), r"'it'\''s $x'");
        assert_eq!(shell_quote(b"a'\n\xff"), r"$'a\'\n\xff'");
    }
}
