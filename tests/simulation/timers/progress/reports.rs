//! Reports: messages that fail in each run with an error that looks like a fault of the store.

use inbox_core::PendingState;
use tokio::time::Instant;

use super::service::{ATTEMPTS_OF_REPORTS, WORKERS};
use super::{Hazard, World};
use crate::SECOND;
use crate::database::{millis, pick};

/// Meanwhile, each huge report fails many times as often as it has attempts.
const PASSES_WITHOUT_SPACE: usize = 25;

impl World {
    /// Brings more reports than a process has workers. Their neighbours pass. Huge ones wait until there is space,
    /// and the others become dead letters.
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
        let attempts = if kind.contains("huge") {
            self.check_wait_for_space(kind, &reports).await;
            1
        } else {
            self.check_dead_letters(kind, &reports).await;
            ATTEMPTS_OF_REPORTS
        };
        for id in reports {
            // In a deployment, each of two processes can lose the result of a step.
            let fate = self.fate(&id);
            self.verdict
                .demand("one step per attempt", fate.steps <= attempts + 2, || {
                    format!("{id} has {fate:?}")
                });
        }
    }

    async fn check_wait_for_space(&mut self, kind: &str, reports: &[String]) {
        if fastrand::u8(..4) == 0 {
            self.strike(Hazard::Deployment).await;
            self.enqueue("fast", 1).await;
            self.wait(40 * SECOND).await;
        }
        for _ in 0..PASSES_WITHOUT_SPACE {
            self.check_neighbour(kind).await;
        }
        // Other messages have committed, so a warning must name the report instead of a full disk.
        self.waits.insert("code=store_full_for_message");
        let are_alive = self.dead_among(reports).await == 0;
        self.verdict
            .demand("no attempt for a lack of space", are_alive, || kind.into());

        self.service.truth.lock().is_disk_enlarged = true;
        self.wait(60 * SECOND).await;
        for id in reports {
            let has_run_once = self.effects_of(id) == 1;
            self.verdict.demand("an end of reports", has_run_once, || id.clone());
        }
    }

    async fn check_dead_letters(&mut self, kind: &str, reports: &[String]) {
        let deadline = Instant::now() + super::TIME_TO_END;
        while self.dead_among(reports).await < reports.len() && self.verdict.violations.is_empty() {
            self.check_neighbour(kind).await;
            self.verdict
                .demand("an end of reports", Instant::now() < deadline, || kind.into());
        }
    }

    async fn check_neighbour(&mut self, kind: &str) {
        self.check_pass().await;
        let is_ready = self.processes.iter().any(|process| process.status.get().is_ready());
        self.verdict
            .demand("readiness beside reports", is_ready, || kind.into());
        // Otherwise, the same process could get each fast message.
        self.wait(millis(500)).await;
    }

    async fn dead_among(&self, ids: &[String]) -> usize {
        let dead = self.service.messages(PendingState::Dead).await;
        dead.iter().filter(|message| ids.contains(&message.original_id)).count()
    }
}
