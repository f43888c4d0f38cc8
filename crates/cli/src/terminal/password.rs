//! Password prompts, without echo.

use std::io::{BufRead, IsTerminal, Write};

use super::error::CommandError;

/// As with etcdctl, a script can provide the password on stdin.
pub fn prompt(question: &str) -> Result<String, CommandError> {
    if std::io::stdin().is_terminal() {
        return rpassword::prompt_password(question).map_err(cannot_read);
    }
    // The password can be read even if stderr is closed.
    let _ = write!(std::io::stderr(), "{question}");
    read_line()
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
    std::io::stdin()
        .lock()
        .read_line(&mut line)
        .map_err(cannot_read)?;
    Ok(line.trim_end_matches(['\r', '\n']).to_string())
}

fn cannot_read(error: std::io::Error) -> CommandError {
    CommandError::invalid_input(format!("cannot read the password: {error}"))
}
