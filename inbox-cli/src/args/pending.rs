//! The options of `inbox pending`.

use std::ops::Range;
use std::path::PathBuf;
use std::time::SystemTime;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand, ValueEnum};
use inbox::{PendingFilter, PendingState, Priority, Snapshot, input};

use super::values::{Id, period, time};

#[derive(Subcommand)]
pub(crate) enum Pending {
    /// List pending messages, oldest first
    List(List),

    /// Count the messages that `list` would show
    #[command(after_help = "JSON: group, count")]
    Count(Filter),

    /// Export messages with their headers and payloads as JSON Lines
    Export(Export),

    /// Retry failed messages now
    Retry(Retry),

    /// Retry one message with a corrected payload
    Repair(Repair),

    /// Discard failed messages, so that they are not processed
    Discard(Discard),

    /// Undo a discard, making the messages dead letters or waiting again
    Restore(Restore),

    /// Cancel a job for good, even if it is running
    Cancel(Cancel),
}

const LIST: &str = "\
See `inbox --help` for the meaning of each state.

JSON: id, message_id (the producer's original id), group, state, attempts, error, subject,
available_at, created_at, is_scheduled, blocks_key, priority, progress. With --by-error: group,
error, example, count, oldest, shown. With --by-subject: group, subject, filter (the value for
--subject that selects only this subject), count, scheduled, oldest. With --blocked: the fields of
the blocking message, ordering_key, behind";

const RETRY: &str = "\
Makes the messages due now, so that running consumers process them, starting again at attempt 1.
Waits up to 5 seconds for the results.

Unless you pass IDs or a state, only dead letters are selected. Scheduled messages run early only
if you select them by ID, or with --scheduled or --due-before.

JSON: group, result, count, and without --no-wait: processed, running, waiting, discarded, failed,
error

Exit codes: 0 if the messages were or will be processed, 1 if any failed again or were held back
(see --effects-checked), 3 if there is no such message.";

const DISCARD: &str = "\
Unless you pass IDs or a state, only dead letters are selected. Redeliveries of a discarded message
are skipped. Prints an undo command, which works until a purge deletes the messages.";

const RESTORE: &str = "\
A waiting message gets its due time back, and a dead letter blocks its ordering key again if it did
before. If version 0.2.0 discarded a message, it is due immediately if it never failed, and is
otherwise a dead letter that blocks nothing.

JSON: group, result, count";

const CANCEL: &str = "\
Deletes the message and its payload, and records it as canceled. Its id stays used, and no handler
or failure handler runs. Unlike a discard, this also stops a running job, and cannot be undone.

A running step is dropped when its lease is next renewed, by default within 10 seconds. A handler
whose transaction has begun may still commit, and the command then fails.

JSON: id, group, result, was_dequeued (whether its step may have run)

Exit codes: 0 if the message was canceled, 3 if it has already ended or there is no such message.";

const EXPORT: &str = "\
JSON: the fields of `list` except is_scheduled and progress, plus origin, ordering_key,
published_at, headers, payload and original_payload. Values that are not UTF-8 are encoded as
{\"base64\": TEXT}.";

const REPAIR: &str = "\
Example:
  inbox show order-17 --payload > order.json
  edit order.json
  inbox pending repair order-17 --payload order.json

The new payload can be up to 4 MiB. If the original was JSON, the new payload must be JSON too,
nested at most 100 levels deep. If the original was UTF-8, a file with a byte order mark is
converted to UTF-8, and other encodings are rejected.

Until the message is processed, `inbox show ID --original-payload` prints the original. The output
and exit codes are the same as for `inbox pending retry`.";

#[derive(Args)]
#[command(next_help_heading = "Options that select messages")]
pub(crate) struct Filter {
    #[command(flatten)]
    state: State,

    #[command(flatten)]
    pub(crate) conditions: Conditions,
}

#[derive(Args)]
#[group(id = "state", multiple = false)]
#[allow(clippy::struct_excessive_bools, reason = "each is an option")]
struct State {
    /// Only dead letters
    #[arg(long)]
    dead: bool,

    /// Only messages waiting for their next attempt. `retry` excludes scheduled messages
    #[arg(long)]
    waiting: bool,

    /// Only waiting messages that have never failed and are not due yet, such as reminders
    #[arg(long)]
    scheduled: bool,

    /// Only messages that are being processed
    #[arg(long)]
    running: bool,

    /// Only discarded messages
    #[arg(long)]
    discarded: bool,
}

#[derive(Args)]
#[group(id = "conditions")]
pub(crate) struct Conditions {
    /// Only messages that wait for a consumer with their route, or for one that reads their source
    #[arg(long, conflicts_with_all = ["dead", "scheduled", "running", "discarded", "discarded_at"])]
    no_consumer: bool,

    /// Only messages whose id, error or payload contains TEXT (case-insensitive)
    #[arg(long, value_name = "TEXT", value_parser = input::search_text)]
    text: Option<String>,

    /// Only messages whose error contains TEXT
    #[arg(long, value_name = "TEXT", value_parser = input::search_text)]
    error: Option<String>,

    /// Only messages whose error matches this pattern. Copy the pattern exactly from `pending list --by-error`
    #[arg(long, value_name = "ERROR")]
    error_group: Option<String>,

    /// Only messages whose subject, topic or routing key matches this pattern, such as 'mail.*'. `*` matches one
    /// dot-separated segment, and a trailing `>` matches one or more. `\*` and `\>` match the characters themselves
    #[arg(long)]
    pub(crate) subject: Option<String>,

    /// Only messages with exactly this ordering key
    #[arg(long, value_name = "KEY")]
    pub(crate) ordering_key: Option<String>,

    /// Only messages with this priority. Messages from a broker are normal
    #[arg(long, value_parser = priority())]
    priority: Option<Priority>,

    /// Only jobs that were enqueued with exactly this fairness key
    #[arg(long, value_name = "KEY")]
    tenant: Option<String>,

    /// Only messages that first failed or started waiting at or after TIME, such as `2026-12-01T14:30` (UTC) or `2h`
    /// (two hours ago)
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(crate) since: Option<SystemTime>,

    /// Only messages that first failed or started waiting before TIME
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<SystemTime>,

    /// Only waiting or scheduled messages that are due before TIME, by the store's clock
    #[arg(long, value_name = "TIME", value_parser = time)]
    due_before: Option<SystemTime>,

    /// Only messages discarded in this time range, such as `10m..` for the last ten minutes
    #[arg(long, value_name = "TIME..TIME", value_parser = period)]
    discarded_at: Option<Range<SystemTime>>,
}

fn priority() -> impl TypedValueParser<Value = Priority> {
    let by_name = |name: String| Priority::ALL.into_iter().find(|priority| priority.as_str() == name);
    PossibleValuesParser::new(Priority::ALL.map(Priority::as_str)).try_map(move |name| by_name(name).ok_or("unknown"))
}

impl Filter {
    /// Builds the store filter from the options. Uses `default_states` unless an option selects or implies a state.
    pub(crate) fn with_default_states(&self, default_states: &[PendingState]) -> PendingFilter {
        let Self { state, conditions } = self;
        let states = [
            (state.dead, PendingState::Dead),
            (state.waiting || state.scheduled, PendingState::Waiting),
            (state.running, PendingState::Running),
            (
                state.discarded || conditions.discarded_at.is_some(),
                PendingState::Discarded,
            ),
            (
                conditions.due_before.is_some() || conditions.no_consumer,
                PendingState::Waiting,
            ),
        ];
        let chosen = states
            .into_iter()
            .find_map(|(is_chosen, state)| is_chosen.then_some(state));
        let mut filter = PendingFilter::new();
        filter.states = chosen.map_or_else(|| default_states.into(), |state| vec![state]);
        filter.scheduled = state.scheduled.then_some(true);
        filter.skipped = conditions.no_consumer.then_some(true);
        filter.text.clone_from(&conditions.text);
        filter.error.clone_from(&conditions.error);
        filter.error_group.clone_from(&conditions.error_group);
        filter.subject.clone_from(&conditions.subject);
        filter.ordering_key.clone_from(&conditions.ordering_key);
        filter.priority = conditions.priority;
        filter.tenant.clone_from(&conditions.tenant);
        filter.due_before = conditions.due_before;
        filter.discarded_at.clone_from(&conditions.discarded_at);
        (filter.since, filter.until) = (conditions.since, conditions.until);
        filter
    }
}

#[derive(Args)]
#[command(after_help = LIST)]
pub(crate) struct List {
    /// Count dead letters (or messages in the selected state) by error. Ids, numbers, addresses and quoted values in
    /// errors are replaced with `*`
    #[arg(long)]
    pub(crate) by_error: bool,

    /// Count waiting messages (or messages in the selected state) by subject, most common first
    #[arg(long, conflicts_with_all = ["by_error", "blocked"])]
    pub(crate) by_subject: bool,

    /// List blocked ordering keys, each with its blocking message and the number of messages behind it
    #[arg(long, conflicts_with_all = ["by_error", "state", "text", "error", "error_group", "subject"])]
    #[arg(conflicts_with_all = ["since", "until", "due_before", "discarded_at", "no_consumer", "priority", "tenant"])]
    pub(crate) blocked: bool,

    /// Show at most N messages (or errors or subjects) per group
    #[arg(long, value_name = "N", default_value = "100", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) limit: u32,

    #[command(flatten)]
    pub(crate) filter: Filter,
}

#[derive(Args)]
#[command(after_help = EXPORT)]
pub(crate) struct Export {
    /// Message ids [default: all that `list` would show]
    #[arg(value_name = "ID", conflicts_with_all = ["conditions", "state"])]
    pub(crate) ids: Vec<Id>,

    #[command(flatten)]
    pub(crate) filter: Filter,
}

#[derive(Args)]
pub(crate) struct Choice {
    /// Message ids
    #[arg(value_name = "ID", required_unless_present_any = ["all", "conditions"])]
    #[arg(conflicts_with_all = ["all", "conditions", "state"])]
    pub(crate) ids: Vec<Id>,

    /// Select all messages in the state, with no further filter
    #[arg(long)]
    pub(crate) all: bool,

    /// Show which messages would change, without changing them
    #[arg(long)]
    pub(crate) dry_run: bool,

    /// Change only the messages that you previewed with --dry-run or --by-error. CODE is the checksum that the preview
    /// printed. If the messages have changed since the preview, do nothing
    #[arg(long, value_name = "CODE")]
    pub(crate) shown: Option<Snapshot>,

    #[command(flatten)]
    pub(crate) filter: Filter,
}

#[derive(Args)]
#[command(after_help = RETRY, override_usage = "\
inbox pending retry [OPTIONS] ID...
       inbox pending retry [OPTIONS] --all
       inbox pending retry [OPTIONS] --error TEXT")]
pub(crate) struct Retry {
    /// Do not wait for the results
    #[arg(long)]
    pub(crate) no_wait: bool,

    /// Also retry messages whose error warns that their effects may already be stored. A retry would repeat those
    /// effects, so first verify that none are stored
    #[arg(long)]
    pub(crate) effects_checked: bool,

    #[command(flatten)]
    pub(crate) choice: Choice,
}

#[derive(Args)]
#[command(after_help = DISCARD, override_usage = "\
inbox pending discard [OPTIONS] ID...
       inbox pending discard [OPTIONS] --all
       inbox pending discard [OPTIONS] --error TEXT")]
pub(crate) struct Discard {
    /// Do not ask for confirmation
    #[arg(long)]
    pub(crate) yes: bool,

    #[command(flatten)]
    pub(crate) choice: Choice,
}

#[derive(Args)]
#[command(after_help = RESTORE)]
pub(crate) struct Restore {
    /// The state to restore the messages to
    #[arg(long, value_name = "STATE")]
    pub(crate) to: Option<RestoreState>,

    #[command(flatten)]
    pub(crate) choice: Choice,
}

#[derive(Args)]
#[command(after_help = CANCEL)]
pub(crate) struct Cancel {
    /// The message id
    pub(crate) id: Id,

    /// Do not ask for confirmation
    #[arg(long)]
    pub(crate) yes: bool,
}

/// The states to which `restore --to` can return a discarded message.
#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum RestoreState {
    Dead,
    Waiting,
}

impl From<RestoreState> for PendingState {
    fn from(state: RestoreState) -> Self {
        match state {
            RestoreState::Dead => Self::Dead,
            RestoreState::Waiting => Self::Waiting,
        }
    }
}

#[derive(Args)]
#[command(after_help = REPAIR)]
pub(crate) struct Repair {
    /// The message id
    pub(crate) id: Id,

    /// The file that contains the corrected payload, or `-` for standard input
    #[arg(long, value_name = "PATH")]
    pub(crate) payload: PathBuf,

    /// Validate the payload without changing the message
    #[arg(long)]
    pub(crate) dry_run: bool,

    /// Do not wait for the result
    #[arg(long)]
    pub(crate) no_wait: bool,
}
