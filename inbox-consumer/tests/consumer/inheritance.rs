//! Priorities and tenants that a handler sees and passes on.

use inbox_consumer::{Consumer, Failed, Routes, TestKit};
use inbox_core::{BoxError, Error, ErrorKind, Message, NewMessage, Priority, Timer, Transactions};
use tokio::time::sleep;

use crate::route_policies::{enqueue, message};
use crate::store::Tx;
use crate::timers::{Billing, MINUTE, SECOND, billing, effects};

fn urgent(subject: &str, text: &str) -> NewMessage {
    message(subject, text).priority(Priority::High).fairness_key("acme")
}

fn describe(message: &Message) -> String {
    let tenant = ["acme", "other"].into_iter().find(|key| message.has_fairness_key(key));
    let text = String::from_utf8_lossy(&message.payload);
    format!("{text}: {} {}", message.priority().as_str(), tenant.unwrap_or("-"))
}

async fn note(tx: &mut Tx, message: Message) -> Result<(), BoxError> {
    if message.payload == b"retried" && message.attempt == 1 {
        return Err("500".into());
    }
    tx.apply(move |effects| effects.push(describe(&message)));
    Ok(())
}

async fn sorted_effects(inbox: &Billing, routes: Routes<Tx, Billing>, deliveries: Vec<NewMessage>) -> Vec<String> {
    let delivered = TestKit::new(inbox, routes).deliver(deliveries).await.unwrap();
    assert_eq!(delivered.dead_letters, []);
    let mut effects = effects(inbox);
    effects.sort();
    effects
}

#[tokio::test]
async fn handlers_steps_and_failure_handlers_see_both_after_delays_and_retries() {
    async fn fail(message: Message) -> Result<(), BoxError> {
        Err(Error::poison(describe(&message)).into())
    }
    async fn give_up(tx: &mut Tx, failed: Failed<Message>) -> Result<(), BoxError> {
        assert!(failed.error.details().contains("step: high acme"));
        note(tx, failed.payload).await
    }
    let inbox = billing();
    let jobs = [
        urgent("note", "due"),
        urgent("note", "delayed").delay(MINUTE),
        urgent("note", "retried"),
        urgent("fail", "step"),
        message("note", "low").priority(Priority::Low),
    ];
    enqueue(&inbox, jobs).await;
    let routes = Routes::new(inbox.clone()).on("note", note);
    let routes = routes.on_step("fail", fail).or_else(give_up);
    let expected = [
        "broker: normal -",
        "delayed: high acme",
        "due: high acme",
        "low: low -",
        "retried: high acme",
        "step: high acme",
    ];
    let deliveries = vec![message("note", "broker")];
    assert_eq!(sorted_effects(&inbox, routes, deliveries).await, expected);
}

#[tokio::test]
async fn only_a_call_passes_them_on_and_an_ordering_key_drops_the_tenant() {
    async fn spawn(tx: &mut Tx, parent: Message, inbox: &Billing) -> Result<(), BoxError> {
        let child = |text| message("note", text);
        let mut forwarded = parent.clone();
        (forwarded.id, forwarded.payload) = ("forwarded".parse()?, "forwarded".into());
        let children = [
            child("heir").inherit(&parent),
            child("key first").ordering_key("1").inherit(&parent),
            child("key last").inherit(&parent).ordering_key("2"),
            child("own tenant").inherit(&parent).fairness_key("other"),
            child("plain"),
            NewMessage::from(forwarded).subject("note"),
        ];
        inbox.enqueue_batch(tx, children).await?;
        let both = child("both").inherit(&parent).fairness_key("other").ordering_key("3");
        assert_eq!(
            inbox.enqueue(tx, both).await.unwrap_err().kind(),
            ErrorKind::InvalidInput
        );

        let timer = |name: &str| Timer::new(name, name).unwrap().subject("note").inherit(&parent);
        inbox.set_timer(tx, timer("timer").after(MINUTE)).await?;
        inbox.set_timer(tx, timer("timer with key").ordering_key("4")).await?;
        Ok(inbox.request_run(tx, timer("request")).await?)
    }
    let inbox = billing();
    enqueue(&inbox, [urgent("spawn", "")]).await;
    let routes = Routes::new(inbox.clone()).on("note", note).on("spawn", spawn);
    let expected = [
        "forwarded: normal -",
        "heir: high acme",
        "key first: high -",
        "key last: high -",
        "own tenant: high other",
        "plain: normal -",
        "request: high -",
        "timer with key: high -",
        "timer: high acme",
    ];
    assert_eq!(sorted_effects(&inbox, routes, Vec::new()).await, expected);
}

#[tokio::test(start_paused = true)]
async fn heir_of_an_urgent_job_overtakes_a_backlog() {
    async fn spawn(tx: &mut Tx, parent: Message, inbox: &Billing) -> Result<(), BoxError> {
        let children = [message("work", "heir").inherit(&parent), message("work", "plain")];
        inbox.enqueue_batch(tx, children).await?;
        Ok(())
    }
    async fn work(tx: &mut Tx, text: String) -> Result<(), BoxError> {
        sleep(SECOND / 10).await;
        tx.apply(|effects| effects.push(text));
        Ok(())
    }
    let inbox = billing();
    enqueue(&inbox, (0..300).map(|number| message("work", &number.to_string()))).await;
    enqueue(&inbox, [message("spawn", "").priority(Priority::High)]).await;
    let routes = Routes::new(inbox.clone()).on("work", work).on("spawn", spawn);
    let consumer = Consumer::from_store(inbox.clone()).concurrency(1).until(sleep(MINUTE));
    consumer.run_parallel(routes).await.unwrap();
    let position = |text| effects(&inbox).iter().position(|effect| effect == text).unwrap();
    assert!(position("heir") < 30, "{}", position("heir"));
    assert_eq!(position("plain"), 301);
}

#[tokio::test]
async fn run_gets_the_highest_priority_of_the_requests_that_it_serves() {
    let job = |priority| Timer::new("reindex", "run").unwrap().subject("note").priority(priority);
    let (high, low) = (|| job(Priority::High), || job(Priority::Low));
    for (requests, expected) in [
        ([low().after(MINUTE), high().after(2 * MINUTE)], &["run: high -"][..]),
        ([high().after(MINUTE), low().after(2 * MINUTE)], &["run: high -"]),
        ([high().after(2 * MINUTE), low().after(MINUTE)], &["run: high -"]),
        ([low().after(MINUTE), low().after(MINUTE)], &["run: low -"]),
        // The first run does not serve a request with another subject.
        (
            [low().after(MINUTE), high().subject("other").after(2 * MINUTE)],
            &["run: low -", "run: high -"],
        ),
    ] {
        // If the consumer runs in between, the first request is already the job's timer.
        for runs_in_between in [false, true] {
            let inbox = billing();
            let kit = TestKit::new(&inbox, Routes::new(()).on("note", note).on("other", note));
            for request in requests.clone() {
                let mut tx = inbox.store().begin().await.unwrap();
                inbox.request_run(&mut tx, request).await.unwrap();
                inbox.store().commit(tx).await.unwrap();
                if runs_in_between {
                    assert_eq!(kit.deliver_now([]).await.unwrap().processed, 0);
                }
            }
            // Raising a run does not move it.
            assert_eq!(kit.advance(50 * SECOND).await.unwrap().processed, 0);
            assert_eq!(kit.advance(20 * SECOND).await.unwrap().processed, 1);
            assert_eq!(kit.advance(5 * MINUTE).await.unwrap().failed, 0);
            assert_eq!(effects(&inbox), expected);
        }
    }
}
