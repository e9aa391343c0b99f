//! The program `inbox`, for people who are on call: it shows what happened to messages, and retries those that failed.
//!
//! `inbox --help` explains how to use it.

mod args;
mod change_log;
mod commands;
mod confirm;
mod failure;
mod interrupts;
mod progress;
mod session;
mod store;
mod text;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};
use inbox::Inbox;
use serde_json::json;

use crate::args::{Command, Options};
use crate::commands::{pending, setup, show, stats, ui, upkeep};
use crate::failure::{Failure, Result, code};
use crate::session::{Session, Store, note, print, print_json};
use crate::store::{Location, TimeLimited, open_mysql, open_postgres, open_redis, open_sqlite};

fn main() -> ExitCode {
    #[cfg(unix)]
    if let Some(code) = commands::exec::become_command() {
        return code.into();
    }
    let result = Options::try_parse().map_err(|error| usage(&error)).and_then(|options| {
        // With a single thread, so that the main thread starts the command of `inbox exec`.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let result = runtime.block_on(run(&options));
        // Do not wait for a slow name server.
        runtime.shutdown_background();
        result
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure { code, message }) => {
            if !message.is_empty() {
                note(&message);
            }
            code.into()
        }
    }
}

/// Prints the help, or returns what is wrong with the arguments.
fn usage(error: &clap::Error) -> Failure {
    if std::env::args_os().len() == 1 {
        let _ = Options::command().print_help();
        return Failure::silent(code::USAGE);
    }
    if !error.use_stderr() || error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        let _ = error.print();
        return Failure::silent(error.exit_code().try_into().unwrap_or(code::USAGE));
    }
    // The message can contain an argument, such as a URL without `--store`.
    let text = std::env::args_os()
        .filter(hides_password)
        .fold(error.to_string(), |text, argument| {
            let argument = argument.to_string_lossy();
            let text = text.replace(&*argument, "***");
            match argument.split_once('=') {
                Some((_, value)) if !value.is_empty() => text.replace(value, "***"),
                _ => text,
            }
        });
    Failure::usage(text.trim_start_matches("error: ").trim_end())
}

fn hides_password(argument: &OsString) -> bool {
    let argument = argument.to_string_lossy();
    argument.contains('@') || argument.contains("password")
}

async fn run(options: &Options) -> Result<()> {
    if let Command::Completions { shell } = options.command {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut Options::command(), "inbox", &mut script);
        return print(script);
    }
    let (store, table) = (options.global.store(), options.global.table());
    let table = table.as_deref();
    let failed = |failure| failure_of(&options.command, failure);
    let location = Location::parse(store.as_deref()).map_err(failed)?;
    // Other commands print what they change.
    let usual_log = matches!(options.command, Command::Ui(_)).then(|| change_log::STDERR.into());
    let log = options.global.log().or(usual_log);
    let _log = log.as_deref().map(change_log::open).transpose().map_err(failed)?;
    match (&options.command, location) {
        (Command::Setup(setup), location) if setup.print_sql => {
            let sql = location.setup_sql(table)?;
            if options.global.json {
                print_json(&json!({"sql": sql}))
            } else {
                print(sql)
            }
        }
        (_, Location::Postgres(url)) => run_on(open_postgres(*url, table).await.map_err(failed)?, options).await,
        (_, Location::MySql(url)) => run_on(open_mysql(*url, table).await.map_err(failed)?, options).await,
        (command, Location::Sqlite(path)) => {
            let create = matches!(command, Command::Setup(_));
            run_on(open_sqlite(&path, table, create).await.map_err(failed)?, options).await
        }
        (_, Location::Redis(url)) => run_on(open_redis(url, table).await.map_err(failed)?, options).await,
    }
}

/// Gives a failure of `inbox exec` its own exit code, because the others belong to the command that it runs.
fn failure_of(command: &Command, failure: Failure) -> Failure {
    if command.is_exec() {
        Failure::new(code::EXEC_FAILED, failure.message)
    } else {
        failure
    }
}

async fn run_on<S: Store>(store: S, options: &Options) -> Result<()> {
    let limit = options.global.timeout;
    let session = &Session {
        inbox: Inbox::new(TimeLimited { store, limit }, "inbox")?,
        group: options.global.group.clone(),
        json: options.global.json,
    };
    if !matches!(options.command, Command::Setup(_) | Command::Check) {
        let usable = session.require_current_schema().await;
        usable.map_err(|failure| failure_of(&options.command, failure))?;
    }
    match &options.command {
        Command::Stats(options) => stats::stats(session, options).await,
        Command::Show(options) => show::show(session, options).await,
        Command::Pending(command) => pending::run(session, command).await,
        Command::List(options) => pending::list(session, options).await,
        Command::Retry(options) => pending::retry(session, options).await,
        Command::Discard(options) => pending::discard(session, options).await,
        Command::Check => upkeep::check(session).await,
        #[cfg(unix)]
        Command::Exec(options) => commands::exec::exec(session, options).await,
        Command::Purge(options) => upkeep::purge(session, options).await,
        Command::Forget(message) => upkeep::forget(session, message).await,
        Command::Setup(_) => setup::setup(session).await,
        Command::Ui(options) => ui::ui(session, options).await,
        Command::Completions { .. } => Ok(()), // needs no store
    }
}
