//! Reports argument parsing errors. Clap quotes the offending argument, so we truncate it and mask anything that may
//! contain a password, such as a URL that was passed without `--store`.

use std::env::args_os;

use clap::CommandFactory;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::args::Options;
use crate::failure::{Failure, code};
use crate::text::echo;

/// Converts a clap error into a [`Failure`]. If the error is a request for help or the version, or the subcommand is
/// missing, prints clap's output and returns a silent failure.
pub(crate) fn explain(mut error: clap::Error) -> Failure {
    if args_os().len() == 1 {
        let _ = Options::command().print_help();
        return Failure::silent(code::USAGE);
    }
    if !error.use_stderr() || error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        let _ = error.print();
        return Failure::silent(error.exit_code().try_into().unwrap_or(code::USAGE));
    }
    for kind in [
        ContextKind::InvalidArg,
        ContextKind::InvalidValue,
        ContextKind::InvalidSubcommand,
    ] {
        let Some(ContextValue::String(typed)) = error.get(kind) else {
            continue;
        };
        let shown = echo(&without_passwords(typed));
        if shown != *typed {
            error.insert(kind, ContextValue::String(shown));
            // Drop clap's tips, because they would repeat the original, unmasked argument.
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(Vec::new()));
        }
    }
    let text = without_passwords(&error.to_string());
    Failure::usage(text.trim_start_matches("error: ").trim_end())
}

fn without_passwords(text: &str) -> String {
    let arguments = args_os().map(|argument| argument.to_string_lossy().into_owned());
    let may_be_secret = |argument: &String| argument.contains('@') || argument.contains("password");
    let secrets = arguments.filter(|argument| may_be_secret(argument) && argument != "--password-file");
    secrets.fold(text.into(), |text, argument| {
        let text = text.replace(&argument, "***");
        match argument.split_once('=') {
            Some((_, value)) if !value.is_empty() => text.replace(value, "***"),
            _ => text,
        }
    })
}
