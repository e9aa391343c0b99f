//! The options of `inbox pending`.

use std::ops::Range;
use std::path::PathBuf;
use std::time::SystemTime;

use clap::{Args, Subcommand, ValueEnum};
use inbox::{PendingFilter, PendingState, Snapshot, input};

use super::values::{Id, period, time};

#[derive(Subcommand)]
pub(crate) enum Pending {
    /// List the messages that still need work, oldest first
    List(List),

    /// Count the messages that `list` would show
    #[command(after_help = "JSON: group, count")]
    Count(Filter),

    /// Print whole messages as lines of JSON
    Export(Export),

    /// Process failed messages again, now
    Retry(Retry),

    /// Retry one message with a corrected payload
    Repair(Repair),

    /// Discard failed messages, so that they are no longer processed
    Discard(Discard),

    /// Undo a discard: the messages are dead letters again, or wait again
    Restore(Restore),
}

const LIST: &str = "\
`inbox --help` explains the states.

JSON: id, message_id (the producer's own text), group, state, attempts, error, subject,
available_at, created_at, is_scheduled. With --by-error: group, error, example, count, oldest,
shown. With --blocked: the message that blocks, ordering_key, behind";

const RETRY: &str = "\
The running consumers process the messages, and count their attempts from 1 again. This command
waits for the results, for at most 5 seconds.

Without an ID or a state, it selects among the dead letters. Scheduled messages run early only if
you give their IDs, --scheduled or --due-before.

JSON: group, result, count, and without --no-wait: processed, running, waiting, discarded, failed,
error

Exit codes: 0 if the messages will be processed, 1 if some have failed again or were held back,
3 if there is no such message.";

const DISCARD: &str = "\
Without an ID or a state, this selects among the dead letters. If the messages are delivered again,
they are skipped. It prints the command that undoes this, which works until a purge deletes them.";

const RESTORE: &str = "\
The store does not keep the earlier state of a discarded message. Without --to, a message that has an
error becomes a dead letter, and one that has never failed waits again. A message that waits again is
due at once, even if it was delayed. A dead letter no longer blocks its ordering key.

JSON: group, result, count";

const EXPORT: &str = "\
JSON: as for `list`, and origin, ordering_key, published_at, headers, payload, original_payload.
Bytes that are not UTF-8 become {\"base64\": TEXT}.";

const REPAIR: &str = "\
Example:
  inbox show order-17 --payload > order.json
  edit order.json
  inbox pending repair order-17 --payload order.json

The payload can have 4 MiB. If it was JSON, it must stay JSON, with at most 100 levels. If it was
UTF-8, a file with a byte order mark is converted, and other encodings are refused. Until the
message is processed, `inbox show ID --original-payload` prints the original. The output and the
exit codes are those of `inbox pending retry`.";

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

    /// Only messages that wait for their next attempt. `retry` leaves out the scheduled ones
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
    /// The id, error or payload contains TEXT, in upper or lower case
    #[arg(long, value_name = "TEXT", value_parser = input::search_text)]
    text: Option<String>,

    /// The error contains TEXT
    #[arg(long, value_name = "TEXT", value_parser = input::search_text)]
    error: Option<String>,

    /// The error belongs to exactly this row of `pending list --by-error`
    #[arg(long, value_name = "ERROR")]
    error_group: Option<String>,

    /// The message has exactly this subject, topic or routing key
    #[arg(long)]
    subject: Option<String>,

    /// The message has exactly this ordering key
    #[arg(long, value_name = "KEY")]
    pub(crate) ordering_key: Option<String>,

    /// It first failed, or began to wait, at TIME or later: `2026-12-01T14:30` (UTC), or `2h` ago
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(crate) since: Option<SystemTime>,

    /// It first failed, or began to wait, before TIME
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<SystemTime>,

    /// It waits or is scheduled, and is due before TIME by the store's clock
    #[arg(long, value_name = "TIME", value_parser = time)]
    due_before: Option<SystemTime>,

    /// It was discarded in this period, such as `10m..` for the last ten minutes
    #[arg(long, value_name = "TIME..TIME", value_parser = period)]
    discarded_at: Option<Range<SystemTime>>,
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
            (conditions.due_before.is_some(), PendingState::Waiting),
        ];
        let chosen = states
            .into_iter()
            .find_map(|(is_chosen, state)| is_chosen.then_some(state));
        let mut filter = PendingFilter::new();
        filter.states = chosen.map_or_else(|| default_states.into(), |state| vec![state]);
        filter.scheduled = state.scheduled.then_some(true);
        filter.text.clone_from(&conditions.text);
        filter.error.clone_from(&conditions.error);
        filter.error_group.clone_from(&conditions.error_group);
        filter.subject.clone_from(&conditions.subject);
        filter.ordering_key.clone_from(&conditions.ordering_key);
        filter.due_before = conditions.due_before;
        filter.discarded_at.clone_from(&conditions.discarded_at);
        (filter.since, filter.until) = (conditions.since, conditions.until);
        filter
    }
}

#[derive(Args)]
#[command(after_help = LIST)]
pub(crate) struct List {
    /// Count the dead letters, or the messages in the state that you name, by error. A `*` replaces ids, numbers, addresses and quoted values
    #[arg(long)]
    pub(crate) by_error: bool,

    /// List blocked ordering keys: which message blocks each, and how many wait for it
    #[arg(long, conflicts_with_all = ["by_error", "state", "text", "error", "error_group", "subject"])]
    #[arg(conflicts_with_all = ["since", "until", "due_before", "discarded_at"])]
    pub(crate) blocked: bool,

    /// Show at most N messages (or errors) of each group
    #[arg(long, value_name = "N", default_value = "100", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) limit: u32,

    #[command(flatten)]
    pub(crate) filter: Filter,
}

#[derive(Args)]
#[command(after_help = EXPORT)]
pub(crate) struct Export {
    /// The messages' ids [default: all that `list` would show]
    #[arg(value_name = "ID", conflicts_with_all = ["conditions", "state"])]
    pub(crate) ids: Vec<Id>,

    #[command(flatten)]
    pub(crate) filter: Filter,
}

#[derive(Args)]
pub(crate) struct Choice {
    /// The messages' ids
    #[arg(value_name = "ID", required_unless_present_any = ["all", "conditions"])]
    #[arg(conflicts_with_all = ["all", "conditions", "state"])]
    pub(crate) ids: Vec<Id>,

    /// All messages in the state, without another condition
    #[arg(long)]
    pub(crate) all: bool,

    /// Only show which messages would change
    #[arg(long)]
    pub(crate) dry_run: bool,

    /// Change exactly the messages that --dry-run or --by-error has shown with this code, or none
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

    /// Also retry messages whose error says that effects may be stored. You know that none is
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
    /// The state that the messages get
    #[arg(long, value_name = "STATE")]
    pub(crate) to: Option<RestoreState>,

    #[command(flatten)]
    pub(crate) choice: Choice,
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
    /// The message's id
    pub(crate) id: Id,

    /// The file with the corrected payload, or `-` for standard input
    #[arg(long, value_name = "PATH")]
    pub(crate) payload: PathBuf,

    /// Only check the payload, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,

    /// Do not wait for the result
    #[arg(long)]
    pub(crate) no_wait: bool,
}
