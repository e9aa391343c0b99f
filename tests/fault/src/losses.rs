//! Makes a database lose commits, and remembers which events that can have hit.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use inbox::BoxError;

use crate::topology::Topology;
use crate::wait::{PATIENCE, happens_within};
use crate::workload::Effect;

/// Shared by the traffic, which notes how far the events have got, and the faults.
#[derive(Clone, Default)]
pub(crate) struct Losses(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The number of the next event.
    published: i64,
    services: [Service; 2],
}

/// What is known about the ordered group of a service, by the numbers of the events.
#[derive(Default)]
struct Service {
    first_without_effect: i64,
    last_with_effect: i64,
    /// One range per loss.
    exposed: Vec<Range<i64>>,
}

impl Losses {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn note_published(&self, number: i64) {
        self.state().published = number + 1;
    }

    pub(crate) fn note_effects(&self, service: usize, effects: &[Effect]) {
        let numbers: HashSet<i64> = effects.iter().map(|(number, _)| *number).collect();
        let service = &mut self.state().services[service];
        service.first_without_effect = (0..i64::MAX).find(|number| !numbers.contains(number)).unwrap_or(0);
        service.last_with_effect = numbers.into_iter().max().unwrap_or(0);
    }

    /// Returns the events whose commits the database of a service can have lost.
    pub(crate) fn exposed(&self, service: usize) -> Vec<Range<i64>> {
        self.state().services[service].exposed.clone()
    }

    /// Blocks until an event that is not published yet has an effect.
    pub(crate) fn wait_for_new_effect(&self, service: usize) -> Result<(), BoxError> {
        let new = self.state().published;
        let has_effect = happens_within(PATIENCE, || self.state().services[service].last_with_effect > new);
        has_effect.then_some(()).ok_or("no effect is committed any more".into())
    }

    /// Loses the commits of at least one new event, and those of `longer` after it. Blocks.
    pub(crate) fn inflict(&self, service: usize, store: &mut Topology, longer: Duration) -> Result<(), BoxError> {
        let kept = self.state().services[service].first_without_effect;
        store.begin_loss();
        self.wait_for_new_effect(service)?;
        std::thread::sleep(longer);
        store.complete_loss();
        let mut state = self.state();
        let exposed = kept..state.published + 1;
        tracing::info!(service, ?exposed, "the database has gone back");
        state.services[service].exposed.push(exposed);
        Ok(())
    }
}
