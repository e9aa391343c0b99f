//! Renders a group's checkpoints: its progress in each partition of the broker's log.

use inbox_core::operators::Unsurveyed;
use inbox_core::{Checkpoint, Result};
use maud::{Markup, html};

use crate::html::{count, number, relative, short};

/// Maximum number of checkpoints to list.
const MAX_CHECKPOINTS: usize = 50;

/// Maximum number of finished ranges to list per checkpoint.
const MAX_RANGES: usize = 3;

pub(super) fn section(checkpoints: Result<Vec<Checkpoint>>) -> Markup {
    let content = match checkpoints {
        Ok(checkpoints) if checkpoints.is_empty() => return html! {},
        Ok(checkpoints) => table(checkpoints),
        Err(error) => html! { p.quiet { "They cannot be read: " (error) "." } },
    };
    html! { section #checkpoints { h2 { "Checkpoints" } (content) } }
}

fn table(mut checkpoints: Vec<Checkpoint>) -> Markup {
    let left_out = checkpoints.len().saturating_sub(MAX_CHECKPOINTS);
    if left_out > 0 {
        // There are too many to list, so put the oldest open checkpoints first. A checkpoint stays open until its
        // consumer stops with no unfinished messages, so an old open one may mean a crashed or stuck consumer.
        checkpoints.sort_by_key(|checkpoint| (!checkpoint.is_open || checkpoint.is_released, checkpoint.complete_at));
        checkpoints.truncate(MAX_CHECKPOINTS);
    }
    html! {
        p.quiet {
            "A replay skips the finished positions. If an open checkpoint is old, its consumer has crashed or is stuck, "
            "and purges wait for it."
        }
        table {
            thead {
                tr {
                    th scope="col" { "Partition" }
                    th.number scope="col" { "Next" }
                    th.number.wide scope="col" { "Finished" }
                    th scope="col" { "Up to date" }
                }
            }
            tbody { @for checkpoint in &checkpoints { (row(checkpoint)) } }
        }
        @if left_out > 0 {
            p.quiet {
                "Not shown here: " (count(left_out as u64, "newer or closed checkpoint")) ". "
                code { "inbox checkpoints" } " lists all."
            }
        }
    }
}

fn row(checkpoint: &Checkpoint) -> Markup {
    let ranges = checkpoint.finished.iter().count();
    let earlier = ranges.saturating_sub(MAX_RANGES);
    html! {
        tr {
            th scope="row" { (short(&checkpoint.partition)) p.quiet { (short(&checkpoint.subscription)) } }
            td.number { (number(checkpoint.next)) }
            td.number.wide {
                @if ranges == 0 { span.quiet { "none" } }
                @if earlier > 0 { div.quiet { (count(earlier as u64, "earlier range")) } }
                @for range in checkpoint.finished.iter().skip(earlier) {
                    div { (number(range.start)) " to " (number(range.end.saturating_sub(1))) }
                }
                @if let Some(Unsurveyed { positions, .. }) = &checkpoint.unsurveyed {
                    div.quiet { "unsurveyed: " (number(positions.start)) " to " (number(positions.end.saturating_sub(1))) }
                }
            }
            td { (relative(checkpoint.complete_at)) p.quiet { (checkpoint.state()) } }
        }
    }
}
