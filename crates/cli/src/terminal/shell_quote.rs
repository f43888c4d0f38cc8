//! Quotes the words of the commands that Pontoon suggests, so that they can be pasted into a shell.

use super::shown::needs_escape;

pub fn shell_quote(word: impl AsRef<[u8]>) -> String {
    let word = word.as_ref();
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
