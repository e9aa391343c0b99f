//! Interactive confirmation prompts for risky changes.

use std::io::{IsTerminal, stderr, stdin};

use crate::failure::{Failure, Result, code};

pub(crate) fn can_ask() -> bool {
    stdin().is_terminal() && stderr().is_terminal()
}

/// Asks a yes/no question on the terminal. Fails with `declined_message` unless the user answers yes.
pub(crate) fn ask(question: &str, declined_message: &str) -> Result<()> {
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    stdin().read_line(&mut answer)?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::new(code::FAILED, declined_message)),
    }
}
