//! Password prompts, without echo.
//!
//! `rpassword` is not used, because it silently drops a tab from a password, and needs a controlling terminal.

use std::io::{BufRead, IsTerminal, Write};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use super::error::CommandError;

pub fn prompt(question: &str) -> Result<String, CommandError> {
    let mut stderr = std::io::stderr();
    let _ = write!(stderr, "{question}").and_then(|()| stderr.flush());
    let echo_disabled = EchoDisabled::start();
    let line = read_line();
    if echo_disabled.is_some() {
        let _ = writeln!(stderr);
    }
    line
}

/// Prompts twice, because the user cannot see typos.
pub fn prompt_twice(user: &str) -> Result<String, CommandError> {
    let first = prompt(&format!("Password of {user}: "))?;
    if first.is_empty() {
        return Err(CommandError::bad_arguments("empty password"));
    }
    let second = prompt(&format!("Type password of {user} again for confirmation: "))?;
    if first == second {
        Ok(first)
    } else {
        Err(CommandError::bad_arguments("given passwords are different"))
    }
}

pub fn read_line() -> Result<String, CommandError> {
    let mut line = String::new();
    let read = std::io::stdin().lock().read_line(&mut line);
    read.map_err(|error| CommandError::invalid_input(format!("cannot read the password: {error}")))?;
    Ok(line.trim_end_matches(['\r', '\n']).to_string())
}

/// Disables terminal echo until dropped. Holds the terminal's original settings.
struct EchoDisabled(Termios);

impl EchoDisabled {
    fn start() -> Option<EchoDisabled> {
        let stdin = std::io::stdin();
        if !stdin.is_terminal() {
            return None;
        }
        let original = tcgetattr(&stdin).ok()?;
        let mut without_echo = original.clone();
        without_echo.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&stdin, OptionalActions::Flush, &without_echo).ok()?;
        Some(EchoDisabled(original))
    }
}

impl Drop for EchoDisabled {
    fn drop(&mut self) {
        let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, &self.0);
    }
}
