//! `pontoon explain CODE`: prints an error's meaning, its usual cause and a suggested fix.
//!
//! API errors and their meanings come from [`pontoon_proto::error`], and their causes and fixes from
//! [`advice`](mod@advice). All other messages of the server and the command line are in [`others`] and
//! [`startup`]. A code is the error's name in kebab case: `NoSpace` is `no-space`. The command line prints
//! the code with each error.

mod advice;
mod others;
mod startup;

use std::process::ExitCode;

use pontoon_proto::error::Error;

use self::advice::advice;
use self::others::{ALIASES, OTHERS};
use self::startup::STARTUP;
use crate::terminal::error::CommandError;
use crate::terminal::output;

/// Explain an error: its meaning, its usual cause and how to fix it.
///
/// CODE is the code printed with an error, or the error message. Without CODE, all codes are listed.
#[derive(clap::Args)]
pub struct Args {
    /// Error code or message, such as no-space or "etcdserver: mvcc: database space exceeded"
    code: Option<String>,
}

pub fn run(args: Args) -> Result<ExitCode, CommandError> {
    let wanted = args.code.as_deref().unwrap_or_default();
    if wanted.is_empty() {
        let width = explanations()
            .iter()
            .map(|explanation| explanation.code.len())
            .max()
            .unwrap_or(0);
        for explanation in explanations() {
            output::line(format!("{:<width$}  {}", explanation.code, explanation.text))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let found = explanations()
        .into_iter()
        .find(|explanation| explanation.code == wanted.to_lowercase());
    let found = found.or_else(|| {
        error_code_in(wanted).and_then(|code| {
            explanations()
                .into_iter()
                .find(|explanation| explanation.code == code)
        })
    });
    match found {
        Some(explanation) => output::write(explanation.to_text().as_bytes()).map(|()| ExitCode::SUCCESS),
        None => Err(CommandError::bad_arguments(format!(
            "{wanted:?} is not a known error code or message; run pontoon explain to list all codes"
        ))),
    }
}

/// The code of the error that a message contains. If several texts match, the longest wins.
pub fn error_code_in(message: &str) -> Option<String> {
    let own = Error::ALL.iter().map(|error| (error.text(), kebab(error.name())));
    let others = OTHERS
        .iter()
        .chain(STARTUP)
        .flat_map(|other| other.texts.iter().map(|text| (*text, other.code.to_string())));
    let aliases = ALIASES.iter().map(|(text, error)| (*text, kebab(error.name())));
    let matching = own
        .chain(others)
        .chain(aliases)
        .filter(|(text, _)| message.contains(text));
    matching.max_by_key(|(text, _)| text.len()).map(|(_, code)| code)
}

struct Explanation {
    code: String,
    text: String,
    /// The gRPC status code.
    grpc: String,
    meaning: String,
    cause: &'static str,
    next: &'static str,
}

impl Explanation {
    fn to_text(&self) -> String {
        let Explanation {
            code,
            text,
            grpc,
            meaning,
            cause,
            next,
        } = self;
        format!("{code}: {text} ({grpc})\n\nMeaning: {meaning}\nUsually: {cause}\nNext:    {next}\n")
    }
}

fn explanations() -> Vec<Explanation> {
    let server_errors = Error::ALL.iter().map(|error| {
        let (cause, next) = advice(*error);
        Explanation {
            code: kebab(error.name()),
            text: error.text().to_string(),
            grpc: format!("{:?}", error.code()),
            meaning: error.meaning(),
            cause,
            next,
        }
    });
    let others = OTHERS.iter().chain(STARTUP).map(|other| Explanation {
        code: other.code.to_string(),
        text: other.texts[0].to_string(),
        grpc: other.grpc.to_string(),
        meaning: other.meaning.to_string(),
        cause: other.cause,
        next: other.next,
    });
    server_errors.chain(others).collect()
}

fn kebab(name: &str) -> String {
    let mut kebab = String::new();
    for (index, letter) in name.char_indices() {
        if letter.is_uppercase() && index > 0 {
            kebab.push('-');
        }
        kebab.extend(letter.to_lowercase());
    }
    kebab
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    #[test]
    fn every_error_has_an_explanation_and_a_unique_code() {
        let mut codes = BTreeSet::new();
        for explanation in explanations() {
            let text = explanation.to_text();
            for part in [&explanation.meaning, explanation.cause, explanation.next] {
                assert!(
                    part.len() > 10 && part.ends_with('.') && !part.contains("  "),
                    "{text}"
                );
            }
            assert!(
                codes.insert(explanation.code.clone()),
                "duplicate code {}",
                explanation.code
            );
        }
        assert!(codes.len() > Error::ALL.len(), "{codes:?}");
    }

    /// The first string literal inside the parentheses that `source` begins with. Each `{…}` is replaced by
    /// an X.
    fn first_text(source: &str) -> Option<String> {
        let mut depth = 0;
        let mut text = String::new();
        let mut in_text = false;
        let mut in_placeholder = false;
        let mut letters = source.chars();
        while let Some(letter) = letters.next() {
            match letter {
                '"' if in_text => return Some(text),
                '"' => in_text = true,
                '\\' if in_text => text.extend(letters.next()),
                '{' if in_text => in_placeholder = true,
                '}' if in_placeholder => {
                    in_placeholder = false;
                    text.push('X');
                }
                _ if in_placeholder => {}
                _ if in_text => text.push(letter),
                '(' => depth += 1,
                ')' if depth == 1 => return None,
                ')' => depth -= 1,
                _ => {}
            }
        }
        None
    }

    #[test]
    fn every_status_message_has_an_explanation() {
        let server = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../src");
        let mut dirs = vec![server.join("api"), server.join("http")];
        let mut unknown = Vec::new();
        let mut known = 0;
        while let Some(dir) = dirs.pop() {
            for entry in std::fs::read_dir(dir).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    dirs.push(path);
                    continue;
                }
                let source = std::fs::read(&path).unwrap();
                let source = String::from_utf8_lossy(&source);
                let product = source.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
                for call in product.split("Status::").skip(1) {
                    let arguments = call.trim_start_matches(|c: char| c.is_ascii_lowercase() || c == '_');
                    let Some(text) = arguments.strip_prefix('(').and_then(|_| first_text(arguments)) else {
                        continue;
                    };
                    // Skip messages that only wrap another error.
                    let own = text.replace('X', "").replace("pontoon", "");
                    if own.trim_matches([' ', ':']).is_empty() {
                        continue;
                    }
                    match error_code_in(&text) {
                        Some(_) => known += 1,
                        None => unknown.push(format!("{}: {text}", path.display())),
                    }
                }
            }
        }
        assert!(unknown.is_empty(), "{unknown:#?}");
        assert!(known > 20, "only {known} texts were found");
    }

    #[test]
    fn error_is_found_by_its_text_within_a_message() {
        for error in Error::ALL {
            let message = format!("cannot do it: {} (and more)", error.text());
            assert_eq!(error_code_in(&message), Some(kebab(error.name())), "{message}");
        }
        assert_eq!(
            error_code_in("cannot reach 127.0.0.1:1 (refused)").as_deref(),
            Some("unreachable")
        );
        assert_eq!(error_code_in("no such file"), None);
        assert_eq!(kebab("TimeoutWaitAppliedIndex"), "timeout-wait-applied-index");
    }
}
