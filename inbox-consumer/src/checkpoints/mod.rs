//! Checkpoints: the database knows how far the group has got in the broker's log.
//!
//! A position enters a checkpoint when the broker's floor has passed it, and one of two things holds:
//!
//! - It was delivered while this process watched the database, and saw no sign of lost commits ([`track`]).
//! - Its message was read again, and has a record. If it has none, it is processed again first ([`gap`]).
//!
//! A [`survey`] adds other positions whose messages have a record, such as those from before the first checkpoint. What
//! it finds without one, it takes out of the checkpoints of [`other_shards`]. After a [`resharding`], checkpoints
//! cover only what all shards had covered. If the shards are [`unversioned`], they check each other instead.
//!
//! One [`keeper`] per shard does that, in a task of its own. The [`gate`] holds a delivery back if it may be a [`replay`],
//! until the keeper has looked at the log and the database **after** that delivery. In doubt, nothing is skipped and
//! nothing is read again, and a warning says so. A [`seal`] among the records shows that the checkpoints belong to them.

mod agreement;
mod all_shards;
mod gap;
mod gate;
mod hidden_gap;
mod identity;
mod keeper;
mod look;
mod notes;
mod other_shards;
mod partition;
mod replay;
mod resharding;
mod round;
mod seal;
mod servers;
mod setup;
mod shards;
mod survey;
mod track;
mod unversioned;
mod witnesses;

use std::sync::Arc;

use inbox_core::{Error, MessageId, Result, Transactions};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub(crate) use self::gate::Gate;
use self::keeper::Keeper;
use self::resharding::Resharding;
use self::servers::Reader;
use self::setup::Setup;
use self::shards::Shards;
use crate::broker::{Broker, Fetched, LogPosition};
use crate::parts::Parts;
use crate::retention::Retention;
use crate::standby::Role;

/// What a consumer does with checkpoints. See [`Consumer::checkpoints`](crate::Consumer::checkpoints).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Checkpointing {
    /// It skips replays, and processes the messages again whose commits the database has lost.
    #[default]
    On,
    /// It skips replays, but ends with an error before it runs a handler that may have run before: if the database has lost
    /// commits, or if a replay has a message that neither a checkpoint nor a record accounts for. For effects that must not
    /// be repeated without a person's decision.
    StopAtLoss,
    /// It neither reads nor writes checkpoints.
    Off,
}

/// A delivery that may be a replay.
struct Question {
    position: LogPosition,
    id: MessageId,
    subject: String,
}

/// What a keeper tells the consumer's loop, beside the position of its shard.
pub(crate) enum News {
    /// It has looked at the subscription, or tried to. Earlier deliveries would look like those of another process.
    Ready,
    Answers(Answers),
    /// The database has lost these messages. Each sender learns of its message's ack, or is dropped.
    Lost(Vec<(Fetched<u64>, oneshot::Sender<()>)>),
    Stop(Error),
}

#[derive(Default)]
pub(crate) struct Answers {
    /// The places of the questions whose deliveries are skipped, in ascending order.
    skipped: Vec<usize>,
    /// How many more positions of the replay are known to follow.
    following: u64,
}

/// The tasks of the keepers, which end with this value.
#[derive(Default)]
pub(crate) struct Keepers {
    tasks: JoinSet<()>,
    closing: CancellationToken,
}

impl Keepers {
    /// Starts a keeper for each shard that can have one, and returns their gate.
    pub(crate) fn start<B: Broker, S: Transactions, T>(
        &mut self,
        parts: &Parts<B, S>,
        retention: Option<&Retention<S>>,
        role: &watch::Receiver<Result<Role>>,
    ) -> Gate<T> {
        let options = &parts.options;
        let is_on = options.checkpointing != Checkpointing::Off;
        let log = is_on.then(|| parts.broker.log()).flatten();
        let source = parts.broker.source().filter(|_| is_on);
        let (news, received) = mpsc::unbounded_channel();
        let mut gate = Gate::new(received);
        let shards = Arc::new(Shards::new(&parts.shards, retention, options));
        let (mut setups, mut receivers) = (Vec::new(), Vec::new());
        for (index, shard) in parts.shards.iter().enumerate() {
            if shard.inbox.store().checkpoints().is_none() || (log.is_none() && source.is_none()) {
                gate.add_open_shard();
                continue;
            }
            let (lanes, questions) = gate.add_shard(log.clone());
            receivers.push(questions);
            setups.push(Arc::new(Setup {
                store: Arc::clone(&shards.get(index).store),
                log: log.clone().map(Reader::new),
                source: source.clone(),
                shard: index,
                shards: Arc::clone(&shards),
                mode: options.checkpointing,
                counts: parts.counts.clone(),
                lanes,
                news: news.clone(),
            }));
        }
        let resharding = Arc::new(Resharding::new(setups.clone()));
        for (setup, questions) in setups.iter().zip(receivers) {
            let keeper = Keeper::new(Arc::clone(setup), Arc::clone(&resharding));
            let (started, role, closing) = (parts.shards[setup.shard].started(), role.clone(), self.closing.clone());
            self.tasks.spawn(async move {
                if closing.run_until_cancelled(started).await.is_some() {
                    keeper.run(questions, role, closing).await;
                }
            });
        }
        gate
    }

    /// Writes the last checkpoints. Call this after the broker is closed.
    pub(crate) async fn close(&mut self) {
        self.closing.cancel();
        while self.tasks.join_next().await.is_some() {}
    }
}
