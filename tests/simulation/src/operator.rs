//! The operator, who follows the runbooks after a restore, and knows only what the consumers have logged.

use std::collections::BTreeMap;

use crate::actions::Action;
use crate::alarms::Kind;
use crate::truth::Service;
use crate::world::World;

impl World {
    /// Rewinds each partition to the first position that was reported. Afterwards, none of its messages may be missing.
    pub async fn follow_the_runbook(&mut self) {
        let rewinds = self.reported_positions();
        if rewinds.is_empty() {
            return;
        }
        self.stop_all().await;
        for (&partition, &position) in &rewinds {
            let mut server = self.cluster.lock();
            let position = position.min(server.floor(&self.subscription, partition));
            server.move_to(&self.subscription, partition, position);
            self.truth
                .lock()
                .acted_at(Action::Rewind, partition, position, Vec::new());
        }
        self.settle().await;
        for partition in rewinds.into_keys() {
            let entries = self.cluster.lock().deliverable(&self.subscription, partition);
            self.truth.lock().check_repair(Service::Blue, &entries);
        }
    }

    /// The runbook asks for nothing unless the database was restored.
    fn reported_positions(&self) -> BTreeMap<usize, u64> {
        let truth = self.truth.lock();
        let is_restore = |action| matches!(action, Action::Restore | Action::FailOver);
        let mut first = BTreeMap::new();
        let Some(restore) = truth.steps.iter().find(|step| is_restore(step.action)) else {
            return first;
        };
        let reports = truth
            .alarms
            .iter()
            .filter(|alarm| matches!(alarm.kind, Kind::Missing | Kind::Passed));
        let places = reports
            .filter(|alarm| restore.at <= alarm.at)
            .filter_map(|alarm| alarm.place.clone());
        for (partition, positions) in places.filter(|(partition, _)| *partition < self.partitions) {
            let position = first.entry(partition).or_insert(positions.start);
            *position = positions.start.min(*position);
        }
        first
    }
}
