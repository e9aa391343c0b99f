//! A broker, and the [`Client`] through which a consumer sees it.

mod log;
mod owned;
mod server;
mod shared;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use inbox_consumer::broker::{Excerpt, Log, LogPosition, LogProgress};
use inbox_consumer::{Broker, Committed, DeliveryOrder, FetchLimit, Fetched, IdSource};
use inbox_core::{Error, Message, Result, async_trait};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

pub use self::log::{Entry, Ids, PartitionLog};
pub use self::server::Server;
use self::shared::ACK_DEADLINE;
use crate::network::{Network, unavailable};
use crate::setting::{Kind, SECOND};
use crate::truth::{Service, Truth};

/// Small, so that scans take several steps.
const EXCERPT: u64 = 16;

/// The name of a partition is its number, and one `m` for each mirror.
pub fn partition_of(name: &str) -> usize {
    name.trim_end_matches('m').parse().unwrap()
}

#[derive(Clone)]
pub struct Cluster {
    server: Arc<Mutex<Server>>,
    /// Ends the wait of fetches.
    pub news: Arc<Notify>,
}

impl Cluster {
    pub fn new(kind: Kind, partitions: usize) -> Self {
        Self {
            server: Arc::new(Mutex::new(Server::new(kind, partitions))),
            news: Arc::default(),
        }
    }

    pub fn lock(&self) -> MutexGuard<'_, Server> {
        self.server.lock()
    }

    pub fn is_up(&self) -> bool {
        self.lock().down_until <= Instant::now()
    }

    pub fn connect(&self, subscription: &str, partitions: usize, by: (Service, Network, Truth)) -> Client {
        let (number, (service, network, truth)) = (self.lock().connect(subscription, partitions), by);
        let kind = self.lock().kind;
        Client {
            cluster: self.clone(),
            kind,
            number,
            subscription: subscription.into(),
            ids: Ids::First,
            filter: Arc::default(),
            service,
            network,
            truth,
        }
    }
}

#[derive(Clone)]
pub struct Client {
    cluster: Cluster,
    kind: Kind,
    number: usize,
    subscription: String,
    ids: Ids,
    /// As it was last reported.
    filter: Arc<Mutex<String>>,
    service: Service,
    network: Network,
    truth: Truth,
}

#[derive(Clone)]
pub struct Receipt {
    entry: Entry,
    tenure: u64,
    delivered_at: Instant,
}

impl Client {
    pub fn ids(self, ids: Ids) -> Self {
        Self { ids, ..self }
    }

    pub fn crash(&self) {
        self.cluster.lock().crash(self.number);
    }

    async fn reach(&self) -> Result<()> {
        self.network.carry().await?;
        self.cluster.is_up().then_some(()).ok_or_else(unavailable)
    }

    async fn ask<T>(&self, request: impl FnOnce(&mut Server) -> T) -> Result<T> {
        self.reach().await?;
        let answer = request(&mut self.cluster.lock());
        self.network.carry().await?;
        Ok(answer)
    }

    async fn ask_of_log<T>(&self, partition: &str, request: impl FnOnce(&mut Server, usize, &str) -> T) -> Result<T> {
        let partition = partition_of(partition);
        if self.cluster.lock().unreadable.contains(&partition) {
            sleep(20 * SECOND).await;
            return Err(unavailable());
        }
        let reading_time = self.cluster.lock().reading_time;
        if !reading_time.is_zero() {
            sleep(reading_time).await;
        }
        let refusal = self.cluster.lock().quirks.read_refusal;
        if let Some(kind) = refusal {
            self.reach().await?;
            return Err(Error::new(kind, "simulation: cannot read the log"));
        }
        let filter = self.filter.lock().clone();
        self.ask(|server| request(server, partition, &filter)).await
    }

    fn reread(&self, server: &mut Server, entry: Entry) -> Message {
        let message = entry.message(self.ids);
        server.compare_id(self.number, entry, message.id);
        message
    }

    fn deliver(&self, limit: usize) -> Vec<Fetched<Receipt>> {
        let deliveries = self.cluster.lock().deliver(self.number, limit);
        let fetched = deliveries.into_iter().map(|delivery| {
            let (entry, tenure, delivered_at) = (delivery.entry, delivery.tenure, Instant::now());
            let mut fetched = Fetched::new(
                entry.message(self.ids),
                Receipt {
                    entry,
                    tenure,
                    delivered_at,
                },
            );
            (fetched.deliveries, fetched.number) = (delivery.count, delivery.number);
            fetched.position = Some(LogPosition {
                partition: self.cluster.lock().name_of(entry.partition).into(),
                position: entry.position,
            });
            fetched
        });
        fetched.collect()
    }
}

#[async_trait]
impl Broker for Client {
    type Receipt = Receipt;

    async fn fetch(&self, limit: usize) -> Result<Vec<Fetched<Receipt>>> {
        self.reach().await?;
        let mut fetched = self.deliver(limit);
        if fetched.is_empty() {
            let _ = timeout(SECOND / 2, self.cluster.news.notified()).await;
            self.reach().await?;
            fetched = self.deliver(limit);
        }
        // An owner takes them from its own buffer.
        if self.kind != Kind::Owned {
            self.network.carry().await?;
        }
        Ok(fetched)
    }

    async fn ack(&self, delivery: Committed<Receipt>) -> Result<()> {
        let Receipt {
            entry,
            tenure,
            delivered_at,
        } = *delivery.receipt();
        let ack = |server: &mut Server| {
            if server.ack(self.number, entry, entry.id_with(self.ids), tenure) {
                self.truth.lock().acked(self.service, entry, delivered_at);
            }
        };
        if self.kind != Kind::Owned {
            return self.ask(ack).await;
        }
        ack(&mut self.cluster.lock());
        self.ask(|server| server.commit(self.number)).await
    }

    async fn nack(&self, Receipt { entry, tenure, .. }: &Receipt, delay: Duration) -> Result<()> {
        if self.kind != Kind::Owned {
            self.reach().await?;
        }
        self.cluster
            .lock()
            .postpone(self.number, *entry, *tenure, Instant::now() + delay);
        Ok(())
    }

    async fn extend(&self, receipt: &Receipt) -> Result<()> {
        self.nack(receipt, ACK_DEADLINE).await
    }

    fn ack_deadline(&self) -> Option<Duration> {
        (self.kind != Kind::Owned).then_some(ACK_DEADLINE)
    }

    fn id_source(&self) -> Option<IdSource> {
        None
    }

    fn keep_order(&self) -> DeliveryOrder {
        DeliveryOrder::Kept
    }

    fn is_current(&self, Receipt { entry, tenure, .. }: &Receipt) -> bool {
        self.kind != Kind::Owned
            || self
                .cluster
                .lock()
                .ownership(self.number, entry.partition, *tenure)
                .is_some()
    }

    fn source(&self) -> Option<String> {
        let names_sources = self.cluster.lock().quirks.names_sources;
        names_sources.then(|| format!("the subscription {}", self.subscription))
    }

    fn log(&self) -> Option<Arc<dyn Log>> {
        Some(Arc::new(self.clone()))
    }

    async fn close(&self) -> Result<()> {
        let reached = self.reach().await;
        self.cluster.lock().close(self.number, reached.is_ok());
        reached
    }
}

#[async_trait]
impl Log for Client {
    fn subscription(&self) -> String {
        self.subscription.clone()
    }

    async fn progress(&self) -> Result<Vec<LogProgress>> {
        if self.kind == Kind::Owned {
            return Ok(self.cluster.lock().progress(self.number));
        }
        let progress = self.ask(|server| server.progress(self.number)).await?;
        self.filter.lock().clone_from(&progress[0].filter);
        Ok(progress)
    }

    async fn read(&self, partition: &str, positions: Range<u64>, _: FetchLimit) -> Result<Excerpt> {
        let read = |server: &mut Server, partition: usize, filter: &str| {
            let log = &server.logs()[partition];
            let start = log.start.clamp(positions.start, positions.end);
            let end = if start + EXCERPT < log.end() {
                positions.end.min(start + EXCERPT)
            } else {
                positions.end
            };
            let entries: Vec<_> = (start..end.min(log.end())).map(|position| log.at(position)).collect();
            if server
                .damaged
                .range((partition, start)..(partition, end))
                .next()
                .is_some()
            {
                return Err(unavailable());
            }
            let selected = entries.iter().flatten().filter(|entry| entry.is_selected_by(filter));
            let mut excerpt = Excerpt::new(
                selected
                    .map(|one| Fetched::new(self.reread(server, *one), one.position))
                    .collect(),
                end,
            );
            // Kafka cannot tell a compacted message from the marker of a transaction.
            let holes = entries
                .iter()
                .filter(|entry| entry.is_none() && self.kind != Kind::Owned);
            excerpt.deleted = start - positions.start + holes.count() as u64;
            Ok(excerpt)
        };
        self.ask_of_log(partition, read).await?
    }

    async fn end(&self, partition: &str) -> Result<u64> {
        let end = |server: &mut Server, partition: usize, filter: &str| {
            let log = &server.logs()[partition];
            let last = log.entries.iter().flatten().rfind(|entry| entry.is_selected_by(filter));
            if self.kind == Kind::Owned {
                log.end()
            } else {
                last.map_or(0, |last| last.position + 1)
            }
        };
        self.ask_of_log(partition, end).await
    }

    async fn message_at(&self, partition: &str, position: u64) -> Result<Option<Message>> {
        let read = |server: &mut Server, partition: usize, _: &str| {
            let entry = server.logs()[partition].at(position)?;
            Some(self.reread(server, entry))
        };
        self.ask_of_log(partition, read).await
    }

    fn selects(&self, filter: &str, subject: &str) -> Option<bool> {
        Some(filter.is_empty() || filter == subject)
    }

    fn work_for(&self, database: Option<&str>) {
        self.cluster.lock().work_for(self.number, database);
    }
}
