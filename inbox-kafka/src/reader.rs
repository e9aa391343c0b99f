//! [`Reader`]: reads ranges of a partition, without any effect on the group.
//!
//! It has a thread and a client of its own, which never joins the group and never commits. The thread starts with the first
//! read, and has a client only while there are reads.

use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use inbox_consumer::FetchLimit;
use inbox_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::metadata::MetadataTopic;
use rdkafka::{ClientConfig, Message as _, Offset, TopicPartitionList};
use tokio::sync::oneshot;

use crate::assignment::PartitionName;
use crate::context::Member;
use crate::error;
use crate::oauth::Tokens;
use crate::received::{Blocks, Received};
use crate::shared::spawn;

/// How long Kafka may be silent during a read.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How long the client is kept after a read.
const LINGER: Duration = Duration::from_secs(30);

/// How often an idle client is polled, which renews its OAuth token.
const TICK: Duration = Duration::from_millis(100);

pub(crate) struct Query {
    pub(crate) partition: PartitionName,
    pub(crate) offsets: Range<u64>,
    pub(crate) limit: FetchLimit,
}

/// An [`Excerpt`](inbox_consumer::broker::Excerpt) whose messages have no ids yet.
pub(crate) struct Found {
    pub(crate) messages: Vec<(u64, Received)>,
    pub(crate) end: u64,
    pub(crate) deleted: u64,
    pub(crate) log_end: u64,
}

type Request = (Query, oneshot::Sender<Result<Found>>);

/// The thread ends after this value is dropped.
pub(crate) struct Reader {
    login: Login,
    thread: Mutex<Option<mpsc::Sender<Request>>>,
}

impl Reader {
    pub(crate) fn new(config: ClientConfig, tokens: Tokens) -> Self {
        Self {
            login: Login { config, tokens },
            thread: Mutex::default(),
        }
    }

    /// Cancel safe.
    pub(crate) async fn read(&self, query: Query) -> Result<Found> {
        let (answer, answered) = oneshot::channel();
        self.thread()?.send((query, answer)).ok();
        answered.await.unwrap_or_else(|_| {
            *self.thread.lock() = None;
            Err(unavailable("its thread has panicked"))
        })
    }

    fn thread(&self) -> Result<mpsc::Sender<Request>> {
        let mut thread = self.thread.lock();
        if let Some(running) = &*thread {
            return Ok(running.clone());
        }
        let (login, (sender, requests)) = (self.login.clone(), mpsc::channel());
        spawn("inbox-reader", move || login.serve(&requests)).map_err(unavailable)?;
        Ok(thread.insert(sender).clone())
    }
}

#[derive(Clone)]
struct Login {
    config: ClientConfig,
    tokens: Tokens,
}

impl Login {
    fn serve(&self, requests: &Receiver<Request>) {
        let mut client = None;
        while let Some((query, answer)) = next_request(requests, &mut client) {
            if answer.is_closed() {
                continue;
            }
            let result = self.read(&mut client, &query);
            answer.send(result).ok();
            client.take_if(|client| client.may_be_stuck);
        }
    }

    fn read(&self, client: &mut Option<Client>, query: &Query) -> Result<Found> {
        let client = match client {
            Some(client) => client,
            None => client.insert(self.connect()?),
        };
        client.forget_errors();
        let found = client.find_leader(&query.partition).and_then(|()| {
            let found = client.read(query);
            client.may_be_stuck = found.is_err();
            found
        });
        found.map_err(|error| error::of_reader(error, &query.partition, client.last_reason()))
    }

    fn connect(&self) -> Result<Client> {
        let context = Member::new(Arc::default(), self.tokens.clone());
        let client: KafkaResult<BaseConsumer<Member>> = self.config.create_with_context(context);
        let client = client.map_err(|error| unavailable(error::of_settings(error)))?;
        // Gets the first OAuth token.
        client.poll(Duration::from_millis(1));
        Ok(Client {
            client,
            may_be_stuck: false,
        })
    }
}

/// Looks after the client while it waits. Returns `None` once the reader is dropped.
fn next_request(requests: &Receiver<Request>, client: &mut Option<Client>) -> Option<Request> {
    let began = Instant::now();
    while let Some(idle) = client {
        match requests.recv_timeout(TICK) {
            Err(RecvTimeoutError::Timeout) if began.elapsed() < LINGER => idle.forget_errors(),
            Err(RecvTimeoutError::Timeout) => *client = None,
            request => return request.ok(),
        }
    }
    requests.recv().ok()
}

/// Has a partition only during a read. It discards what it has fetched when it loses that, so no read sees an earlier log.
struct Client {
    client: BaseConsumer<Member>,
    /// Set if a read has failed. For example, the client ignores a leader whose epoch is lower than in a deleted topic.
    may_be_stuck: bool,
}

impl Client {
    /// Fails at once if a partition has no leader. A read would wait for one, and hold up the other partitions.
    fn find_leader(&self, PartitionName { topic, number, .. }: &PartitionName) -> KafkaResult<()> {
        let metadata = self.client.fetch_metadata(Some(topic), TIMEOUT)?;
        let mut partitions = metadata.topics().iter().flat_map(MetadataTopic::partitions);
        let code = match partitions.find(|partition| partition.id() == *number) {
            Some(partition) if partition.leader() >= 0 => return Ok(()),
            Some(_) => RDKafkaErrorCode::LeaderNotAvailable,
            None => (metadata.topics().iter().find_map(MetadataTopic::error))
                .map_or(RDKafkaErrorCode::UnknownTopicOrPartition, Into::into),
        };
        Err(KafkaError::MetadataFetch(code))
    }

    fn read(&self, query: &Query) -> KafkaResult<Found> {
        let (PartitionName { topic, number, .. }, Range { start, end }) = (&query.partition, query.offsets.clone());
        // For this client, the log ends at its first open transaction.
        let (log_start, log_end) = self.client.fetch_watermarks(topic, *number, TIMEOUT)?;
        let [log_start, log_end] = [log_start, log_end].map(|offset| offset.max(0).unsigned_abs());
        let mut found = Found {
            messages: Vec::new(),
            end,
            deleted: log_start.min(end).saturating_sub(start),
            log_end,
        };
        let readable = start.max(log_start)..end.min(log_end);
        if !readable.is_empty() {
            let mut partition = TopicPartitionList::new();
            let first = Offset::Offset(readable.start.try_into().unwrap_or(i64::MAX));
            partition.add_partition_offset(topic, *number, first)?;
            self.client.assign(&partition)?;
            found.end = self.collect(readable.end, query.limit, &mut found.messages)?;
            self.client.unassign()?;
        }
        Ok(found)
    }

    /// Takes messages below `end`, and returns the offset up to which it has all.
    fn collect(&self, end: u64, limit: FetchLimit, messages: &mut Vec<(u64, Received)>) -> KafkaResult<u64> {
        let (mut bytes, mut deadline, mut blocks) = (0, Instant::now() + TIMEOUT, Blocks::default());
        while let Some(wait) = deadline.checked_duration_since(Instant::now()) {
            let message = match self.client.poll(wait) {
                Some(Ok(message)) => message,
                // The last offsets have no messages.
                Some(Err(KafkaError::PartitionEOF(_))) => return Ok(end),
                Some(Err(error)) if !error::is_routine(&error) => return Err(error),
                Some(Err(_)) | None => continue,
            };
            let (offset, received) = (message.offset().unsigned_abs(), Received::new(&message, &mut blocks));
            bytes += received.size();
            if offset >= end || (bytes > limit.bytes && !messages.is_empty()) {
                return Ok(offset.min(end));
            }
            messages.push((offset, received));
            if offset + 1 == end || messages.len() >= limit.messages {
                return Ok(offset + 1);
            }
            deadline = Instant::now() + TIMEOUT;
        }
        Err(KafkaError::MessageConsumption(RDKafkaErrorCode::OperationTimedOut))
    }

    /// Errors between reads, such as a closed connection, do not concern the next one.
    fn forget_errors(&self) {
        while self.client.poll(Duration::ZERO).is_some() {}
        self.client.context().reason.lock().take();
    }

    /// Explains an error, which itself has only a code. A timeout can be a refused login.
    fn last_reason(&self) -> Option<String> {
        let reason = || self.client.context().reason.lock().take();
        reason().or_else(|| self.client.poll(Duration::ZERO).and_then(|_| reason()))
    }
}

fn unavailable(cause: impl std::fmt::Display) -> Error {
    let text = format!("the client that reads messages from Kafka again does not work: {cause}");
    Error::new(ErrorKind::Unavailable, text)
}
