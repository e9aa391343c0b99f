//! [`Group`]: a consumer group with several sources. Its consumers run one at a time, so no race decides a result.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use inbox::sqlite::{SqliteInbox, SqliteTx};
use inbox::{
    BoxError, Broker, Consumer, Error, Inbox, Message, MessageId, NewMessage, PendingMessage, Publisher, Routes,
    Transactions,
};
use inbox_test_support::Wait;

const WAIT: Wait = Wait::seconds(120).every_millis(20);

const MESSAGES_PER_SUBJECT: usize = 5;

type Subjects = Arc<Mutex<Vec<String>>>;

pub async fn publish(publisher: &impl Publisher, subject: &str) {
    for number in 0..MESSAGES_PER_SUBJECT {
        let new = NewMessage::new(format!("{subject}-{number}"), "")
            .unwrap()
            .subject(subject);
        publisher.publish(&[&new.message]).await.remove(0).unwrap();
    }
}

pub struct Group(pub Inbox<SqliteInbox>);

impl Group {
    pub async fn new() -> Self {
        let inbox = Inbox::new(SqliteInbox::open(":memory:").await.unwrap(), "shop").unwrap();
        inbox.setup().await.unwrap();
        Self(inbox)
    }

    pub fn consumer<B: Broker>(&self, broker: B) -> Consumer<B, SqliteInbox> {
        Consumer::new(broker, self.0.clone())
    }

    /// Dead-letters the messages of one subject, which must be all that the broker delivers.
    pub async fn fail(&self, broker: impl Broker) {
        async fn reject(_: &mut SqliteTx, (): ()) -> Result<(), BoxError> {
            Err(Error::poison("not now").into())
        }
        let expected = self.pending().await.len() + MESSAGES_PER_SUBJECT;
        let is_done = async || self.pending().await.len() == expected;
        run(self.consumer(broker), Routes::new(()).on(">", reject), is_done).await;
    }

    /// Retries all dead letters, and enqueues a job with the subject `job` for each message that a subject has.
    pub async fn retry_and_enqueue(&self) {
        for dead in self.pending().await {
            assert!(self.0.retry_checked(dead.message.id).await.unwrap());
        }
        let mut tx = self.0.store().begin().await.unwrap();
        for number in 0..MESSAGES_PER_SUBJECT {
            let job = NewMessage::new(format!("job-{number}"), "").unwrap().subject("job");
            self.0.enqueue(&mut tx, job).await.unwrap();
        }
        self.0.store().commit(tx).await.unwrap();
    }

    /// Runs a consumer whose route matches everything, until it has dequeued each stored message. It must process
    /// exactly those with the `expected` subjects, and leave the others unharmed.
    pub async fn assert_runs(&self, consumer: Consumer<impl Broker, SqliteInbox>, expected: &[&str]) {
        async fn note(_: &mut SqliteTx, (): (), subjects: &Subjects, message: &Message) -> Result<(), BoxError> {
            subjects.lock().unwrap().push(message.subject.clone());
            Ok(())
        }
        let (before, subjects) = (self.lanes().await, Subjects::default());
        let is_done = async || self.lanes().await.iter().all(|(id, lane)| before[id] != *lane);
        run(consumer, Routes::new(Arc::clone(&subjects)).on(">", note), is_done).await;

        let (mut found, mut expected) = (subjects.lock().unwrap().clone(), expected.repeat(MESSAGES_PER_SUBJECT));
        found.sort_unstable();
        expected.sort_unstable();
        assert_eq!(found, expected);
        let left = self.pending().await;
        assert_eq!(left.len() + found.len(), before.len());
        assert!(left.iter().all(|pending| pending.message.attempt == 0), "{left:?}");
        assert_eq!(self.0.count_pending().await.unwrap().dead, 0);
    }

    pub async fn pending(&self) -> Vec<PendingMessage> {
        self.0.list_pending(None, None, 999).await.unwrap()
    }

    async fn lanes(&self) -> BTreeMap<MessageId, String> {
        let pending = self.pending().await.into_iter();
        pending.map(|pending| (pending.message.id, pending.lane)).collect()
    }
}

async fn run<State: Send + Sync + 'static>(
    consumer: Consumer<impl Broker, SqliteInbox>,
    routes: Routes<SqliteTx, State>,
    is_done: impl AsyncFnMut() -> bool,
) {
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let running = consumer.until(async { drop(stopped.await) }).run_parallel(routes);
    let watch = async {
        WAIT.eventually("the consumer's work", is_done).await;
        drop(stop);
        Ok(())
    };
    tokio::try_join!(Box::pin(running), watch).unwrap();
}
