//! The options of `inbox timers` and `inbox holds`.

use clap::{Args, Subcommand};

pub(super) const HELP: &str = "\
Lists schedules, and then timers, with the next one first. A timer that has fired is an ordinary
message, which `inbox pending list` shows until it is processed.

JSON: group, name, subject, next, schedule (null for a timer), request (run, cancel or null), error";

const EXPORT: &str = "\
Prints all timers and requested runs that have not fired, whatever --limit is. Schedules have no
payload, so they are left out.

JSON: group, name, message_id, subject, ordering_key, headers, payload, request, error.
Bytes that are not UTF-8 become {\"base64\": TEXT}.";

const PAUSE: &str = "\
Name the group with --group. Its consumers fire no more timers and enqueue no more runs, but process
all other messages. The pause outlasts restarts, until `inbox timers resume`.

JSON: group, result (paused or unchanged), paused_since";

const RESUME: &str = "\
Name the group with --group. Timers that are due then fire, and each schedule applies its policy for
missed runs.

JSON: group, result (resumed or unchanged), paused_since (null)";

pub(super) const HOLDS: &str = "\
A handler can hold back all messages under its rate limit, for example after the HTTP status 429.
This lists the holds that have not ended.

JSON: group, id, scope, until, reason";

#[derive(Args)]
pub(crate) struct Timers {
    #[command(subcommand)]
    pub(crate) command: Option<TimerCommand>,

    /// List at most this many per group
    #[arg(long, value_name = "NUMBER", default_value_t = 50)]
    pub(crate) limit: usize,
}

#[derive(Subcommand)]
pub(crate) enum TimerCommand {
    /// Show one timer or schedule
    Show {
        /// The name that the application gave it
        name: String,
    },
    /// Print timers with their headers and payloads as lines of JSON
    #[command(after_help = EXPORT)]
    Export,
    /// Fire a timer now, or give a schedule an additional run
    Run {
        /// The name that the application gave it
        name: String,
    },
    /// Cancel a timer, or skip the next run of a schedule. Only a deployment removes a schedule
    Cancel {
        /// The name that the application gave it
        name: String,
    },
    /// Pause the timers and schedules of one group, but not its other messages
    #[command(after_help = PAUSE)]
    Pause,
    /// Let paused timers and schedules continue
    #[command(after_help = RESUME)]
    Resume,
}

#[derive(Subcommand)]
pub(crate) enum HoldCommand {
    /// End a hold, so that its messages run at the limit's rate again
    #[command(after_help = "JSON: group, id, result (ended)")]
    End {
        /// The id that `inbox holds` shows
        id: String,
    },
}
