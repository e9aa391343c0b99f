//! The `inbox` CLI, which lets on-call engineers inspect messages and retry failed ones.
//!
//! See `inbox --help` for usage. To build the CLI for a custom store, use [`main_with`].

#![cfg_attr(
    not(feature = "stores"),
    allow(dead_code, reason = "the included stores use the rest")
)]

mod args;
mod change_log;
mod commands;
mod confirm;
mod failure;
mod file;
mod interrupts;
mod job_names;
mod progress;
mod session;
mod shell;
#[cfg(feature = "stores")]
mod store;
mod suggest;
mod text;
mod time_limit;
mod usage;

use std::path::Path;
use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use inbox::store::internal::Hooked;
use inbox::{Inbox, Pending, Transactions, Upkeep};

use crate::args::{Command, DEFAULT_TIMEOUT, Options};
use crate::change_log::Actor;
use crate::commands::{checkpoints, forget, holds, pause, pending, setup, show, stats, timers, ui, upkeep};
use crate::failure::{Failure, Result, code};
use crate::session::{Session, Store, note, print};
use crate::suggest::Suggester;
use crate::time_limit::CallTimeout;

/// Runs the CLI with the built-in stores and returns its exit code.
#[cfg(feature = "stores")]
#[doc(hidden)]
pub fn main() -> ExitCode {
    run(store::run_on_builtin)
}

/// Runs the CLI with a custom store and returns its exit code.
///
/// Call this function at the start of `main`, outside any async runtime. Disable this crate's default features to leave
/// out the built-in stores and their drivers.
///
/// `open` receives the value of `--store` or `INBOX_STORE`, and can interpret it in any way. The `--table`,
/// `--print-sql` and `--sql-functions` options are rejected.
///
/// ```no_run
/// # use inbox::MemoryInbox as MyStore;
/// # async fn connect(_: &str) -> inbox::Result<MyStore> { Ok(MyStore::new()) }
/// fn main() -> std::process::ExitCode {
///     inbox_cli::main_with(async |url| connect(url).await)
/// }
/// ```
pub fn main_with<S: Transactions + Upkeep + Pending>(open: impl AsyncFnOnce(&str) -> inbox::Result<S>) -> ExitCode {
    run(async |options| {
        let opened = async {
            let is_sql = matches!(&options.command, Command::Setup(setup) if setup.print_sql || setup.sql_functions);
            if is_sql || options.global.table.is_some() {
                return Err(Failure::usage(
                    "this store has no --table, --print-sql or --sql-functions; leave them out",
                ));
            }
            let text = options.global.store()?;
            let text = text.ok_or_else(|| Failure::usage("no store specified; set INBOX_STORE or --store"))?;
            Ok(open(&text).await?)
        };
        let store = opened
            .await
            .map_err(|failure| adjust_exit_code(&options.command, failure))?;
        with_change_log(options, None, async |suggest| run_on(store, options, suggest).await).await
    })
}

fn run(with_store: impl AsyncFnOnce(&Options) -> Result<()>) -> ExitCode {
    #[cfg(unix)]
    if let Some(code) = commands::exec::become_command() {
        return code.into();
    }
    let result = Options::try_parse().map_err(usage::explain).and_then(|options| {
        for option in options.ignored_options() {
            note(&format!("{option} has no effect on this command"));
        }
        if let Command::Completions { shell } = options.command {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Options::command(), "inbox", &mut script);
            return print(script);
        }
        // Use a single-threaded runtime so that `inbox exec` spawns its child from the main thread. On Linux, the child
        // is killed when the thread that spawned it exits.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let result = runtime.block_on(with_store(&options));
        // Dropping the runtime would wait for blocking tasks, such as a slow DNS lookup.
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

/// Opens the audit log, if any, and runs `work`. `file` is the database path if the store is SQLite.
///
/// An error from `work` may suggest a command, such as `inbox setup`. We append the user's options, such as `--store`,
/// to that command, so that it can be pasted as is.
async fn with_change_log(
    options: &Options,
    file: Option<&Path>,
    work: impl AsyncFnOnce(&Suggester) -> Result<()>,
) -> Result<()> {
    let suggest = Suggester::new(&options.global, file);
    let (actor, default_log) = match options.command {
        Command::Ui(_) => (Actor::WebUi, Some(change_log::STDERR.into())),
        // Only the web UI writes an audit log by default. The other commands already print what they change.
        _ => (Actor::OsUser, None),
    };
    let log = options.global.log().or(default_log);
    let log = log.map(|path| change_log::open(&path, actor)).transpose();
    let _log = log.map_err(|failure| adjust_exit_code(&options.command, failure))?;
    let result = work(&suggest).await;
    result.map_err(|Failure { code, message }| Failure::new(code, suggest.expand_commands(&message)))
}

/// Replaces the exit code with 125 if the command is `inbox exec`, so that callers can tell our own failures from the
/// exit codes of the child command.
fn adjust_exit_code(command: &Command, failure: Failure) -> Failure {
    if command.is_exec() {
        Failure::new(code::EXEC_FAILED, failure.message)
    } else {
        failure
    }
}

async fn run_on<S: Store>(store: S, options: &Options, suggest: &Suggester) -> Result<()> {
    let hook = CallTimeout(options.global.timeout.unwrap_or(DEFAULT_TIMEOUT));
    let session = &Session {
        inbox: Inbox::new(Hooked { store, hook }, "inbox")?,
        group: options.global.group.clone(),
        json: options.global.json,
        timeout: options.global.timeout,
        suggest: suggest.clone(),
    };
    if !matches!(options.command, Command::Setup(_) | Command::Check) {
        let usable = session.require_current_schema().await;
        usable.map_err(|failure| adjust_exit_code(&options.command, failure))?;
    }
    match &options.command {
        Command::Stats(options) => stats::stats(session, options).await,
        Command::Show(options) => show::show(session, options).await,
        Command::Pending(command) => pending::run(session, command).await,
        Command::List(options) => pending::list(session, options).await,
        Command::Retry(options) => pending::retry(session, options).await,
        Command::Discard(options) => pending::discard(session, options).await,
        Command::Cancel(options) => pending::cancel(session, options).await,
        Command::Timers(options) => timers::run(session, options).await,
        Command::Holds { command } => holds::run(session, command.as_ref()).await,
        Command::Pause => pause::pause(session).await,
        Command::Resume => pause::resume(session).await,
        Command::Check => upkeep::check(session).await,
        Command::Checkpoints { command } => checkpoints::run(session, command.as_ref()).await,
        #[cfg(unix)]
        Command::Exec(options) => commands::exec::exec(session, options).await,
        Command::Purge(options) => upkeep::purge(session, options).await,
        Command::Forget(message) => forget::forget(session, message).await,
        Command::Setup(_) => setup::setup(session).await,
        Command::Ui(options) => ui::ui(session, options).await,
        Command::Completions { .. } => Ok(()), // handled before the store is opened
    }
}
