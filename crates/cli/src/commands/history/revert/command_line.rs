//! The commands that a revert suggests, ready to paste into a shell.
//!
//! They use revisions, because a time such as `15m` would drift. They name the cluster, because another
//! shell, or the same address at another time, can lead to another one.

use std::os::unix::ffi::OsStrExt;

use super::plan::{Scope, Target};
use super::policy::Leases;
use crate::commands::history::Keys;
use crate::terminal::global_options::GlobalOptions;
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
        cluster_id: u64,
        keys: &Keys,
        scope: &Scope,
        keep_after: i64,
    ) -> CommandLines {
        let mut start = "pontoon revert".to_string();
        let options = global.connection_arguments().iter();
        let mut end: String = options
            .map(|word| format!(" {}", shell_quote(word.as_bytes())))
            .collect();
        end += &format!(" --cluster-id={cluster_id:x}");
        let key = shell_quote(&keys.key);
        if keys.key.starts_with(b"-") {
            end += &format!(" -- {key}");
        } else {
            start += &format!(" {key}");
        }
        if keys.prefix {
            start += " --prefix";
        }
        match scope.leases {
            Leases::Skip => {}
            Leases::Reattach => start += " --with-leases",
            Leases::Regrant(ttl) => start += &format!(" --regrant-leases={ttl}"),
        }
        let author = author_option(scope.author.as_deref());
        let target = match &scope.target {
            Target::Revision(revision) => format!("--rev {revision}"),
            Target::Backup(file) => format!("--from={}", shell_quote(file.as_os_str().as_bytes())),
        };
        CommandLines {
            start,
            end,
            same_plan: format!("{target} --keep-after {keep_after}{author}"),
        }
    }

    /// Applies what remains of the plan.
    pub fn apply(&self, in_batches: bool) -> String {
        let batches = if in_batches { " --in-batches" } else { "" };
        format!("{} {}{batches} --yes{}", self.start, self.same_plan, self.end)
    }

    /// Undoes the revisions by `author` after `before`, up to `last`. Has no `--yes`, because a client with
    /// the same user and address may have written between two batches.
    pub fn undo(&self, before: i64, last: i64, author: Option<&str>) -> String {
        let author = author_option(author);
        format!(
            "{} --rev {before} --keep-after {last}{author}{}",
            self.start, self.end
        )
    }
}

fn author_option(author: Option<&str>) -> String {
    let option = author.map(|name| format!(" --author={}", shell_quote(name.as_bytes())));
    option.unwrap_or_default()
}

fn shell_quote(word: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-:,=@+".contains(byte);
    match std::str::from_utf8(word) {
        Ok(text) if !word.is_empty() && word.iter().all(is_plain) => text.to_string(),
        Ok(text) if !text.chars().any(needs_escape) => format!("'{}'", text.replace('\'', r"'\''")),
        // A command substitution drops trailing newlines.
        _ if word.ends_with(b"\n") => shell_quote(&word[..word.len() - 1]) + "'\n'",
        // Not every shell has `$'…'`.
        _ => {
            let escape = |byte: &u8| match byte {
                b'/' | b'.' | b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' => char::from(*byte).to_string(),
                _ => format!("\\{byte:03o}"),
            };
            format!(r#""$(printf '{}')""#, String::from_iter(word.iter().map(escape)))
        }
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
    }

    #[test]
    fn shells_pass_on_exactly_the_quoted_bytes() {
        let all = Vec::from_iter(1..=u8::MAX);
        let words: [&[u8]; 5] = [&all, b"\t';echo injected;'", b"-%s\x017", b"a\n\n", b"\n"];
        for shell in ["sh", "bash"] {
            for word in words {
                let script = format!("printf %s {}", shell_quote(word));
                let output = std::process::Command::new(shell).args(["-c", &script]).output();
                assert_eq!(output.unwrap().stdout, word, "{shell}: {script}");
            }
        }
    }
}
