//! Model-based test: any sequence of operations must return the same results and store the same state as in
//! `MemoryInbox`.

mod steps;
mod view;

use std::collections::HashMap;
use std::time::Duration;

use inbox_core::{Lease, MessageId};

use self::steps::{RANDOM, SCRIPTS, is_specified};
use self::view::{Reader, View};
use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, UNKNOWN_CAUSE, expect};
use crate::operation::{ExcludedOperations, Operation, model, no_lease};

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("model").await?;
    let excluded = consumer.excluded_operations().await?;
    for (number, script) in SCRIPTS.into_iter().enumerate() {
        cx.case(
            "two groups with the same message ids that go through the same operations",
            UNKNOWN_CAUSE,
        );
        let ids = cx.new_ids(script.iter().map(|(index, _)| index + 1).max().unwrap_or(1));
        let mut run = Run::new(&consumer, &format!("tour {number}"), &ids, &excluded).await?;
        for (turn, &(index, operation)) in script.iter().enumerate() {
            for group in [turn % 2, 1 - turn % 2] {
                run.step(group, operation, ids[index], 0).await?;
            }
        }
    }
    for seed in 0..cx.scale(1, 30) {
        cx.case(format!("the random sequence with seed {seed}"), UNKNOWN_CAUSE);
        let ids = cx.new_ids(3);
        let mut run = Run::new(&consumer, &format!("seed {seed}"), &ids, &excluded).await?;
        run.at_random(seed as u64, cx.scale(60, 240)).await?;
    }
    Ok(())
}

/// One side of the comparison: a consumer group in either the store under test or the reference model.
struct Side {
    consumer: Consumer,
    reader: Reader,
    /// The group's observable state after the last step.
    view: View,
    /// The leases of each message, oldest first.
    leases: HashMap<MessageId, Vec<Lease>>,
}

impl Side {
    async fn new(consumer: Consumer, ids: &[MessageId]) -> Check<Self> {
        Ok(Self {
            reader: Reader::new(consumer.clone(), ids).await?,
            consumer,
            view: View::default(),
            leases: HashMap::new(),
        })
    }

    /// Performs an operation with one of the message's leases: `age` 0 is the latest, 1 the one before, and so on.
    /// Returns the result as text, without fencing tokens.
    async fn perform(&mut self, operation: Operation, id: MessageId, age: usize) -> Check<String> {
        let lease = self.leases.get(&id).and_then(|leases| leases.iter().nth_back(age));
        let result = self
            .consumer
            .perform_with_retries(operation, lease.copied().unwrap_or(no_lease(id)))
            .await?;
        for &lease in &result.leases {
            self.leases.entry(lease.id).or_default().push(lease);
        }
        Ok(format!("{:?}", result.comparable()))
    }

    /// Reads the group's current state into `self.view`, and returns the previous view.
    async fn read(&mut self) -> Check<View> {
        Ok(std::mem::replace(&mut self.view, self.reader.read().await?))
    }
}

struct Group {
    store: Side,
    model: Side,
}

impl Group {
    async fn new(consumer: &Consumer, name: &str, ids: &[MessageId]) -> Check<Self> {
        Ok(Self {
            store: Side::new(consumer.of_group(name), ids).await?,
            model: Side::new(model(name).await?, ids).await?,
        })
    }

    /// Refreshes the views of the store and the model, and returns their previous views.
    async fn read(&mut self) -> Check<[View; 2]> {
        Ok([self.store.read().await?, self.model.read().await?])
    }
}

/// One operation sequence, run on two consumer groups with the same message ids. The first group claims and enqueues
/// with the store's single-message methods, and the second with its batch methods.
struct Run<'r> {
    cx: &'r Context,
    groups: [Group; 2],
    ids: &'r [MessageId],
    excluded: &'r ExcludedOperations,
}

impl<'r> Run<'r> {
    async fn new(
        consumer: &'r Consumer,
        name: &str,
        ids: &'r [MessageId],
        excluded: &'r ExcludedOperations,
    ) -> Check<Self> {
        let [single, batch] = consumer.with_both_pending_methods();
        let groups = [
            Group::new(&single, &format!("{name}a"), ids).await?,
            Group::new(&batch, &format!("{name}b"), ids).await?,
        ];
        Ok(Self {
            cx: &consumer.cx,
            groups,
            ids,
            excluded,
        })
    }

    async fn at_random(&mut self, mut seed: u64, steps: usize) -> Check {
        let mut below = |end: usize| {
            seed = seed
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (seed >> 33) as usize % end
        };
        for _ in 0..steps {
            let operation = RANDOM[below(RANDOM.len())];
            let id = self.ids[below(self.ids.len())];
            self.step(below(2), operation, id, usize::from(below(4) == 0)).await?;
        }
        Ok(())
    }

    async fn step(&mut self, group: usize, operation: Operation, id: MessageId, age: usize) -> Check {
        let Group { store, model } = &mut self.groups[group];
        if self.excluded.contains(operation) || !is_specified(operation, id, &model.consumer).await? {
            return Ok(());
        }
        let method = store.consumer.method_for(operation);
        let stale = if age == 0 { "" } else { ", using its previous lease" };
        self.cx.step(format!(
            "{operation:?} with `{method}` for {}{stale}",
            store.consumer.key(id)
        ));
        // Let the clock tick between steps, so that they get distinct timestamps even with millisecond resolution.
        tokio::time::sleep(Duration::from_millis(1)).await;
        let expected = model.perform(operation, id, age).await?;
        let got = store.perform(operation, id, age).await?;
        expect(
            got == expected,
            format!("the result and the attempt counts of the in-memory store, {expected}"),
            got,
        )?;

        let [first, second] = &mut self.groups;
        let previous = tokio::try_join!(Box::pin(first.read()), Box::pin(second.read()))?;
        for (index, before) in [(0, previous.0), (1, previous.1)] {
            let Group { store, model } = &self.groups[index];
            let compared = store.view.compare(&model.view, &before, method);
            if index == group {
                compared?;
            } else {
                compared.because(&format!(
                    "`{method}`, or the method that reads the result back, ignores the group"
                ))?;
            }
        }
        Ok(())
    }
}
