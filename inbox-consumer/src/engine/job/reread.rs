//! [`Reread`]: what happens to a message that has no record, although the broker has had its ack before.

use inbox_core::{Error, ErrorKind, Message};

use crate::engine::job::{JobState, ParkReason, Task};
use crate::engine::options::Options;

const STEP_MAY_HAVE_RUN: &str = "its step has one attempt and may have run, but the database has no record of it. \
                                 Retry it to run the step and the handler, or discard it to skip both";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reread {
    Run,
    /// Keep the message for an operator, with this reason. The reason has no details of the message, so that the dead
    /// letters of one incident form one error group.
    DeadLetter(&'static str),
}

impl JobState {
    pub(crate) fn mark_reread(&mut self, reread: Reread, options: &Options) {
        self.pending.message.headers.push(Message::REREAD_HEADER, "true");
        let reason = match reread {
            Reread::DeadLetter(reason) => reason,
            Reread::Run if self.has_at_most_once_step(options) => STEP_MAY_HAVE_RUN,
            Reread::Run => return,
        };
        // An invalid message becomes a dead letter anyway. Keep its error, which says whether it lacks an id.
        if let Task::Fail(error) = &mut self.task {
            *error = error.clone().with_possible_effects();
            return;
        }
        let error = Error::new(ErrorKind::Store, format!("the message is in doubt: {reason}"));
        self.set_error(&error.with_possible_effects());
        self.task = Task::Park(ParkReason::InDoubt);
    }

    fn has_at_most_once_step(&self, options: &Options) -> bool {
        let has_handler = (options.has_handler.as_ref()).is_none_or(|has_handler| has_handler.0(self.message()));
        // Without a policy, we cannot tell whether the route has a step.
        let may_have_step = has_handler && self.policy.as_ref().is_none_or(|policy| policy.has_step);
        options.is_leased() && may_have_step && self.retry(options.retry).attempts() == 1
    }
}
