//! The program `inbox`, for people who are on call: it shows what happened to messages, and retries those that failed.
//!
//! `inbox --help` explains how to use it.

mod args;
mod change_log;
mod commands;
mod confirm;
mod failure;
mod file;
mod interrupts;
mod progress;
mod session;
mod shell;
mod store;
mod suggest;
mod text;
mod usage;

use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use inbox::Inbox;
use serde_json::json;

use crate::args::{Command, Options, TIMEOUT};
use crate::commands::{checkpoints, pause, pending, setup, show, stats, ui, upkeep};
use crate::failure::{Failure, Result, code};
use crate::session::{Session, Store, note, print, print_json};
use crate::store::{Location, Patience, TimeLimited, open_mongodb, open_mysql, open_postgres, open_redis, open_sqlite};
use crate::suggest::Suggester;

fn main() -> ExitCode {
    #[cfg(unix)]
    if let Some(code) = commands::exec::become_command() {
        return code.into();
    }
    let result = Options::try_parse().map_err(usage::explain).and_then(|options| {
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

async fn run(options: &Options) -> Result<()> {
    for option in options.without_effect() {
        note(&format!("{option} has no effect on this command"));
    }
    if let Command::Completions { shell } = options.command {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut Options::command(), "inbox", &mut script);
        return print(script);
    }
    let location = options.global.store().and_then(|url| Location::parse(url.as_deref()));
    let location = location.map_err(|failure| failure_of(&options.command, failure))?;
    let suggest = Suggester::new(&options.global, &location);
    let result = run_at(location, options, &suggest).await;
    result.map_err(|Failure { code, message }| Failure::new(code, suggest.complete(&message)))
}

async fn run_at(location: Location, options: &Options, suggest: &Suggester) -> Result<()> {
    let failed = |failure| failure_of(&options.command, failure);
    let table = options.global.table().map_err(failed)?;
    let (table, patience) = (table.as_deref(), Patience::new(options.global.timeout));
    // Other commands print what they change.
    let usual_log = matches!(options.command, Command::Ui(_)).then(|| change_log::STDERR.into());
    let log = options.global.log().or(usual_log);
    let _log = log.as_deref().map(change_log::open).transpose().map_err(failed)?;
    match (&options.command, location) {
        (Command::Setup(setup), location) if setup.print_sql => {
            let sql = location.setup_sql(table).await?;
            if options.global.json {
                print_json(&json!({"sql": sql}))
            } else {
                print(sql)
            }
        }
        (_, Location::Postgres(url)) => {
            let store = open_postgres(*url, table, patience).await;
            run_on(store.map_err(failed)?, options, suggest).await
        }
        (_, Location::MySql(url)) => {
            let store = open_mysql(*url, table, patience).await;
            run_on(store.map_err(failed)?, options, suggest).await
        }
        (command, Location::Sqlite(path)) => {
            let store = open_sqlite(&path, table, patience, matches!(command, Command::Setup(_))).await;
            run_on(store.map_err(failed)?, options, suggest).await
        }
        (_, Location::Redis(url)) => {
            let store = open_redis(url, table, patience).await;
            run_on(store.map_err(failed)?, options, suggest).await
        }
        (_, Location::MongoDb(url)) => {
            let store = open_mongodb(&url, table, patience).await;
            run_on(store.map_err(failed)?, options, suggest).await
        }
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

async fn run_on<S: Store>(store: S, options: &Options, suggest: &Suggester) -> Result<()> {
    let limit = options.global.timeout.unwrap_or(TIMEOUT);
    let session = &Session {
        inbox: Inbox::new(TimeLimited { store, limit }, "inbox")?,
        group: options.global.group.clone(),
        json: options.global.json,
        timeout: options.global.timeout,
        suggest: suggest.clone(),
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
        Command::Pause => pause::pause(session).await,
        Command::Resume => pause::resume(session).await,
        Command::Check => upkeep::check(session).await,
        Command::Checkpoints { command } => checkpoints::run(session, command.as_ref()).await,
        #[cfg(unix)]
        Command::Exec(options) => commands::exec::exec(session, options).await,
        Command::Purge(options) => upkeep::purge(session, options).await,
        Command::Forget(message) => upkeep::forget(session, message).await,
        Command::Setup(_) => setup::setup(session).await,
        Command::Ui(options) => ui::ui(session, options).await,
        Command::Completions { .. } => Ok(()), // needs no store
    }
}
