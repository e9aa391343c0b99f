//! Reports: messages that fail in each run with an error that looks like a fault of the store.

use inbox_core::PendingState;
use tokio::time::Instant;

use super::service::{ATTEMPTS_OF_REPORTS, WORKERS};
use super::{Hazard, World};
use crate::SECOND;
use crate::database::{millis, pick};

impl World {
    /// Brings more reports than a process has workers. They become dead letters, while their neighbours pass.
    pub(super) async fn check_reports(&mut self) {
        let first = self.ids.len();
        let kind = pick(&[
            "report huge",
            "report huge",
            "query huge",
            "report cutting",
            "query transient",
        ]);
        self.note(kind);
        self.enqueue(kind, pick(&[WORKERS + 1, 3 * WORKERS])).await;
        let reports = self.ids[first..].to_vec();
        // Until another effect commits, they look like a full disk, on which steps begin slowly.
        self.enqueue("fast", 1).await;
        self.wait(40 * SECOND).await;
        if kind.contains("huge") {
            let are_alive = self.dead_among(&reports).await == 0;
            self.verdict
                .demand("no attempt without evidence", are_alive, || kind.into());
            if fastrand::u8(..4) == 0 {
                self.strike(Hazard::Deployment).await;
                self.enqueue("fast", 1).await;
                self.wait(40 * SECOND).await;
            }
        }

        let deadline = Instant::now() + super::TIME_TO_END;
        while self.dead_among(&reports).await < reports.len() && self.verdict.violations.is_empty() {
            self.check_pass().await;
            let is_ready = self.processes.iter().any(|process| process.status.get().is_ready());
            self.verdict
                .demand("readiness beside reports", is_ready, || kind.into());
            self.verdict
                .demand("an end of reports", Instant::now() < deadline, || kind.into());
            // Otherwise, the same process could get each fast message.
            self.wait(millis(500)).await;
        }
        for id in reports {
            // In a deployment, each of two processes can lose the result of a step.
            let fate = self.fate(&id);
            self.verdict
                .demand("one step per attempt", fate.steps <= ATTEMPTS_OF_REPORTS + 2, || {
                    format!("{id} has {fate:?}")
                });
        }
    }

    async fn dead_among(&self, ids: &[String]) -> usize {
        let dead = self.messages(PendingState::Dead).await;
        dead.iter().filter(|message| ids.contains(&message.original_id)).count()
    }
}
