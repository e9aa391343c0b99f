//! Typed messages, generated ids and results. `tests/system/signatures/typed.rs` has what must not compile.

use std::collections::HashSet;

use inbox_consumer::{Failed, Outbox, Route, Routes, TestKit};
use inbox_core::{
    BoxError, Error, ErrorKind, HasResult, Message, MessageId, NewMessage, Resolution, Timer, Transactions,
    TypedMessage,
};
use serde::{Deserialize, Serialize};

use crate::route_policies::enqueue;
use crate::store::Tx;
use crate::timers::{Billing, MINUTE, billing, effects};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Bill {
    order: u32,
}

impl TypedMessage for Bill {
    const SUBJECT: &str = "orders.bill";
}

impl HasResult for Bill {
    type Result = u32;
}

/// Has its own encoding, and a subject that looks like a pattern.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Note(String);

impl TypedMessage for Note {
    const SUBJECT: &str = "notes.*";
    const CONTENT_TYPE: &str = "text/plain";

    fn encode_payload(&self) -> Result<Vec<u8>, BoxError> {
        if self.0.is_empty() {
            return Err("the note is empty".into());
        }
        Ok(self.0.clone().into())
    }

    fn decode_payload(message: &Message) -> Result<Self, BoxError> {
        Ok(Self(String::from_utf8(message.payload.clone())?))
    }
}

impl HasResult for Note {
    type Result = String;
}

fn job(order: u32) -> NewMessage {
    NewMessage::job(&Bill { order }).unwrap()
}

/// Stores its result first, so that a failure has to roll it back.
async fn bill(tx: &mut Tx, job: Bill, inbox: &Billing, message: &Message) -> Result<(), BoxError> {
    inbox.write_result::<Bill>(tx, message, &(job.order * 100)).await?;
    if job.order == 0 {
        return Err(Error::poison("no such order").into());
    }
    tx.apply(move |effects| effects.push(format!("bill {}", job.order)));
    Ok(())
}

async fn note(tx: &mut Tx, note: Note) -> Result<(), BoxError> {
    tx.apply(|effects| effects.push(note.0));
    Ok(())
}

fn routes(inbox: &Billing) -> Routes<Tx, Billing> {
    (Routes::new(inbox.clone()).on(Route::of::<Note>(), note)).on(Route::of::<Bill>(), bill)
}

async fn result(inbox: &Billing, id: MessageId) -> Option<u32> {
    inbox.status(id).await.unwrap().result::<Bill>().unwrap()
}

#[tokio::test]
async fn jobs_timers_requests_and_deliveries_reach_the_handler_of_their_type() {
    let inbox = billing();
    let mut tx = inbox.store().begin().await.unwrap();
    let timer = Timer::typed("remind", &Note("timer".into())).unwrap();
    inbox.set_timer(&mut tx, timer.id("1").after(MINUTE)).await.unwrap();
    let request = Timer::typed("reindex", &Bill { order: 2 }).unwrap();
    inbox.request_run(&mut tx, request).await.unwrap();
    inbox.enqueue(&mut tx, job(1)).await.unwrap();
    inbox.store().commit(tx).await.unwrap();

    let event = NewMessage::typed("event", &Note("event".into())).unwrap();
    assert_eq!(event.message.headers.get("Content-Type"), Some("text/plain"));
    let kit = TestKit::new(&inbox, routes(&inbox).ignore_unknown());
    let other = NewMessage::new("other", "other").unwrap().subject("notes.other");
    assert_eq!(kit.deliver([event, other]).await.unwrap().failed, 0);
    let mut effects = effects(&inbox);
    effects.sort();
    assert_eq!(effects, ["bill 1", "bill 2", "event", "timer"]);
}

#[tokio::test]
async fn steps_and_key_functions_take_the_type() {
    async fn shout(note: Note) -> Result<String, BoxError> {
        Ok(note.0.to_uppercase())
    }
    async fn keep(tx: &mut Tx, text: String) -> Result<(), BoxError> {
        tx.apply(|effects| effects.push(text));
        Ok(())
    }
    async fn decline(_: Bill) -> Result<(), BoxError> {
        Err("declined".into())
    }
    let inbox = billing();
    let bills = Route::of::<Bill>().attempts(2).in_order_of(|bill| bill.order);
    let routes = Routes::new(()).on_prepared(Route::of::<Note>(), shout, keep);
    let kit = TestKit::new(&inbox, routes.on_step(bills, decline));
    let messages = [job(7), NewMessage::job(&Note("hi".into())).unwrap()];
    let delivered = kit.deliver(messages).await.unwrap();
    assert_eq!((delivered.failed, effects(&inbox)), (2, vec!["HI".into()]));
    assert_eq!(delivered.dead_letters[0].ordering_key.as_deref(), Some("7"));
}

#[cfg(feature = "json")]
#[tokio::test]
async fn invalid_payload_is_a_dead_letter_that_names_the_field_but_not_the_value() {
    let inbox = billing();
    let old = NewMessage::new("old", r#"{"order": "secret"}"#).unwrap();
    let kit = TestKit::new(&inbox, routes(&inbox));
    let delivered = kit.deliver([old.subject(Bill::SUBJECT)]).await.unwrap();
    let error = &delivered.dead_letters[0].error;
    assert_eq!(delivered.failed, 1);
    assert!(error.contains("field `order`") && !error.contains("secret"), "{error}");
}

#[test]
fn value_that_cannot_be_encoded_is_rejected() {
    let error = NewMessage::job(&Note(String::new())).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert!(error.details().contains("the note is empty"), "{error:?}");
}

#[test]
fn typed_message_is_stored_like_the_untyped_one_and_adds_nothing_to_it() {
    let (bill, group) = (Bill { order: 17 }, billing().group().clone());
    let untyped = NewMessage::json("17", &bill).unwrap().subject("orders.bill");
    assert_eq!(NewMessage::typed("17", &bill).unwrap(), untyped);
    let (row, _) = NewMessage::new("17", "17").unwrap().into_pending(group.clone());
    assert_eq!((&*row.lane, &*row.notes, row.message.size()), ("", "", 2));
    let (row, _) = job(17).inherit(&row.message).into_pending(group);
    assert_eq!((&*row.lane, &*row.notes), ("", ""));
    assert_eq!(row.message.headers, untyped.message.headers);
}

#[test]
fn generated_ids_differ_and_survive_as_text() {
    let jobs: Vec<_> = (0..1_000).map(|_| job(17)).collect();
    assert_eq!(jobs.iter().map(NewMessage::id).collect::<HashSet<_>>().len(), 1_000);
    assert_eq!(jobs[0].id().as_uuid().get_version_num(), 7);
    assert_eq!(MessageId::new(&jobs[0].message.original_id).unwrap(), jobs[0].id());
}

#[tokio::test]
async fn job_is_rescheduled_by_a_cancel_and_a_new_job() {
    let (inbox, first, second) = (billing(), job(17).delay(60 * MINUTE), job(17));
    let ids = [first.id(), second.id()];
    enqueue(&inbox, [first]).await;
    let mut tx = inbox.store().begin().await.unwrap();
    inbox.cancel(&mut tx, ids[0]).await.unwrap();
    inbox.enqueue(&mut tx, second).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
    assert_eq!(result(&inbox, ids[1]).await, None);

    let delivered = TestKit::new(&inbox, routes(&inbox)).deliver([]).await.unwrap();
    assert_eq!((delivered.processed, effects(&inbox)), (1, vec!["bill 17".into()]));
    assert_eq!(result(&inbox, ids[0]).await, None);
    assert_eq!(result(&inbox, ids[1]).await, Some(1_700));
    let error = inbox.status(ids[1]).await.unwrap().result::<Note>().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
}

#[tokio::test]
async fn failed_job_has_only_the_result_of_its_failure_handler() {
    async fn give_up(tx: &mut Tx, failed: Failed<Bill>, inbox: &Billing, job: &Message) -> Result<(), BoxError> {
        Ok(inbox.write_result::<Bill>(tx, job, &(failed.payload.order + 1)).await?)
    }
    let (inbox, job) = (billing(), job(0));
    let id = job.id();
    enqueue(&inbox, [job]).await;
    let delivered = TestKit::new(&inbox, routes(&inbox)).deliver([]).await.unwrap();
    assert_eq!(delivered.dead_letters[0].message.to_typed::<Bill>().unwrap().order, 0);
    assert_eq!(inbox.find_answer(id).await.unwrap(), None);

    inbox.retry_checked(id).await.unwrap();
    let kit = TestKit::new(&inbox, routes(&inbox).or_else(give_up));
    assert_eq!(kit.deliver([]).await.unwrap().handled_failures, 1);
    assert_eq!(result(&inbox, id).await, Some(1));
    let record = inbox.find(id).await.unwrap().unwrap();
    assert!(matches!(record.resolution, Resolution::FailureHandled(_)));
}

#[tokio::test]
async fn another_type_is_rejected_where_the_compiler_cannot_see_it() {
    async fn give_up(_: &mut Tx, _: Failed<Note>) -> Result<(), BoxError> {
        Ok(())
    }
    let (inbox, message) = (billing(), job(17).message);
    let mut tx = inbox.store().begin().await.unwrap();
    let written = inbox.write_result::<Note>(&mut tx, &message, &String::new()).await;
    drop(tx);
    let started = TestKit::new(&inbox, routes(&inbox).or_else(give_up)).deliver([]).await;
    let errors = [written, message.to_typed::<Note>().map(drop), started.map(drop)];
    for error in errors.map(Result::unwrap_err) {
        let text = error.to_string();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        assert!(text.contains("orders.bill") && text.contains("Note`"), "{text}");
    }
}

#[tokio::test]
async fn outbox_publishes_a_typed_event_only_with_a_stable_id() {
    async fn announce(tx: &mut Tx, bill: Bill, inbox: &Billing, message: &Message) -> Result<(), BoxError> {
        let outbox = Outbox::new(inbox)?;
        let alone = outbox.send(tx, job(1)).await.unwrap_err();
        let in_batch = outbox.send_batch(tx, [job(1)]).await.unwrap_err();
        for error in [alone, in_batch] {
            assert!(error.kind() == ErrorKind::InvalidInput && error.to_string().contains("stable id"));
        }
        let event = outbox.follow_up_as(message, "billed", "").with_typed(&bill)?;
        outbox.send(tx, event).await?;
        Ok(())
    }
    let inbox = billing();
    let routes = Routes::new(inbox.clone()).on(Route::of::<Bill>(), announce);
    let delivered = TestKit::new(&inbox, routes).deliver([job(17)]).await.unwrap();
    assert_eq!((delivered.failed, delivered.sent.len()), (0, 1));
    assert_eq!(delivered.sent[0].to_typed::<Bill>().unwrap(), Bill { order: 17 });
}
