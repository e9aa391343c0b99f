//! [`Billing`], which handles one message.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;

use inbox::{Error, Message, Outbox};

use crate::Result;
use crate::args::{Args, crash_if};
use crate::ledger::{Delivery, Ledger, ShardOf, Tx};
use crate::support::{NUMBER_HEADER, SUBJECT_HEADER};

pub(super) struct Billing<'a, L: Ledger> {
    pub(super) args: &'a Args,
    /// With `--emit`, one per shard.
    pub(super) outboxes: Vec<Outbox<L::Inbox>>,
    pub(super) shard_of: ShardOf,
    /// The number of calls so far.
    pub(super) started: Arc<AtomicUsize>,
}

impl<L: Ledger> Billing<'_, L> {
    pub(super) async fn handle(&self, tx: &mut Tx<L>, message: &Message) -> Result<()> {
        let args = self.args;
        let event = Delivery {
            number: self.started.fetch_add(1, Ordering::Relaxed) + 1,
            id: message.id,
            order: serde_json::from_slice(&message.payload)
                .map_err(|error| Error::poison(format!("not an order: {error}")))?,
            subject: subject(message, args)?.into(),
        };
        if event.is_order() {
            L::invoice(tx, &args.group, &event).await?;
            if let Some(subject) = &args.emit {
                let outbox = &self.outboxes[(self.shard_of)(&event.order.customer_id)];
                let mut invoice = serde_json::to_value(&event.order)?;
                invoice["invoiced_at"] = humantime::format_rfc3339(SystemTime::now()).to_string().into();
                // If the order is billed again after a restore, the time differs, but the id does not.
                let invoiced = outbox
                    .follow_up_as(message, "invoice", invoice.to_string())
                    .subject(subject);
                outbox
                    .send(tx, invoiced.header(SUBJECT_HEADER, subject.as_str()))
                    .await?;
            }
        }
        fail_on_purpose(message, args)?;
        args.simulate_slow_work().await;
        crash_if(args.crash_at.is_some_and(|at| at.get() == event.number));
        if event.number % 10_000 == 0 {
            eprintln!("{} messages", event.number);
        }
        Ok(())
    }
}

fn subject<'m>(message: &'m Message, args: &Args) -> inbox::Result<&'m str> {
    match message.headers.get(SUBJECT_HEADER) {
        _ if args.nats.is_some() => Ok(&message.subject),
        Some(subject) => Ok(subject),
        // Other producers may use the topic or the routing key.
        None if message.subject.starts_with("order.") => Ok(&message.subject),
        None => Err(Error::poison(format!(
            "unknown kind of event; set the header {SUBJECT_HEADER}, for example to order.created"
        ))),
    }
}

/// Returns an error for the events that `--fail-every` and `--poison` select by their position in the stream.
fn fail_on_purpose(message: &Message, args: &Args) -> Result<()> {
    let position = message.headers.get(NUMBER_HEADER).or(message.origin.rsplit('/').next());
    let position: usize = position.and_then(|text| text.parse().ok()).unwrap_or_default();
    if args.poison.is_some_and(|poison| poison.get() == position) {
        return Err("every attempt fails, because of --poison".into());
    }
    if args.fail_every.is_some_and(|every| position % every == 0) && message.attempt <= 1 {
        return Err("the first attempt fails, because of --fail-every".into());
    }
    Ok(())
}
