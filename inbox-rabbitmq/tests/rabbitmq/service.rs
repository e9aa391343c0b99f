//! The order in which a `Service` starts its consumers and relays.

use std::sync::Arc;

use inbox_consumer::{Consumer, LiveStatus, MemoryBroker, Outbox, Service, Status, handler_fn};
use inbox_core::{Inbox, MemoryInbox, MemoryTx, Message, Result};
use inbox_rabbitmq::{Queue, RabbitMq, RabbitMqPublisher};
use inbox_test_servers::unique_name;

use crate::outbox::{outbox, send};
use crate::server::SERVER;
use crate::support::{Orders, WAIT, endpoint};

const EVENTS: u32 = 20;

async fn count(tx: &mut MemoryTx<u32>, _: &Message) -> Result<()> {
    tx.apply(|count| *count += 1);
    Ok(())
}

/// A service with unpublished events and a queue that does not exist yet. Another service's queue is already bound, so
/// RabbitMQ confirms the events. Only the consumer connects through the proxy, which is closed.
struct NewService {
    service: Service,
    other: Orders,
    outbox: Outbox<MemoryInbox<u32>>,
    inbox: Inbox<MemoryInbox<u32>>,
    consumer: LiveStatus,
}

async fn new_service() -> NewService {
    let other = Orders::new(|name| Queue::classic(&name).bind("amq.topic", name)).await;
    other.proxy.refuse(true);
    let (outbox, inbox) = (outbox(), Inbox::new(MemoryInbox::with_state(0), "billing").unwrap());
    send(&outbox, vec![&other.name; EVENTS as usize]).await;
    let publisher = RabbitMqPublisher::new(endpoint(SERVER.port())).exchange("amq.topic");
    let queue = Queue::classic(unique_name()).bind("amq.topic", &other.name);
    let consumer = Consumer::new(RabbitMq::connect_lazy(other.endpoint.clone(), queue), inbox.clone());
    NewService {
        consumer: consumer.status(),
        service: Service::new()
            .relay(outbox.relay(Arc::new(publisher)))
            .consumer(consumer, handler_fn(count)),
        other,
        outbox,
        inbox,
    }
}

#[tokio::test]
async fn service_receives_its_own_events_and_other_relays_do_not_wait() {
    let new = new_service().await;
    let (elsewhere, published) = (outbox(), MemoryBroker::new());
    send(&elsewhere, vec!["audit"]).await;
    let service = new.service.relay(elsewhere.relay(published.clone()));
    let inbox = new.inbox.clone();
    let script = async move {
        WAIT.until("the other relay", || published.unacknowledged() == 1).await;
        WAIT.until("the outage", || new.consumer.get() == Status::BrokerUnavailable)
            .await;
        new.other.proxy.refuse(false);
        WAIT.until("the events", || inbox.store().state(|count| *count) == EVENTS)
            .await;
    };
    service.until(script).run().await.unwrap();
    assert_eq!(new.inbox.store().state(|count| *count), EVENTS);
}

#[tokio::test]
async fn service_that_stops_without_its_queue_keeps_its_events() {
    let new = new_service().await;
    let outage = WAIT.until("the outage", move || new.consumer.get() == Status::BrokerUnavailable);
    new.service.until(outage).run().await.unwrap();
    let unpublished = new.outbox.inbox().count_pending().await.unwrap();
    assert_eq!(unpublished.waiting, u64::from(EVENTS));
}
