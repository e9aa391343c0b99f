//! The options of `inbox timers`.

use clap::{Args, Subcommand};

pub(super) const HELP: &str = "\
Lists schedules, and then timers, with the next one first. A timer that has fired is an ordinary
message, which `inbox pending list` shows until it is processed.

JSON: group, name, subject, next, schedule (null for a timer), request (run, cancel or null), error";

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
}
