//! [`crash_verdict`]: a pure function that decides how to run a dequeued message, given the crashes it was involved in.
//!
//! If a message's lease expires, its process has probably crashed, and we call the attempt *interrupted*. The attempt
//! still counts, because we cannot know whether it had started. We escalate as follows:
//!
//! 1. One interruption is an ordinary crash or deployment. The message runs again as usual.
//! 2. After a second interruption, the message may be the cause. It runs alone, with no other message in progress.
//! 3. The message can become a dead letter only if it is also interrupted while running alone. This protects messages
//!    that merely ran alongside the real cause.
//!
//! We grant extra attempts if these stages need them. The exception is a consumer whose pre-transaction hook runs under
//! a lease (`is_leased`), because that hook must never start more often than the attempt limit allows.

use inbox_core::{PendingMessage, PendingState};

use crate::stored_texts::StoredError;

/// The first attempt that can follow two interruptions.
const THIRD_ATTEMPT: u32 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// No interruption is known.
    Run,
    /// The message was interrupted once. Run it alongside other messages.
    RunAgain,
    /// The message was interrupted once. Write that into its stored error before running it again. The attempt count
    /// includes ordinary failures, so without this note we could not recognize a second interruption.
    MarkInterrupted,
    RunAlone,
    Dead,
}

/// Decides how to run a dequeued message. `attempts` is the attempt limit of the message's route.
pub(super) fn crash_verdict(pending: &PendingMessage, attempts: u32, is_leased: bool) -> Verdict {
    verdict_for_attempt(pending.message.attempt, pending, attempts, is_leased)
}

/// Returns whether the previous dequeue already had the verdict [`Verdict::Dead`]. If that dequeue started a failure
/// handler, the failure handler was interrupted too.
///
/// Comparing the attempt with `attempts + 1` would be wrong, because we grant extra attempts after crashes.
pub(super) fn was_already_dead(pending: &PendingMessage, attempts: u32, is_leased: bool) -> bool {
    let previous = pending.message.attempt.saturating_sub(1);
    verdict_for_attempt(previous, pending, attempts, is_leased) == Verdict::Dead
}

fn verdict_for_attempt(attempt: u32, pending: &PendingMessage, attempts: u32, is_leased: bool) -> Verdict {
    let error = StoredError::new(&pending.error);
    let was_interrupted = error.was_interrupted();
    if is_leased && attempt > attempts {
        return Verdict::Dead;
    }
    if pending.state != PendingState::Running {
        return if was_interrupted {
            Verdict::RunAgain
        } else {
            Verdict::Run
        };
    }

    // A *suspect* is a message that we moved to the store because the broker kept redelivering it, so it may cause
    // crashes. Its error text says so. Older versions stored no such text, but only a suspect can be `Running` before
    // its first attempt.
    let is_suspect = error.is_suspect() || attempt == 1;
    let has_only_crashed = pending.error.is_empty();
    let last_attempt = if is_leased {
        attempts
    } else if is_suspect {
        // This message may cause crashes, but give it at least two attempts. During the first, it may have been merely
        // waiting for its turn when another message crashed the process.
        attempts.max(2)
    } else if has_only_crashed {
        attempts.max(THIRD_ATTEMPT)
    } else {
        attempts.saturating_add(1).max(THIRD_ATTEMPT)
    };
    let has_crashed_before = is_suspect || was_interrupted || (has_only_crashed && attempt >= THIRD_ATTEMPT);
    if attempt > last_attempt {
        Verdict::Dead
    } else if has_crashed_before || attempt == last_attempt {
        Verdict::RunAlone
    } else if has_only_crashed && !is_leased {
        Verdict::RunAgain
    } else {
        Verdict::MarkInterrupted
    }
}

#[cfg(test)]
mod tests {
    use inbox_core::{Message, MessageId};

    use super::Verdict::{Dead, MarkInterrupted, Run, RunAgain, RunAlone};
    use super::*;

    /// Returns the verdicts for a message that fails `failures` times, and then crashes the process on every attempt.
    fn verdict_sequence(failures: u32, attempts: u32, is_leased: bool) -> Vec<Verdict> {
        let message = Message::new(MessageId::new("killer").unwrap(), "");
        let mut pending = PendingMessage::new("billing".try_into().unwrap(), message, PendingState::Waiting);
        pending.message.attempt = failures + 1;
        pending.error = "500".repeat(failures as usize);
        let mut verdicts = Vec::new();
        while verdicts.last() != Some(&Dead) {
            verdicts.push(crash_verdict(&pending, attempts, is_leased));
            if verdicts.last() == Some(&MarkInterrupted) {
                pending.error = StoredError::new("").with_interruption();
                pending.state = PendingState::Waiting;
            } else {
                pending.message.attempt += 1;
                pending.state = PendingState::Running;
            }
        }
        verdicts
    }

    #[test]
    fn message_runs_alone_after_two_crashes_and_before_it_is_dead() {
        assert_eq!(verdict_sequence(0, 4, false), [Run, RunAgain, RunAlone, RunAlone, Dead]);
        assert_eq!(verdict_sequence(0, 1, false), [Run, RunAgain, RunAlone, Dead]);
        assert_eq!(
            verdict_sequence(2, 4, false),
            [Run, MarkInterrupted, RunAgain, RunAlone, Dead]
        );
        assert_eq!(verdict_sequence(3, 4, false), [Run, RunAlone, Dead]);
    }

    #[test]
    fn leased_step_gets_no_further_attempt() {
        assert_eq!(verdict_sequence(0, 1, true), [Run, Dead]);
        assert_eq!(verdict_sequence(0, 2, true), [Run, RunAlone, Dead]);
        assert_eq!(
            verdict_sequence(0, 3, true),
            [Run, MarkInterrupted, RunAgain, RunAlone, Dead]
        );
        assert_eq!(
            verdict_sequence(1, 4, true),
            [Run, MarkInterrupted, RunAgain, RunAlone, Dead]
        );
    }
}
