//! [`Orders`]: a new queue, and messages to send through it.

use std::time::{Duration, Instant};

use aws_sdk_sqs::Client;
use inbox_consumer::{Broker, Committed, Fetched, Publisher};
use inbox_core::{Error, Headers, Message, NewMessage, Result};
use inbox_sqs::{ID_HEADER, Receipt, Sqs, SqsPublisher};
use inbox_test_servers::{ElasticMq, Proxy, unique_name};

use crate::aws;

pub(crate) const STANDARD: &str = "";
pub(crate) const FIFO: &str = ".fifo";

const PATIENCE: Duration = Duration::from_secs(150);

pub(crate) struct Orders {
    pub(crate) name: String,
    pub(crate) url: String,
    pub(crate) client: Client,
    /// Only the brokers use it.
    pub(crate) proxy: Proxy,
}

impl Orders {
    pub(crate) async fn new(ending: &str) -> Self {
        let (port, name) = (ElasticMq::shared().port(), unique_name() + ending);
        let client = aws::sqs(port);
        Self {
            url: aws::create_queue(&client, &name, &[]).await.unwrap(),
            name,
            client,
            proxy: Proxy::before("127.0.0.1", port),
        }
    }

    pub(crate) fn broker(&self) -> Sqs {
        Sqs::new(aws::sqs(self.proxy.port()), &self.url).unwrap()
    }

    pub(crate) fn publisher(&self) -> SqsPublisher {
        SqsPublisher::new(self.client.clone(), &self.url).unwrap()
    }
}

pub(crate) fn message(id: &str, payload: impl Into<Vec<u8>>) -> Message {
    let message = NewMessage::new(id, payload.into()).unwrap();
    message.subject("orders.created").message
}

/// Publishes each message until it is no longer held up by an outage, which a slow machine can cause.
pub(crate) async fn relay(publisher: &impl Publisher, messages: &[&Message]) -> Vec<Result<()>> {
    let deadline = Instant::now() + PATIENCE;
    let mut results = publisher.publish(messages).await;
    assert_eq!(results.len(), messages.len());
    for (result, message) in results.iter_mut().zip(messages) {
        while result.as_ref().is_err_and(Error::is_retryable) && Instant::now() < deadline {
            *result = publisher.publish(&[message]).await.remove(0);
        }
    }
    results
}

pub(crate) async fn publish(publisher: &impl Publisher, messages: &[Message]) {
    let results = relay(publisher, &messages.iter().collect::<Vec<_>>()).await;
    results.into_iter().for_each(Result::unwrap);
}

/// Fetches and acknowledges this many different messages.
pub(crate) async fn receive(broker: &Sqs, count: usize) -> Vec<Fetched<Receipt>> {
    let (deadline, mut all) = (Instant::now() + PATIENCE, Vec::<Fetched<Receipt>>::new());
    while all.len() < count {
        let answer = broker.fetch(count - all.len()).await;
        assert!(
            Instant::now() < deadline,
            "only {} messages, then {answer:?}",
            all.len()
        );
        for fetched in answer.unwrap_or_default() {
            broker.ack(Committed::for_tests(fetched.receipt.clone())).await.unwrap();
            if all.iter().all(|earlier| earlier.message.id != fetched.message.id) {
                all.push(fetched);
            }
        }
    }
    all
}

/// Returns messages that AWS would refuse as they are.
pub(crate) fn awkward_messages() -> Vec<Message> {
    let with = |id, headers: Headers| {
        let mut message = message(id, "250");
        message.headers = headers;
        message
    };
    let odd: [(&str, &[u8]); 10] = [
        ("cloudEvents:id", b"17"),
        ("AWS.Trace", b"1"),
        ("Empty", b""),
        ("Blank", b" "),
        ("Twice", b"2"),
        ("Twice", b"1"),
        ("Refused", "\u{0}\u{fffe}\u{ffff}".as_bytes()),
        ("Binary", b"\x00\xff"),
        ("Inbox-Encoding", b"base64"),
        ("Lines", "\r\n<&>\"+% \u{1f980}".as_bytes()),
    ];
    let keyed = |id, key: &[u8]| with(id, Headers::from_iter([(Message::KEY_HEADER, key)]));
    vec![
        message("binary", (0..=255).collect::<Vec<u8>>()),
        message("empty", ""),
        message("blank", " \n"),
        message("control", "a\u{0}b\u{ffff}"),
        message("text", "\r\n<&>\"+% Zürich \u{1f980}"),
        message("large", vec![0xff; 150_000]),
        with("many", (0..40).map(|number| (format!("H{number}"), "x")).collect()),
        with("odd", Headers::from_iter(odd)),
        keyed("plain key", b"customer-7"),
        keyed("long key", &[b'k'; 1_000]),
        keyed("binary key", b"\xff key"),
        keyed("empty key", b""),
        keyed("reserved key", b"inbox-no-key-1"),
    ]
}

/// Checks that each message arrives as it was sent. Only headers of different names may change their order.
pub(crate) async fn assert_arrive_unchanged(broker: &Sqs, sent: &[Message]) {
    fn headers(message: &Message) -> Vec<(&str, &[u8])> {
        let is_added = |name: &str| name == ID_HEADER || name.starts_with("Sqs-") || name.starts_with("Sns-");
        let mut headers: Vec<_> = message.headers.iter().filter(|(name, _)| !is_added(name)).collect();
        headers.sort_by_key(|(name, _)| *name);
        headers
    }
    let received = receive(broker, sent.len()).await;
    for sent in sent {
        let id = &sent.original_id;
        let got = received.iter().find(|got| got.message.id == sent.id);
        let got = got.unwrap_or_else(|| panic!("{id} is not among {received:#?}"));
        assert!(got.invalid.is_none(), "{id}: {:?}", got.invalid);
        assert!(got.message.payload == sent.payload, "{id}");
        assert_eq!((&got.message.original_id, &got.message.subject), (id, &sent.subject));
        assert_eq!(headers(&got.message), headers(sent), "{id}");
    }
}
