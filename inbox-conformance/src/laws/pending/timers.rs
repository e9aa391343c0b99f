//! Whatever races with a cancel or a move, a timer fires once, or not at all after a committed cancel.

use std::time::Duration;

use inbox_core::for_consumers::timers::{Content, Rest, Slot, TimerChange};
use inbox_core::store::Due;
use inbox_core::{Cancellation, Lease, MessageId, Pending, PendingMessage, Result, Timer};

use crate::consumer::Consumer;
use crate::context::{Check, Context, Tasks, describe, effect_of, expect};
use crate::erased::Tx;
use crate::pending::{HOUR, LONG, expect_same};

const NAME: &str = "timer";

/// How far the timer has got when the race begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    NotSet,
    Due,
    Fired,
    Running,
}

/// What an application or a consumer does. Only a take has no transaction.
#[derive(Clone)]
enum Action {
    /// With the id of the timer's message.
    Set(MessageId),
    Cancel,
    /// With the slot that was taken.
    Fire(Box<PendingMessage>),
    Take,
    Run(Lease),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Answer {
    /// What became of the previous setting.
    Previous(Cancellation),
    Taken(Lease),
    Worked,
    TooLate,
}

pub(crate) async fn law(cx: &Context) -> Check {
    let consumers = [
        super::replace::consumer(cx, "timers").await?,
        cx.consumer("timers").await?,
    ];
    let mut groups = (1..).map(|number| format!("timers {number}"));
    for stage in [Stage::NotSet, Stage::Due, Stage::Fired, Stage::Running] {
        // The places of a set, a cancel and the consumer's next step.
        for (first, second) in [(0, 0), (0, 1), (1, 0), (1, 1), (0, 2), (2, 0), (1, 2), (2, 1)] {
            let group = groups.next().unwrap_or_default();
            let [one, other] = consumers.each_ref().map(|consumer| consumer.of_group(&group));
            race(&one, other, stage, [first, second]).await?;
        }
    }
    Ok(())
}

async fn race(one: &Consumer, other: Consumer, stage: Stage, places: [usize; 2]) -> Check {
    let cx = &one.cx;
    let names = places.map(|place| ["a set", "a cancel", "a consumer's step"][place]);
    cx.case(
        format!(
            "a timer in the stage {stage:?}, and {} that overlaps {}",
            names[1], names[0]
        ),
        "replace does not take turns with another replace, a take or a settle",
    );
    let old = cx.new_id();
    let step = prepare(one, stage, old).await?;
    let actions = places.map(|place| [Action::Set(cx.new_id()), Action::Cancel, step.clone()][place].clone());

    cx.step(format!("began {}", names[0]));
    let open = cx.retry(|| begin(one, &actions[0])).await?;
    cx.step(format!("another consumer did {}", names[1]));
    let second = actions[1].clone();
    let mut rival = Tasks::start([async move { act(&other, &second).await }]);
    let mut answers = rival.within(cx.head_start()).await?;
    cx.step(format!("ended {}, or repeated it after a conflict", names[0]));
    let first = match end(one, open).await {
        Err(error) if error.is_retryable() => act(one, &actions[0]).await?,
        first => first?,
    };
    answers.extend(rival.join().await?);
    answers.insert(0, first);

    cx.step(format!("got the answers {answers:?}, and processed all that was left"));
    finish(one, &answers, &step).await?;
    judge(cx, (stage != Stage::NotSet).then_some(old), &actions, &answers).await
}

/// Returns the consumer's next step.
async fn prepare(one: &Consumer, stage: Stage, id: MessageId) -> Check<Action> {
    if stage == Stage::NotSet {
        return Ok(Action::Take);
    }
    act(one, &Action::Set(id)).await?;
    let slots = slots(one)?.take(1, LONG).await?;
    expect(slots.len() == 1, "one due timer", slots.len())?;
    let fire = Action::Fire(Box::new(slots[0].clone()));
    if stage == Stage::Due {
        return Ok(fire);
    }
    expect_same(&[act(one, &fire).await?], &[Answer::Worked])?;
    Ok(match stage {
        Stage::Running => Action::Run(one.take_only(id, LONG).await?),
        _ => Action::Take,
    })
}

/// Does what consumers would do from now on, and checks that nothing is left.
async fn finish(one: &Consumer, answers: &[Answer], step: &Action) -> Check {
    let slots = slots(one)?;
    if !matches!(step, Action::Take) {
        expect_same(&[act(one, step).await?], &[Answer::TooLate])?;
    }
    for answer in answers {
        if let Answer::Taken(lease) = answer {
            act(one, &Action::Run(*lease)).await?;
        }
    }
    for slot in slots.take(10, LONG).await? {
        act(one, &Action::Fire(Box::new(slot))).await?;
    }
    for message in one.take(10, LONG).await? {
        act(one, &Action::Run(message.message.lease())).await?;
    }
    let last = act(one, &Action::Cancel).await?;
    expect_same(&[last], &[Answer::Previous(Cancellation::NotFound)])?;
    for group in [&one.group, &slots.group] {
        let store = one.pending()?;
        let left = one.cx.retry(|| store.list_pending(group, None, None, 10)).await?;
        expect(left.is_empty(), "that nothing is left", format!("{left:?}"))?;
    }
    Ok(())
}

/// Each setting has an effect, or else exactly one answer says that it was cancelled.
async fn judge(cx: &Context, old: Option<MessageId>, actions: &[Action], answers: &[Answer]) -> Check {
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
    let count = |answer| {
        answers
            .iter()
            .filter(|other| **other == Answer::Previous(answer))
            .count()
    };
    let cancelled = count(Cancellation::Cancelled) + count(Cancellation::Interrupted);
    let expected = format!("that {cancelled} of {} settings have no effect", settings.len());
    expect(without_effect == cancelled, expected, without_effect)?;
    let is_taken = answers.iter().any(|answer| matches!(answer, Answer::Taken(_)));
    if is_taken || actions.iter().any(|action| matches!(action, Action::Run(_))) {
        expect(
            count(Cancellation::Cancelled) == 0,
            "Interrupted for a message that a consumer has had",
            "Cancelled",
        )?;
    }
    match old {
        Some(old)
            if !(answers.contains(&Answer::Worked) && matches!(actions, [Action::Run(_), _] | [_, Action::Run(_)])) =>
        {
            cx.expect_effects(old, 0).await
        }
        _ => Ok(()),
    }
}

fn slots(one: &Consumer) -> Result<Consumer> {
    Ok(one.of_group(Slot::group(&one.group)?.as_str()))
}

async fn act(one: &Consumer, action: &Action) -> Check<Answer> {
    loop {
        match async { end(one, begin(one, action).await?).await }.await {
            Err(error) if error.is_retryable() => one.cx.pause_after(describe(&error)).await,
            answer => return Ok(answer?),
        }
    }
}

/// Does all but the commit.
async fn begin(one: &Consumer, action: &Action) -> Result<(Option<Tx>, Answer)> {
    let store = one.try_pending()?;
    if matches!(action, Action::Take) {
        let taken = store.take(&one.group, 1, LONG).await?.pop();
        return Ok((
            None,
            taken.map_or(Answer::TooLate, |taken| Answer::Taken(taken.message.lease())),
        ));
    }
    let mut tx = one.store.begin().await?;
    match write(one, store, &mut tx, action).await {
        Ok(answer) if answer != Answer::TooLate => Ok((Some(tx), answer)),
        answer => {
            // The database may have ended the transaction already.
            let _ = one.store.rollback(tx).await;
            Ok((None, answer?))
        }
    }
}

async fn end(one: &Consumer, (tx, answer): (Option<Tx>, Answer)) -> Result<Answer> {
    if let Some(tx) = tx {
        one.store.commit(tx).await?;
    }
    Ok(answer)
}

async fn write(one: &Consumer, store: &dyn Pending<Tx = Tx>, tx: &mut Tx, action: &Action) -> Result<Answer> {
    let change = match action {
        Action::Set(id) => TimerChange::set(&one.group, Timer::new(NAME, [])?.id(id.to_string()))?,
        Action::Cancel | Action::Take => TimerChange::cancel(&one.group, NAME)?,
        Action::Fire(seen) => return fire(one, store, tx, seen).await,
        Action::Run(lease) => {
            if store.settle(tx, &one.key(lease.id), lease.token).await?.is_none() {
                return Ok(Answer::TooLate);
            }
            one.store.fixture.write_effect(tx, &effect_of(lease.id)).await?;
            return Ok(Answer::Worked);
        }
    };
    let previous = store.replace(tx, &change.slot, change.replacement()).await?;
    Ok(Answer::Previous(match change.next(previous.as_ref())? {
        Rest::Nothing(answer) => answer,
        Rest::Delete(key) => Cancellation::of(store.replace(tx, &key, None).await?.as_ref()),
    }))
}

/// As a consumer does it.
async fn fire(one: &Consumer, store: &dyn Pending<Tx = Tx>, tx: &mut Tx, seen: &PendingMessage) -> Result<Answer> {
    let Content::Timer { message, .. } = Slot::read(seen)?.content else {
        return Ok(Answer::TooLate);
    };
    let id = message.message.id;
    let due = seen.created_at;
    let pointer = Slot::new(NAME.into(), Content::Fired { id, due }).into_row(&seen.key());
    let previous = store
        .replace(tx, &seen.key(), Some((&pointer, Due::After(HOUR))))
        .await?;
    if previous.is_none_or(|previous| previous.message.token != seen.message.token) {
        return Ok(Answer::TooLate);
    }
    let (pending, _) = message.into_pending(one.group.clone());
    one.store.enqueue(tx, &pending, Duration::ZERO).await?;
    Ok(Answer::Worked)
}
