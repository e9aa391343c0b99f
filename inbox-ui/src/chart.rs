//! The bar chart of a group's throughput over the last hour.

use std::fmt::Write as _;

use inbox_core::GroupStats;
use maud::{Markup, html};

use crate::html::{count, number};

const HEIGHT: f64 = 20.0;

/// Draws one bar per minute, newest on the right. Failed messages are stacked on top of processed messages.
pub(crate) fn chart(stats: &GroupStats) -> Markup {
    let (done, failed) = (&stats.done_per_minute, &stats.failed_per_minute);
    let totals: Vec<u64> = done.iter().zip(failed).map(|(done, failed)| done + failed).collect();
    let max = totals.iter().copied().max().unwrap_or(0).max(1);
    html! {
        svg.chart viewBox="0 0 60 20" preserveAspectRatio="none" role="img" {
            title {
                "In the last hour: " (count(done.iter().sum(), "message")) " done, " (number(failed.iter().sum()))
                " failed, at most " (number(max)) " in a minute"
            }
            path d=(bars(done, &totals, max, Part::Lower)) {}
            path.failed d=(bars(failed, &totals, max, Part::Upper)) {}
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Lower,
    Upper,
}

/// Returns the SVG path for one layer of the stacked bar chart, which has one bar per minute.
///
/// - `amounts` holds this layer's count for each minute.
/// - `totals` holds the sum of both layers for each minute.
/// - `max` is the count that fills the chart's height.
fn bars(amounts: &[u64], totals: &[u64], max: u64, part: Part) -> String {
    #[expect(clippy::cast_precision_loss, reason = "a chart has few pixels")]
    let height = |amount: u64| (amount as f64 / max as f64 * HEIGHT).max(1.0);
    let mut bars = String::new();
    for ((minute, &amount), &total) in (0..60).rev().zip(amounts).zip(totals) {
        if amount > 0 {
            let top = HEIGHT - height(if part == Part::Upper { total } else { amount });
            let _ = write!(bars, "M{minute} {top:.1}h.8v{:.1}h-.8z", height(amount));
        }
    }
    bars
}

/// Formats the average number of messages per minute over the last five minutes.
pub(crate) fn rate(per_minute: &[u64]) -> String {
    match per_minute.iter().take(5).sum() {
        0 => "0".into(),
        1..5 => "<1".into(),
        sum => number(sum / 5),
    }
}

/// Formats the failures per minute, or returns `None` if there were none in the last five minutes.
pub(crate) fn failure_rate(stats: &GroupStats) -> Option<String> {
    Some(rate(&stats.failed_per_minute)).filter(|rate| rate != "0")
}
