//! Deployments that change the source of ids.

use inbox_consumer::Checkpointing;
use tokio::time::Instant;

use crate::actions::Action;
use crate::truth::{IdChange, Service};
use crate::world::World;

impl World {
    pub(crate) async fn deploy_other_ids(&mut self, action: Action) {
        self.truth.lock().id_change = IdChange::UnderWay;
        self.ids = self.ids.other();
        self.note(action, self.ids);
        let replicas = self.processes.len().max(1);
        match action {
            Action::RollOutIds => self.replace_replicas(replicas).await,
            Action::RollBackIds => {
                self.replace_replicas(1 + self.random.below(replicas)).await;
                self.ids = self.ids.other();
                self.note(action, self.ids);
                self.replace_replicas(replicas).await;
            }
            _ => {
                while !self.processes.is_empty() {
                    self.end_oldest_replica().await;
                }
            }
        }
        self.truth.lock().id_change = IdChange::EndedAt(Instant::now());
    }

    /// Each new replica works beside the one that it replaces for a while.
    async fn replace_replicas(&mut self, count: usize) {
        for _ in 0..count {
            self.note(Action::Start, self.ids);
            self.start(Service::Blue, Checkpointing::On);
            self.publish_for_a_while().await;
            if self.processes.len() > 1 {
                self.end_oldest_replica().await;
            }
            self.publish_for_a_while().await;
        }
    }

    async fn end_oldest_replica(&mut self) {
        let process = self.processes.remove(0);
        let ended = if self.random.one_in(4) {
            self.note(Action::Crash, "the oldest");
            process.crash().await
        } else {
            self.note(Action::Stop, "the oldest");
            process.stop().await
        };
        self.ended(ended);
    }

    async fn publish_for_a_while(&mut self) {
        for _ in 0..self.random.below(3) {
            self.act(Action::Publish).await;
            self.pass(self.random.millis(self.random.pick(&[100, 2_000]))).await;
        }
    }
}
