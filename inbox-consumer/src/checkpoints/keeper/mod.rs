//! [`Keeper`]: the task that keeps the checkpoints of one shard, and answers its gate. It does all I/O for the ledger.
//!
//! Each partition has a [`steward`] that runs beside the others, so that one which is slow holds up no other.

mod crew;
mod partition;
mod rounds;
mod start;
mod steward;
mod turns;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use inbox_core::Error;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

pub(super) use self::crew::Post;
use self::crew::{Crew, Trouble};
use self::rounds::{Care, Rounds};
use self::steward::Mailbox;
use super::evidence::{Seal, notes};
use super::gate::{Answers, News, Questions};
use super::ledger::Ledger;
use super::servers::{Failure, Site};
use super::shards::Shards;
use crate::engine::acks::sightings::Sightings;

/// The time between two rounds. With hundreds of partitions, it grows, because each may need a write.
const INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL_PER_PARTITION: Duration = Duration::from_millis(20);
const LONGEST_INTERVAL: Duration = Duration::from_secs(5);

/// How often a standby looks whether it has become active.
const STANDBY_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Keeper {
    pub(super) site: Arc<Site>,
    pub(super) shards: Arc<Shards>,
    pub(super) post: Post,
    pub(super) questions: mpsc::UnboundedReceiver<Questions>,
    pub(super) sightings: Arc<Sightings>,
    /// The last writes are given up if none has ended for this long.
    pub(super) patience: Duration,
}

/// The stewards of the partitions that a keeper has heard of.
struct Stewards<'c, 's> {
    crew: &'c Crew<'s>,
    closing: &'c CancellationToken,
    mailboxes: BTreeMap<Arc<str>, Arc<Mailbox>>,
    /// Each ends with the failure that ends the keeper, or else after its last write.
    tasks: FuturesUnordered<BoxFuture<'c, Result<(), Failure>>>,
}

impl Keeper {
    /// Runs rounds until `closing`, and then a last one.
    pub(super) async fn run(mut self, closing: CancellationToken) {
        let (site, seal) = (&*self.site, Seal::default());
        let rounds = Rounds::new(site, &self.shards, &seal, self.sightings);
        let crew = Crew::new(site, &self.shards, &seal, &self.post, rounds);
        let mut stewards = Stewards {
            crew: &crew,
            closing: &closing,
            mailboxes: BTreeMap::new(),
            tasks: FuturesUnordered::new(),
        };
        let Err(failure) = stewards.keep(&mut self.questions).await else {
            return stewards.close(self.patience).await;
        };
        stewards.tasks.clear();
        match failure {
            Failure::Loss(error) => return crew.tell(News::Stop(error)),
            Failure::NoLog(error) => {
                stewards.abandon_checkpoints().await;
                stewards.give_up(&error);
            }
            Failure::Store(error) | Failure::Shard(error) | Failure::Log(error) => stewards.give_up(&error),
        }
        // Nobody takes the sightings any more.
        drop(stewards);
        drop(crew);
        while let Some(Some((partition, _))) = closing.run_until_cancelled(self.questions.recv()).await {
            let _ = (self.post.news).send((site.shard, News::Answers(partition, Answers::default())));
        }
    }
}

impl Stewards<'_, '_> {
    /// Returns when the consumer closes, or if there can be no checkpoints.
    async fn keep(&mut self, questions: &mut mpsc::UnboundedReceiver<Questions>) -> Result<(), Failure> {
        let crew = self.crew;
        let mut next = pin!(tick(crew, Duration::ZERO, Trouble::default()));
        loop {
            tokio::select! {
                biased;
                () = self.closing.cancelled() => return Ok(()),
                Some((partition, asked)) = questions.recv() => self.mailbox(&partition).ask(asked, crew.rounds.now()),
                Some(Err(failure)) = self.tasks.next() => return Err(failure),
                ticked = &mut next => {
                    let Tick { partitions, pause, trouble } = ticked?;
                    for partition in &partitions {
                        self.mailbox(partition);
                    }
                    self.mailboxes.values().for_each(|mailbox| mailbox.wake());
                    next.set(tick(crew, pause, trouble));
                }
            }
        }
    }

    fn mailbox(&mut self, partition: &Arc<str>) -> &Mailbox {
        self.mailboxes.entry(Arc::clone(partition)).or_insert_with(|| {
            let mailbox = Arc::<Mailbox>::default();
            let steward = steward::run(self.crew, Arc::clone(partition), Arc::clone(&mailbox), self.closing);
            self.tasks.push(Box::pin(steward));
            mailbox
        })
    }

    async fn close(mut self, patience: Duration) {
        let site = self.crew.site;
        if !self.crew.rounds.has_worked() || !site.health.is_available() {
            return;
        }
        let mut results = Vec::new();
        while let Ok(Some(result)) = timeout(patience, self.tasks.next()).await {
            results.push(result);
        }
        if self.tasks.is_empty() {
            let leave = async { Ok(notes::leave(site, &mut site.table().await?).await?) };
            results.extend(timeout(patience, leave).await);
        }
        if let Some(failure) = results.into_iter().find_map(Result::err) {
            tracing::debug!(
                ?failure,
                "cannot close the checkpoints; the next consumer checks the last messages"
            );
        }
    }

    /// Lets all deliveries pass from now on.
    fn give_up(&self, error: &Error) {
        let (crew, site) = (self.crew, self.crew.site);
        if let Some(log) = &site.log {
            log.log.work_for(None);
            tracing::warn!(
                group = %site.store.group(),
                error = format!("{error:#}"),
                "working without checkpoints until the next start: lost commits go unnoticed, and a replay repeats the \
                 messages whose records are purged"
            );
        }
        crew.post.lanes.lock().turn_off();
        site.give_up();
        crew.tell_ready();
        for (partition, _) in self.mailboxes.iter().filter(|(_, mailbox)| mailbox.is_asked()) {
            crew.tell(News::Answers(Arc::clone(partition), Answers::default()));
        }
    }

    /// Keeps purges from waiting for checkpoints that this consumer cannot continue.
    async fn abandon_checkpoints(&mut self) {
        let site = self.crew.site;
        let (Ok(mut table), Some(log)) = (site.table().await, &site.log) else {
            return;
        };
        for checkpoint in table.checkpoints().unwrap_or_default() {
            if checkpoint.subscription == log.subscription && self.mailboxes.contains_key(&*checkpoint.partition) {
                let mut ledger = Ledger::new(checkpoint);
                ledger.abandoned();
                let _ = table.write(ledger.row()).await;
            }
        }
    }
}

/// The result of a regular round.
struct Tick {
    partitions: Vec<Arc<str>>,
    /// The time until the next.
    pause: Duration,
    trouble: Trouble,
}

async fn tick(crew: &Crew<'_>, pause: Duration, mut trouble: Trouble) -> Result<Tick, Failure> {
    sleep(pause).await;
    let mut partitions = Vec::new();
    if !crew.is_active() {
        crew.rounds.rest().await;
        let pause = STANDBY_INTERVAL;
        return Ok(Tick {
            partitions,
            pause,
            trouble,
        });
    }
    match crew.rounds.get(crew.rounds.now(), Care::Plain).await {
        Ok(round) => {
            partitions = round.partitions().cloned().collect();
            trouble = Trouble::default();
        }
        Err(failure) => crew.endure(failure, false, &mut trouble)?,
    }
    if partitions.is_empty() {
        crew.tell_ready();
    }
    let pause = match crew.site.log {
        Some(_) => INTERVAL_PER_PARTITION.saturating_mul(partitions.len().try_into().unwrap_or(u32::MAX)),
        None => {
            return Ok(Tick {
                partitions,
                pause: notes::interval(None),
                trouble,
            });
        }
    };
    let pause = pause.clamp(INTERVAL, LONGEST_INTERVAL);
    Ok(Tick {
        partitions,
        pause,
        trouble,
    })
}
