//! The CLI's commands and options. Clap generates `--help` from the doc comments on these types.

#![allow(clippy::doc_markdown, reason = "the comments are the help, which is plain text")]

mod pending;
mod timers;
mod values;

use std::env;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;
use inbox::ConsumerGroup;

pub(crate) use self::pending::{Choice, Discard, Export, Filter, List, Pending, Repair, Restore, Retry};
pub(crate) use self::timers::{HoldCommand, TimerCommand, Timers};
pub(crate) use self::values::Id;
use self::values::{address, age, seconds};
use crate::failure::{Failure, Result};

/// The default value of `--timeout`.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum length of `--table`, in bytes. The databases have lower limits of their own.
const MAX_TABLE_BYTES: usize = 512;

/// See what happened to your messages, and retry those that failed.
#[derive(Parser)]
#[command(name = "inbox", version, after_help = OVERVIEW, max_term_width = 100)]
pub(crate) struct Options {
    #[command(subcommand)]
    pub(crate) command: Command,

    #[command(flatten)]
    pub(crate) global: Global,
}

impl Options {
    /// Returns the global options that the user passed but this command ignores. We only warn about them, because
    /// rejecting them would break scripts that pass the same options to every command.
    pub(crate) fn ignored_options(&self) -> Vec<&'static str> {
        let global = &self.global;
        let unused: &[&str] = match &self.command {
            Command::Completions { .. } => &["--store", "--table", "--group", "--json", "--timeout", "--log"],
            Command::Setup(setup) if setup.print_sql => &["--group", "--timeout", "--log"],
            Command::Setup(_) => &["--group"],
            Command::Show(show) if show.payload || show.original_payload => &["--json"],
            command if command.is_exec() => &["--json", "--log"],
            _ => &[],
        };
        let options = [
            ("--store", global.store.is_some()),
            ("--table", global.table.is_some()),
            ("--group", global.group.is_some()),
            ("--json", global.json),
            ("--timeout", global.timeout.is_some()),
            ("--log", global.log.is_some()),
        ];
        let options = options
            .into_iter()
            .filter(|(name, is_given)| *is_given && unused.contains(name));
        options.map(|(name, _)| name).collect()
    }
}

const OVERVIEW: &str = "\
What you need most:
  export INBOX_STORE=postgres://billing@db.example.com/shop

  inbox stats                      Is anything stuck? A dead letter needs your help
  inbox show order-17              Was order 17 processed? If not, why?
  inbox pending list --by-error    Why did messages fail?
  inbox pending list --text 1042   Which failed message contains this order number?
  inbox pending retry --all        After you have fixed the cause: process them again
  inbox pause --group billing      Stop a group's work in all its processes, until `inbox resume`
  inbox ui                         The same in a browser

Words:
  group        A consumer, such as `billing`. Each group processes every message once
  waiting      The message failed, or waits for an earlier one. The consumer will try it by itself
  scheduled    The message waits for its time, and has never failed. A reminder is an example
  running      The consumer is processing a message that it has stored, such as a retry
  dead letter  The message failed too often. Nobody tries again until you retry it
  discarded    Somebody decided not to process the message. `inbox pending restore` undoes this
  leased       `inbox exec`, or a consumer that uses leases, is working or was interrupted
  checkpoint   How far a group has got in the log of Kafka or JetStream, as its database knows it
  ID           The id that the producer gave the message, or the UUID that this program
               prints. Write an ID that begins with a hyphen after `--`

Passwords:
  Other users of this machine can read the arguments of a program. So write a URL that
  contains a password into INBOX_STORE. For PostgreSQL, PGPASSWORD and ~/.pgpass also work.
  If --store has a password, suggested commands have $INBOX_PASSWORD in its place.

Exit codes:
  0    Done
  1    Failed, for example because the database does not answer, or a retried message failed again
  2    Wrong usage
  3    There is no such message, timer, hold or group
  4    `inbox check` has found a fault
  130  Interrupted with Ctrl-C (143: with SIGTERM)
  `inbox exec` has others; see `inbox exec --help`";

#[derive(Args)]
#[command(next_help_heading = "Options of all commands")]
pub(crate) struct Global {
    /// postgres://USER@HOST/DATABASE, mysql://USER@HOST/DATABASE, sqlite:PATH, redis://HOST,
    /// redis+sentinel://HOST,HOST/NAME, redis+cluster://HOST,HOST, mongodb://HOST,HOST/DATABASE or
    /// mongodb+srv://HOST/DATABASE [default: INBOX_STORE]
    #[arg(long, global = true, value_name = "URL")]
    pub(crate) store: Option<String>,

    /// The table or SCHEMA.TABLE; on Redis, the key prefix; on MongoDB, the collection [default: INBOX_TABLE]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) table: Option<String>,

    /// Only this consumer group. Without it, exec uses the group exec [default: all groups]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) group: Option<ConsumerGroup>,

    /// Print JSON, one object per line
    #[arg(long, global = true)]
    pub(crate) json: bool,

    /// How long to wait for each answer of the store [default: 30s]
    #[arg(long, global = true, value_name = "DURATION", value_parser = seconds)]
    pub(crate) timeout: Option<Duration>,

    /// Append a line for each change to this file, or `-` for standard error [default: INBOX_LOG]
    #[arg(long, global = true, value_name = "PATH")]
    pub(crate) log: Option<PathBuf>,
}

// These methods fall back to environment variables. Clap could do that itself, but its error messages would then show
// `--store` as a required option.
impl Global {
    pub(crate) fn store(&self) -> Result<Option<String>> {
        self.store
            .clone()
            .map_or_else(|| env_var("INBOX_STORE"), |store| Ok(Some(store)))
    }

    pub(crate) fn table(&self) -> Result<Option<String>> {
        match self
            .table
            .clone()
            .map_or_else(|| env_var("INBOX_TABLE"), |table| Ok(Some(table)))?
        {
            Some(table) if table.len() > MAX_TABLE_BYTES => Err(Failure::usage(format!(
                "the name of the table is too long; the limit is {MAX_TABLE_BYTES} bytes"
            ))),
            table => Ok(table),
        }
    }

    pub(crate) fn log(&self) -> Option<PathBuf> {
        let variable = env::var_os("INBOX_LOG").filter(|path| !path.is_empty());
        self.log.clone().or(variable.map(PathBuf::from))
    }
}

/// Reads an environment variable, and fails if it is not UTF-8. Treating such a value as unset could silently select
/// the wrong table, or serve the web UI without a password.
pub(crate) fn env_var(name: &str) -> Result<Option<String>> {
    let value = env::var_os(name).map(OsString::into_string).transpose();
    value.map_err(|_| Failure::usage(format!("{name} is not UTF-8; set it again")))
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Count the messages of each group: processed, waiting, running and dead
    #[command(after_help = STATS, alias = "status")]
    Stats(Stats),

    /// Show what happened to one message
    #[command(after_help = SHOW)]
    Show(Show),

    /// Find, export, retry, repair or discard messages that failed
    #[command(subcommand)]
    Pending(Pending),

    // Hidden shortcuts for `inbox pending` subcommands, because users often guess these names.
    #[command(hide = true, alias = "dead")]
    List(List),
    #[command(hide = true)]
    Retry(Retry),
    #[command(hide = true)]
    Discard(Discard),

    /// List, run, cancel or pause timers and schedules
    #[command(after_help = timers::HELP, alias = "schedules")]
    Timers(Timers),

    /// List the rate limits that a handler holds back, or end such a hold
    #[command(after_help = timers::HOLDS)]
    Holds {
        #[command(subcommand)]
        command: Option<HoldCommand>,
    },

    /// Pause the consumers or relays of one group, in all processes
    #[command(after_help = PAUSE)]
    Pause,

    /// Let a paused group continue
    #[command(after_help = RESUME)]
    Resume,

    /// Check that messages can be processed, and that the database's settings are safe
    #[command(after_help = "Also warns of work that has been due for an hour.\n\n\
                      Changes nothing. Exit codes: 0 if there are no faults (warnings are possible), 4 if there are.")]
    Check,

    /// Show how far each group has got in the broker's log, or reset that
    #[command(after_help = CHECKPOINTS)]
    Checkpoints {
        #[command(subcommand)]
        command: Option<Checkpoints>,
    },

    /// Serve a web page that shows the messages, with buttons to retry or discard them
    Ui(Ui),

    /// Run a command once per id, even if several machines start it
    #[cfg(unix)]
    #[command(after_help = EXEC)]
    Exec(Exec),

    /// Delete the records of messages that were processed long ago
    #[command(after_help = PURGE)]
    Purge(Purge),

    /// Delete the record of one message, so that its next delivery is processed again
    #[command(after_help = FORGET)]
    Forget(OneMessage),

    /// Create the tables of the inbox, or migrate those of an earlier version
    #[command(after_help = SETUP)]
    Setup(Setup),

    /// Print a script that completes commands and options when you press Tab
    #[command(after_help = "For example, add this line to ~/.bashrc:\n  source <(inbox completions bash)")]
    Completions {
        /// Your shell
        #[arg(conflicts_with = "json")]
        shell: Shell,
    },
}

#[derive(Subcommand)]
pub(crate) enum Checkpoints {
    /// Let purges stop waiting for the checkpoints of one group that no consumer continues
    #[command(after_help = RELEASE)]
    Release {
        /// Only those that have been without a consumer for this long
        #[arg(long, value_name = "AGE", default_value = "1d", value_parser = age)]
        older_than: Duration,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Delete the checkpoints of one group, so that a replay is processed again
    #[command(after_help = RESET)]
    Reset {
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

const CHECKPOINTS: &str = "\
Consumers of Kafka and JetStream keep a checkpoint for each partition. With it, they skip a replay,
and notice if the database has lost commits. A group without records is found only with --group.

NEXT      The first position that the checkpoint does not account for
AGE       How long ago it last accounted for all that was delivered; normally some seconds
STATE     open: a consumer runs, or has crashed. closed: it has finished its work and stopped.
          released: purges do not wait for it
FINISHED  The positions that a replay skips, and the unsurveyed ones, for which purges wait

JSON: group, subscription, partition, next, finished (a list of first and last), unsurveyed,
complete_at, age_seconds, state";

const RELEASE: &str = "\
Use this after you have stopped reading a topic, or renamed a subscription. A replay still skips
what these checkpoints cover. Their other messages can be repeated once the records are purged.
A consumer that continues a checkpoint makes purges wait again.

JSON: group, result, count";

const RESET: &str = "\
After a reset, a replay repeats the effects of all messages whose records are purged, and commits
that the database has lost before are not found. You cannot undo this. Records stay, and running
consumers begin new checkpoints where they are.

JSON: group, result, count";

const PAUSE: &str = "\
Name the group with --group. Within about two seconds, its consumers take no more messages. They
finish those that they have begun, and the others wait. The pause outlasts restarts, until
`inbox resume`. HTTP requests and `inbox exec` are not paused.

JSON: group, result (paused or unchanged), paused_since";

const RESUME: &str = "\
Name the group with --group. Its consumers continue within about two seconds.

JSON: group, result (resumed or unchanged), paused_since (null)";

const STATS: &str = "\
DONE counts processed messages, as long as their records are kept. LAST MINUTE counts those that
were processed, and new ones that have failed. The age in brackets is that of the oldest message.

JSON: group, done, waiting, running, dead, discarded, leased, done_per_minute, failed_per_minute,
per_minute (both, and messages that have not run yet), oldest_done, oldest_waiting, oldest_running,
oldest_dead, is_estimate, is_paused (null if that cannot be read), paused_since";

const SHOW: &str = "\
Says for each group whether it has processed the message, will try again, or has given up,
and why. The payload is only stored until the message is processed.

For an HTTP request, write 'METHOD /PATH KEY' or 'METHOD /PATH KEY CALLER' as the ID.
For a CloudEvent, write 'SOURCE ID'. Until it is processed, its id alone is usually enough.

Exit codes: 0 if a group knows the message, 3 if none does.";

const PURGE: &str = "\
Keep records for longer than a producer can send a second copy of a message. Without checkpoints,
also keep them for longer than the broker can deliver it again, including replays by hand.

The records of messages that still need work are kept. If a group has an open checkpoint, the age
counts back from it. You can press Ctrl-C and continue later. Redis deletes old records by itself.

JSON: group, records, deleted, older_than, cutoff, delay_seconds (caused by an open checkpoint)";

const SETUP: &str = "\
It is safe to interrupt this command, to repeat it, and to run it on several machines at once.
A migration prints its progress to standard error.

JSON: ready, schema_version, migrated_from. With --print-sql: sql";

const FORGET: &str = "\
This does not deliver the message; publish it again for that. To process a dead letter again,
use `inbox pending retry` instead.

No checkpoint skips the next delivery either. If the record is already purged, add --group.";

impl Command {
    pub(crate) const fn is_exec(&self) -> bool {
        #[cfg(unix)]
        return matches!(self, Self::Exec(_));
        #[cfg(not(unix))]
        return false;
    }
}

#[derive(Args)]
pub(crate) struct Stats {
    /// Refresh the numbers every two seconds, until Ctrl-C
    #[arg(long)]
    pub(crate) watch: bool,
}

#[derive(Args)]
pub(crate) struct Show {
    #[command(flatten)]
    pub(crate) message: OneMessage,

    /// Print only the payload, unchanged
    #[arg(long, conflicts_with = "json")]
    pub(crate) payload: bool,

    /// Print only the payload that the message had before `inbox pending repair`
    #[arg(long, conflicts_with_all = ["json", "payload"])]
    pub(crate) original_payload: bool,
}

#[derive(Args)]
pub(crate) struct OneMessage {
    /// The message's id
    pub(crate) id: Id,
}

#[cfg(unix)]
const EXEC: &str = "\
Whichever machine is first runs the command, and the others wait for its result. After a
success, the command never runs again with this id. If it fails, or if its machine crashes, the
next `inbox exec` runs it again.

Example:
  inbox exec \"report-$(date +%F)\" -- /usr/local/bin/send-report --to sales

Exit codes:
  0       The command has succeeded, now or earlier
  75      With --no-wait: another process is running the command
  125     `inbox` itself has failed, for example because the database does not answer
  126     The command is not executable
  127     The command does not exist
  128+N   The command was ended by signal N
  Otherwise, the exit code is that of the command.

The command gets these environment variables:
  INBOX_MESSAGE_ID      The id
  INBOX_ATTEMPT         Greater than 1 if `inbox` was killed while it ran the command before
  INBOX_FENCING_TOKEN   A number that is greater in each attempt

`inbox` ends the command if it receives SIGTERM or Ctrl-C itself, or if it cannot renew its lease
in the database. It sends SIGTERM, and 5 seconds later SIGKILL.
If `inbox` itself is killed, Linux kills the command, but not the processes that the command has
started. `inbox show ID` tells when the command succeeded. Failed runs leave no trace. --group
separates the ids of different teams.
On Redis, ids are remembered for a year.";

#[cfg(unix)]
#[derive(Args)]
pub(crate) struct Exec {
    /// Identifies the run, such as `report-2026-12-01`
    pub(crate) id: Id,

    /// The command and its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) command: Vec<OsString>,

    /// If another process is running the command, exit immediately
    #[arg(long)]
    pub(crate) no_wait: bool,

    /// How long other machines wait if this one crashes. The command itself can take longer
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = seconds)]
    pub(crate) lease: Duration,
}

#[derive(Args)]
pub(crate) struct Purge {
    /// The minimum age, such as `30d`, `12h` or `6months`. `6m` means minutes
    #[arg(long, value_name = "AGE", value_parser = age)]
    pub(crate) older_than: Duration,

    /// Only count the records, and delete nothing
    #[arg(long)]
    pub(crate) dry_run: bool,

    /// On a terminal, do not ask for confirmation of an age below 7 days
    #[arg(long)]
    pub(crate) yes: bool,
}

#[derive(Args)]
pub(crate) struct Setup {
    /// Print the SQL instead, including the migration, for an administrator to run. On MongoDB, print a script for mongosh
    #[arg(long)]
    pub(crate) print_sql: bool,

    /// On PostgreSQL, add functions with which triggers and other languages can enqueue and send
    #[arg(long)]
    pub(crate) sql_functions: bool,
}

#[derive(Args)]
pub(crate) struct Ui {
    /// The address of the page. An address that others can reach needs a password
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8080", value_parser = address)]
    pub(crate) listen: SocketAddr,

    /// A file with the page's password. You can also set INBOX_UI_PASSWORD
    #[arg(long, value_name = "PATH")]
    pub(crate) password_file: Option<PathBuf>,

    /// Only show the messages, and refuse all changes
    #[arg(long)]
    pub(crate) read_only: bool,
}
