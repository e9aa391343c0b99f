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

pub(crate) use self::pending::{Cancel, Choice, Discard, Export, Filter, List, Pending, Repair, Restore, Retry};
pub(crate) use self::timers::{HoldCommand, TimerCommand, Timers};
pub(crate) use self::values::Id;
use self::values::{address, age, seconds};
use crate::failure::{Failure, Result};

/// The default value of `--timeout`.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum length of `--table`, in bytes. The databases have lower limits of their own.
const MAX_TABLE_BYTES: usize = 512;

/// Inspect messages and retry the ones that failed.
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
Common tasks:
  export INBOX_STORE=postgres://billing@db.example.com/shop

  inbox stats                      Check for stuck messages. Dead letters need your attention
  inbox show order-17              See whether a message was processed, and if not, why
  inbox pending list --by-error    See why messages failed
  inbox pending list --by-subject  See what is waiting, and for how long
  inbox pending list --text 1042   Find failed messages that contain an order number
  inbox pending retry --all        Retry all dead letters after fixing the cause
  inbox pause --group billing      Pause a group on all instances, until `inbox resume`
  inbox ui                         Do all of this in a browser

Terms:
  group        A consumer group, such as `billing`. Each group processes every message once
  waiting      The message failed, or is queued behind an earlier one. It runs automatically
  scheduled    The message is not due yet and has never failed, such as a reminder
  running      A consumer is processing a stored message, such as a retry
  dead letter  The message failed too often, and does not run again until you retry it
  discarded    An operator chose not to process the message. Undo with `inbox pending restore`
  leased       `inbox exec` or a lease-based consumer is working on it, or was interrupted
  checkpoint   A group's progress through a Kafka or JetStream log, as stored in its database
  ID           The producer's message id, or the UUID that `inbox` prints. Put `--` before an
               ID that starts with a hyphen

Passwords:
  Other users on this machine can see command-line arguments, so put a URL that contains a
  password in INBOX_STORE. For PostgreSQL, PGPASSWORD and ~/.pgpass also work.
  If --store contains a password, suggested commands replace it with $INBOX_PASSWORD.

Exit codes:
  0    Success
  1    Failure, such as an unreachable database or a retried message that failed again
  2    Invalid usage
  3    No such message, timer, hold or group
  4    `inbox check` found a fault
  130  Interrupted by Ctrl-C (143 for SIGTERM)
  `inbox exec` has its own exit codes; see `inbox exec --help`";

#[derive(Args)]
#[command(next_help_heading = "Options for all commands")]
pub(crate) struct Global {
    /// postgres://USER@HOST/DATABASE, mysql://USER@HOST/DATABASE, sqlite:PATH, redis://HOST,
    /// redis+sentinel://HOST,HOST/NAME, redis+cluster://HOST,HOST, mongodb://HOST,HOST/DATABASE or
    /// mongodb+srv://HOST/DATABASE [default: INBOX_STORE]
    #[arg(long, global = true, value_name = "URL")]
    pub(crate) store: Option<String>,

    /// The table or SCHEMA.TABLE, Redis key prefix, or MongoDB collection [default: INBOX_TABLE]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) table: Option<String>,

    /// Act only on this consumer group. If omitted, `exec` uses a group named exec [default: all groups]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) group: Option<ConsumerGroup>,

    /// Print JSON, one object per line
    #[arg(long, global = true)]
    pub(crate) json: bool,

    /// Timeout for each request to the store [default: 30s]
    #[arg(long, global = true, value_name = "DURATION", value_parser = seconds)]
    pub(crate) timeout: Option<Duration>,

    /// Append an audit log of changes to this file, or `-` for standard error [default: INBOX_LOG]
    #[arg(long, global = true, value_name = "PATH")]
    pub(crate) log: Option<PathBuf>,
}

// Each getter below falls back to an environment variable, such as `INBOX_STORE`. We avoid clap's built-in `env`
// support, because clap's error messages would then show `--store` as a required option.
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
                "the table name is too long; the limit is {MAX_TABLE_BYTES} bytes"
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
    /// Count each group's processed, waiting, running and dead messages
    #[command(after_help = STATS, alias = "status")]
    Stats(Stats),

    /// Show what happened to one message
    #[command(after_help = SHOW)]
    Show(Show),

    /// List, export, retry, repair, discard or cancel failed messages and jobs
    #[command(subcommand)]
    Pending(Pending),

    // Hidden shortcuts for `inbox pending` subcommands, because users often guess these names.
    #[command(hide = true, alias = "dead")]
    List(List),
    #[command(hide = true)]
    Retry(Retry),
    #[command(hide = true)]
    Discard(Discard),
    #[command(hide = true)]
    Cancel(Cancel),

    /// List, run, cancel or pause timers and schedules
    #[command(after_help = timers::HELP, alias = "schedules")]
    Timers(Timers),

    /// List or end holds (temporary pauses of all messages that share a rate limit)
    #[command(after_help = timers::HOLDS)]
    Holds {
        #[command(subcommand)]
        command: Option<HoldCommand>,
    },

    /// Pause a group's consumers or relays on all instances
    #[command(after_help = PAUSE)]
    Pause,

    /// Resume a paused group
    #[command(after_help = RESUME)]
    Resume,

    /// Check that messages can be processed and that the database settings are safe
    #[command(after_help = "Also warns about messages and timers that are an hour overdue.\n\n\
                      Makes no changes. Exit codes: 4 if there are faults, otherwise 0 (even with warnings).")]
    Check,

    /// Show or manage checkpoints, which record how far each group has read the broker's log
    #[command(after_help = CHECKPOINTS)]
    Checkpoints {
        #[command(subcommand)]
        command: Option<Checkpoints>,
    },

    /// Serve a web UI for browsing, retrying and discarding messages
    Ui(Ui),

    /// Run a command once per id, even if several machines start it
    #[cfg(unix)]
    #[command(after_help = EXEC)]
    Exec(Exec),

    /// Delete old records of processed messages
    #[command(after_help = PURGE)]
    Purge(Purge),

    /// Delete a message's record, so that its next delivery is processed again
    #[command(after_help = FORGET)]
    Forget(OneMessage),

    /// Create the inbox tables, or migrate them from an earlier version
    #[command(after_help = SETUP)]
    Setup(Setup),

    /// Print a shell completion script
    #[command(after_help = "For example, add this line to ~/.bashrc:\n  source <(inbox completions bash)")]
    Completions {
        /// The shell to generate completions for
        #[arg(conflicts_with = "json")]
        shell: Shell,
    },
}

#[derive(Subcommand)]
pub(crate) enum Checkpoints {
    /// Stop purges from waiting for a group's abandoned checkpoints
    #[command(after_help = RELEASE)]
    Release {
        /// Only release checkpoints that no consumer has updated for this long
        #[arg(long, value_name = "AGE", default_value = "1d", value_parser = age)]
        older_than: Duration,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Delete a group's checkpoints, so that replayed messages are processed again
    #[command(after_help = RESET)]
    Reset {
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

const CHECKPOINTS: &str = "\
Kafka and JetStream consumers store a checkpoint for each partition. They use it to skip messages
that the broker replays, and to detect commits that the database has lost. If a group has no
records, pass --group to see its checkpoints.

NEXT      The first log position that the checkpoint does not account for yet
AGE       Time since the checkpoint last accounted for every delivery; normally a few seconds
STATE     open: a consumer is running, or crashed. closed: the consumer shut down cleanly.
          released: purges no longer wait for this checkpoint
FINISHED  The positions that are skipped in a replay. Unsurveyed positions may have been processed
          but are not in the checkpoint yet, so purges keep their records

JSON: group, subscription, partition, next, finished (a list of first and last), unsurveyed,
complete_at, age_seconds, state";

const RELEASE: &str = "\
Use this after you stop consuming a topic or rename a subscription. A replay still skips the
messages that the released checkpoints cover, but other messages become dead letters once their
records are purged. If checkpoints are off, they can be processed again. If a consumer resumes a
released checkpoint, purges wait for it again.

JSON: group, result, count";

const RESET: &str = "\
This cannot be undone. After a reset, a replay repeats the effects of every message whose record
has been purged, and commits that the database lost before the reset go undetected. Records are
kept, and running consumers start new checkpoints at their current positions.

JSON: group, result, count";

const PAUSE: &str = "\
Requires --group. Within about two seconds, the group's consumers stop starting new messages.
Messages in progress finish, and the rest wait. The group stays paused across restarts, until you
run `inbox resume`. HTTP requests and `inbox exec` are not affected.

JSON: group, result (paused or unchanged), paused_since";

const RESUME: &str = "\
Requires --group. The group's consumers resume within about two seconds.

JSON: group, result (resumed or unchanged), paused_since (null)";

const STATS: &str = "\
DONE counts processed messages whose records have not been purged. LAST MINUTE counts the messages
processed in the last minute, and the new messages that failed in it. The age in parentheses is the
age of the oldest message.

JSON: group, done, waiting, running, dead, discarded, leased, done_per_minute, failed_per_minute,
per_minute (done, failed and not yet run), oldest_done, oldest_waiting, oldest_running,
oldest_dead, is_estimate, is_paused (null if unreadable), paused_since";

const SHOW: &str = "\
For each group, shows whether the message was processed, will be retried or is a dead letter, and
why. The payload is stored only until the message is processed.

For an HTTP request, use 'METHOD /PATH KEY' or 'METHOD /PATH KEY CALLER' as the ID.
For a CloudEvent, use 'SOURCE ID'. While the event is pending, its id alone usually works too.

Exit codes: 0 if any group has the message, 3 if none does.";

const PURGE: &str = "\
Keep records for longer than a producer might take to send a duplicate. Without checkpoints, also
keep them for longer than the broker might redeliver a message, including manual replays.

Records of pending messages are kept, unless they were discarded longer ago than --older-than. If a
group has an open checkpoint, the age is measured from that checkpoint instead of from now. It is
safe to press Ctrl-C and rerun the command later.

JSON: group, records, deleted, older_than, cutoff, delay_seconds (caused by an open checkpoint)";

const SETUP: &str = "\
It is safe to interrupt this command, rerun it, or run it on several machines at once.
Migration progress is printed to standard error.

JSON: ready, schema_version, migrated_from. With --print-sql: sql";

const FORGET: &str = "\
This does not redeliver the message; you must publish it again. To reprocess a dead letter, use
`inbox pending retry` instead.

The next delivery is processed even if a checkpoint covers it. If the record has already been
purged, pass --group.";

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
    /// Refresh every two seconds, until Ctrl-C
    #[arg(long)]
    pub(crate) watch: bool,
}

#[derive(Args)]
pub(crate) struct Show {
    #[command(flatten)]
    pub(crate) message: OneMessage,

    /// Print only the raw payload
    #[arg(long, conflicts_with = "json")]
    pub(crate) payload: bool,

    /// Print only the payload as it was before `inbox pending repair`
    #[arg(long, conflicts_with_all = ["json", "payload"])]
    pub(crate) original_payload: bool,
}

#[derive(Args)]
pub(crate) struct OneMessage {
    /// The message id
    pub(crate) id: Id,
}

#[cfg(unix)]
const EXEC: &str = "\
The first machine to arrive runs the command, and the others wait for its result. Once the command
has succeeded, it never runs again with this id. If it fails or its machine crashes, the next
`inbox exec` runs it again.

Example:
  inbox exec \"report-$(date +%F)\" -- /usr/local/bin/send-report --to sales

Exit codes:
  0       The command succeeded, now or in an earlier run
  75      Another process is running the command (with --no-wait)
  125     `inbox` itself failed, for example because the database is unreachable
  126     The command is not executable
  127     The command was not found
  128+N   The command was terminated by signal N
  Any other exit code is the command's own.

Environment variables set for the command:
  INBOX_MESSAGE_ID      The id
  INBOX_ATTEMPT         Greater than 1 if `inbox` was killed during an earlier run of the command
  INBOX_FENCING_TOKEN   A number that increases with each attempt

If `inbox` receives SIGTERM or Ctrl-C, or cannot renew its lease in the database, it sends the
command SIGTERM, followed by SIGKILL after 5 seconds. If `inbox` itself is killed, Linux kills the
command, but not the command's subprocesses.

`inbox show ID` shows when the command succeeded. Failed runs are not recorded. Use --group to keep
different teams' ids apart.";

#[cfg(unix)]
#[derive(Args)]
pub(crate) struct Exec {
    /// A unique id for the job, such as `report-2026-12-01`
    pub(crate) id: Id,

    /// The command and its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) command: Vec<OsString>,

    /// Exit immediately if another process is running the command
    #[arg(long)]
    pub(crate) no_wait: bool,

    /// How long other machines wait to take over if this one crashes. Does not limit the command's run time
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = seconds)]
    pub(crate) lease: Duration,
}

#[derive(Args)]
pub(crate) struct Purge {
    /// Delete records older than this, such as `30d`, `12h` or `6months`. Note that `6m` is 6 minutes
    #[arg(long, value_name = "AGE", value_parser = age)]
    pub(crate) older_than: Duration,

    /// Count the records without deleting them
    #[arg(long)]
    pub(crate) dry_run: bool,

    /// Do not ask for confirmation. By default, a terminal user is asked if --older-than is below 7 days
    #[arg(long)]
    pub(crate) yes: bool,
}

#[derive(Args)]
pub(crate) struct Setup {
    /// Print the setup and migration SQL instead of running it. For MongoDB, print a mongosh script
    #[arg(long)]
    pub(crate) print_sql: bool,

    /// Also create SQL functions that let triggers and other languages enqueue and send messages (PostgreSQL only)
    #[arg(long)]
    pub(crate) sql_functions: bool,
}

#[derive(Args)]
pub(crate) struct Ui {
    /// The address to listen on. A non-loopback address requires a password
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8080", value_parser = address)]
    pub(crate) listen: SocketAddr,

    /// Read the web UI's password from this file instead of INBOX_UI_PASSWORD
    #[arg(long, value_name = "PATH")]
    pub(crate) password_file: Option<PathBuf>,

    /// Admit every user of this machine. By default, the web UI requires its password, or a link that it prints
    #[arg(long)]
    pub(crate) no_login: bool,

    /// Show messages, but reject all changes
    #[arg(long)]
    pub(crate) read_only: bool,
}
