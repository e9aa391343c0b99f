//! Races cancelling and rescheduling a timer against each stage of firing it. The timer must fire exactly once, or not
//! at all if a cancellation committed.

use std::time::Duration;

use inbox_core::for_consumers::timers::{Content, Rest, Slot, TimerChange};
use inbox_core::store::Due;
use inbox_core::{Cancellation, Lease, MessageId, Pending, PendingMessage, Result, Take, Timer};

use crate::consumer::Consumer;
use crate::context::{Check, Context, Tasks, describe, effect_of, expect};
use crate::erased::Tx;
use crate::pending::{HOUR, LONG, expect_same};

const NAME: &str = "timer";

/// The timer's stage when the race begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    NotSet,
    Due,
    Fired,
    Running,
}

/// One side of a race: an application's change to the timer, or a consumer's step. Every action except `Take` runs in a
/// transaction.
#[derive(Clone)]
enum Action {
    /// Sets the timer to deliver a message with this id.
    Set(MessageId),
    Cancel,
    /// Fires the timer. Holds the timer's database row, as the consumer dequeued it.
    Fire(Box<PendingMessage>),
    Take,
    Run(Lease),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ActionResult {
    /// The result of a set or cancel: what happened to the timer that was set before.
    Previous(Cancellation),
    Taken(Lease),
    Worked,
    TooLate,
}

pub(crate) async fn law(cx: &Context) -> Check {
    let consumers = [cx.consumer("timers").await?, cx.consumer("timers").await?];
    let mut groups = (1..).map(|number| format!("timers {number}"));
    for stage in [Stage::NotSet, Stage::Due, Stage::Fired, Stage::Running] {
        // Each pair selects the two racing actions. 0 sets the timer, and 1 cancels it. 2 is what a consumer does next
        // at this stage: fire the timer, dequeue its message, or run that message.
        for (first, second) in [(0, 0), (0, 1), (1, 0), (1, 1), (0, 2), (2, 0), (1, 2), (2, 1)] {
            let group = groups.next().unwrap_or_default();
            let [one, other] = consumers.each_ref().map(|consumer| consumer.of_group(&group));
            race(&one, other, stage, [first, second]).await?;
        }
    }
    Ok(())
}

async fn race(one: &Consumer, other: Consumer, stage: Stage, indexes: [usize; 2]) -> Check {
    let cx = &one.cx;
    let names = indexes.map(|index| ["setting the timer", "canceling the timer", "processing the timer"][index]);
    cx.case(
        format!(
            "a timer in the stage {stage:?}, where {} overlaps with {}",
            names[1], names[0]
        ),
        "`replace` is not serialized with a concurrent `replace`, `take_batch` or `settle_batch`",
    );
    let old = cx.new_id();
    let step = prepare(one, stage, old).await?;
    let actions = indexes.map(|index| [Action::Set(cx.new_id()), Action::Cancel, step.clone()][index].clone());

    cx.step(format!("started {}", names[0]));
    let open = cx.retry(|| begin(one, &actions[0])).await?;
    cx.step(format!("another consumer started {} too", names[1]));
    let second = actions[1].clone();
    let mut competitor = Tasks::start([async move { act(&other, &second).await }]);
    let mut results = competitor.within(cx.head_start()).await?;
    cx.step(format!("finished {}, with a retry after any conflict", names[0]));
    let first = match end(one, open).await {
        Err(error) if error.is_retryable() => act(one, &actions[0]).await?,
        first => first?,
    };
    results.extend(competitor.join().await?);
    results.insert(0, first);

    cx.step(format!(
        "got the results {results:?}, and processed all remaining messages"
    ));
    finish(one, &results, &step).await?;
    verify(cx, (stage != Stage::NotSet).then_some(old), &actions, &results).await
}

/// Advances a new timer to `stage`, and returns the step that a consumer would take next.
async fn prepare(consumer: &Consumer, stage: Stage, id: MessageId) -> Check<Action> {
    if stage == Stage::NotSet {
        return Ok(Action::Take);
    }
    act(consumer, &Action::Set(id)).await?;
    let slots = slots(consumer)?.take(1, LONG).await?;
    expect(slots.len() == 1, "one due timer", slots.len())?;
    let fire = Action::Fire(Box::new(slots[0].clone()));
    if stage == Stage::Due {
        return Ok(fire);
    }
    expect_same(&[act(consumer, &fire).await?], &[ActionResult::Worked])?;
    Ok(match stage {
        Stage::Running => Action::Run(consumer.take_only(id, LONG).await?),
        _ => Action::Take,
    })
}

/// Cleans up after the race as consumers would: fires any remaining timer, and processes its message. Then checks that
/// no timer or message is left in the store.
async fn finish(consumer: &Consumer, results: &[ActionResult], step: &Action) -> Check {
    let slots = slots(consumer)?;
    if !matches!(step, Action::Take) {
        expect_same(&[act(consumer, step).await?], &[ActionResult::TooLate])?;
    }
    for result in results {
        if let ActionResult::Taken(lease) = result {
            act(consumer, &Action::Run(*lease)).await?;
        }
    }
    for slot in slots.take(10, LONG).await? {
        act(consumer, &Action::Fire(Box::new(slot))).await?;
    }
    for message in consumer.take(10, LONG).await? {
        act(consumer, &Action::Run(message.message.lease())).await?;
    }
    let last = act(consumer, &Action::Cancel).await?;
    expect_same(&[last], &[ActionResult::Previous(Cancellation::NotFound)])?;
    for group in [&consumer.group, &slots.group] {
        let store = consumer.pending()?;
        let left = consumer.cx.retry(|| store.list_pending(group, None, None, 10)).await?;
        expect(left.is_empty(), "no remaining pending message", format!("{left:?}"))?;
    }
    Ok(())
}

/// Checks that the race neither lost nor repeated a timer.
///
/// Each `Set` schedules one message, which must be processed at most once. The number of messages that were never
/// processed must equal the number of cancellations that `results` reports.
async fn verify(cx: &Context, old: Option<MessageId>, actions: &[Action], results: &[ActionResult]) -> Check {
    let new = actions.iter().filter_map(|action| match action {
        Action::Set(id) => Some(*id),
        _ => None,
    });
    let mut without_effect = 0;
    let settings = old.into_iter().chain(new).collect::<Vec<_>>();
    for &id in &settings {
        let effects = cx.fixture().count_effects(&effect_of(id)).await?;
        expect(effects <= 1, format!("at most one effect of message {id}"), effects)?;
        without_effect += usize::from(effects == 0);
    }
    let count = |result| {
        results
            .iter()
            .filter(|other| **other == ActionResult::Previous(result))
            .count()
    };
    let cancelled = count(Cancellation::Cancelled) + count(Cancellation::Interrupted);
    let expected = format!(
        "{cancelled} of the {} timers that were set to have no effect",
        settings.len()
    );
    expect(without_effect == cancelled, expected, without_effect)?;
    let is_taken = results.iter().any(|result| matches!(result, ActionResult::Taken(_)));
    if is_taken || actions.iter().any(|action| matches!(action, Action::Run(_))) {
        expect(
            count(Cancellation::Cancelled) == 0,
            "Interrupted for a message that a consumer has already dequeued",
            "Cancelled",
        )?;
    }
    match old {
        Some(old)
            if !(results.contains(&ActionResult::Worked)
                && matches!(actions, [Action::Run(_), _] | [_, Action::Run(_)])) =>
        {
            cx.expect_effects(old, 0).await
        }
        _ => Ok(()),
    }
}

fn slots(consumer: &Consumer) -> Result<Consumer> {
    Ok(consumer.of_group(Slot::group(&consumer.group)?.as_str()))
}

async fn act(consumer: &Consumer, action: &Action) -> Check<ActionResult> {
    loop {
        match async { end(consumer, begin(consumer, action).await?).await }.await {
            Err(error) if error.is_retryable() => consumer.cx.backoff_after(describe(&error)).await,
            result => return Ok(result?),
        }
    }
}

/// Performs an action without committing it. Returns the open transaction, if there is one, and the action's result.
async fn begin(consumer: &Consumer, action: &Action) -> Result<(Option<Tx>, ActionResult)> {
    let store = consumer.try_pending()?;
    if matches!(action, Action::Take) {
        let taken = store
            .take_batch(&consumer.group, &Take::new(1, LONG))
            .await?
            .messages
            .pop();
        return Ok((
            None,
            taken.map_or(ActionResult::TooLate, |taken| {
                ActionResult::Taken(taken.message.lease())
            }),
        ));
    }
    let mut tx = consumer.store.begin().await?;
    match write(consumer, store, &mut tx, action).await {
        Ok(result) if result != ActionResult::TooLate => Ok((Some(tx), result)),
        result => {
            // Ignore rollback errors: the database may already have aborted the transaction.
            let _ = consumer.store.rollback(tx).await;
            Ok((None, result?))
        }
    }
}

async fn end(consumer: &Consumer, (tx, result): (Option<Tx>, ActionResult)) -> Result<ActionResult> {
    if let Some(tx) = tx {
        consumer.store.commit(tx).await?;
    }
    Ok(result)
}

async fn write(
    consumer: &Consumer,
    store: &dyn Pending<Tx = Tx>,
    tx: &mut Tx,
    action: &Action,
) -> Result<ActionResult> {
    let change = match action {
        Action::Set(id) => TimerChange::set(&consumer.group, Timer::new(NAME, [])?.id(id.to_string()))?,
        Action::Cancel | Action::Take => TimerChange::cancel(&consumer.group, NAME)?,
        Action::Fire(seen) => return fire(consumer, store, tx, seen).await,
        Action::Run(lease) => {
            if store.settle_batch(tx, &consumer.group, &[*lease]).await? == [None] {
                return Ok(ActionResult::TooLate);
            }
            consumer.store.fixture.write_effect(tx, &effect_of(lease.id)).await?;
            return Ok(ActionResult::Worked);
        }
    };
    let previous = store.replace(tx, &change.slot, change.replacement()).await?;
    Ok(ActionResult::Previous(match change.next(previous.as_ref())? {
        Rest::Nothing(result) => result,
        Rest::Delete(key) => Cancellation::of(store.replace(tx, &key, None).await?.as_ref()),
    }))
}

/// Fires a timer the way the real consumer does. Enqueues the timer's message, and overwrites the timer's row with that
/// message's id, so that a later cancel can find the message.
///
/// Returns `TooLate` if the row has changed since it was dequeued as `seen`.
async fn fire(
    consumer: &Consumer,
    store: &dyn Pending<Tx = Tx>,
    tx: &mut Tx,
    seen: &PendingMessage,
) -> Result<ActionResult> {
    let Content::Timer { message, .. } = Slot::read(seen)?.content else {
        return Ok(ActionResult::TooLate);
    };
    let id = message.message.id;
    let due = seen.created_at;
    let pointer = Slot::new(NAME.into(), Content::Fired { id, due }).into_row(&seen.key());
    let previous = store
        .replace(tx, &seen.key(), Some((&pointer, Due::After(HOUR))))
        .await?;
    if previous.is_none_or(|previous| previous.message.token != seen.message.token) {
        return Ok(ActionResult::TooLate);
    }
    let (pending, _) = message.into_pending(consumer.group.clone());
    consumer.store.enqueue(tx, &pending, Duration::ZERO).await?;
    Ok(ActionResult::Worked)
}
