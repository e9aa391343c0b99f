//! [`crash_verdict`]: what earlier crashes mean for a message that was just taken. A pure function.
//!
//! An attempt is *interrupted* if its lease has expired. It stays counted, because nobody knows whether it had begun. One
//! interruption is an ordinary crash or deployment. After a second, the message may be the cause, so it runs alone. Only if that
//! is interrupted too can it become a dead letter, so the neighbours of such a message survive.
//!
//! A leased step never begins more often than it has attempts, so one crash can leave it only its last. It then waits for a turn
//! alone, and a second crash during that wait would cost it that attempt. So the other leased messages of the crash let it go first.

use inbox_core::{PendingMessage, PendingState};

use crate::stored_texts::StoredError;

/// The first attempt that can follow two interruptions.
const THIRD_ATTEMPT: u32 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// No interruption is known.
    Run,
    /// It was interrupted once, and runs beside others.
    RunAgain,
    /// The same, but it returns to the store first, with an error that tells this interruption from earlier failures.
    MarkInterrupted,
    RunAlone,
    Dead,
}

/// `attempts` is the limit of the message's route.
pub(super) fn crash_verdict(pending: &PendingMessage, attempts: u32, is_leased: bool) -> Verdict {
    let attempt = pending.message.attempt;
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

    // Older versions park a suspect without an error.
    let is_suspect = error.is_suspect() || attempt == 1;
    let has_only_crashed = pending.error.is_empty();
    let last_attempt = if is_leased {
        attempts
    } else if is_suspect {
        // It may only have waited for its turn when another suspect crashed the process.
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

    /// Returns the verdicts on a message that fails so often, and then always crashes its process.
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
