//! `pontoon explain CODE`: prints an error's meaning, its usual cause and a suggested fix.
//!
//! API errors and their meanings come from [`pontoon_proto::error`], and their causes and fixes from
//! [`advice`](mod@advice). All other messages are declared in [`pontoon_proto::message`], and explained in
//! [`others`] and [`startup`]. A code is the name of the error or topic in kebab case: `NoSpace` is
//! `no-space`. The command line prints the code with each error.

mod advice;
mod others;
mod startup;

use pontoon_proto::error::Error;
use pontoon_proto::message::Topic;

use self::advice::advice;
use self::others::OTHERS;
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

pub fn run(args: Args) -> Result<(), CommandError> {
    let wanted = args.code.as_deref().unwrap_or_default();
    let explanations = explanations();
    if wanted.is_empty() {
        let width = explanations.iter().map(|it| it.code.len()).max().unwrap_or(0);
        for explanation in explanations {
            output::line(format!("{:<width$}  {}", explanation.code, explanation.text))?;
        }
        return Ok(());
    }
    let find = |code: String| explanations.iter().find(|it| it.code == code);
    match find(wanted.to_lowercase()).or_else(|| find(error_code_in(wanted)?)) {
        Some(explanation) => output::write(explanation.to_text().as_bytes()),
        None => Err(CommandError::bad_arguments(format!(
            "{wanted:?} is not a known error code or message; run pontoon explain to list all codes"
        ))),
    }
}

/// The code of the error that a message contains.
pub fn error_code_in(message: &str) -> Option<String> {
    Topic::find(message).map(code_of)
}

fn code_of(topic: Topic) -> String {
    match topic {
        Topic::Api(error) => kebab(error.name()),
        topic => kebab(&format!("{topic:?}")),
    }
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
        code: code_of(other.topic),
        text: other.topic.title().to_string(),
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

    #[test]
    fn declared_and_explained_codes_are_the_same() {
        let declared = pontoon_proto::message::phrases().map(|(topic, _)| code_of(topic));
        let explained = explanations().into_iter().map(|explanation| explanation.code);
        assert_eq!(BTreeSet::from_iter(declared), BTreeSet::from_iter(explained));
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
