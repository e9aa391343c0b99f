//! [`RedisTx`], an open transaction of the store.

pub(crate) mod begin;
pub(crate) mod commit;
mod error_watch;
mod guard;
mod replicas;

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::Arc;

use inbox_core::store::UnfinishedEnqueues;
use inbox_core::{ConsumerGroup, Key, PendingMessage, Result};
#[cfg(doc)]
use inbox_core::{Error, ErrorKind};
use redis::{Cmd, FromRedisValue, Pipeline, ToRedisArgs, cmd};
use tokio::sync::OwnedSemaphorePermit;

use self::error_watch::ReplacedAnswer;
pub(crate) use self::guard::{Guards, with_keys};
pub use self::replicas::WaitFor;
use crate::connection::Connection;
use crate::schema::{ScriptCall, lua};

/// An open transaction of a [`RedisInbox`](crate::RedisInbox), with its own connection.
///
/// Redis runs all commands of a transaction at commit time. To change data, queue commands with [`pipe`](Self::pipe).
/// To read data first, [`watch`](Self::watch) the keys and then call [`query`](Self::query). If another client changes
/// a watched key before the commit, the commit fails with [`ErrorKind::Conflict`], and `process` runs the handler
/// again.
///
/// ```no_run
/// # use inbox_core::{Inbox, MessageId};
/// # async fn f(inbox: Inbox<inbox_redis::RedisInbox>, id: MessageId) -> inbox_core::Result<()> {
/// use inbox_redis::redis::cmd;
///
/// inbox.process(id, async |tx| {
///     tx.watch("stock").await?;
///     let stock: i64 = tx.query(cmd("GET").arg("stock")).await?;
///     tx.pipe().set("stock", stock - 1).rpush("shipments", "order-17");
///     Ok::<_, inbox_core::Error>(())
/// }).await?;
/// # Ok(()) }
/// ```
///
/// # Redis does not roll back
///
/// If Redis rejects a command when it is queued, for example because an argument is missing, no command runs. But if a
/// command fails during execution, such as `RPUSH` on a string, the other commands still take effect. In a batch, this
/// includes the commands for other messages. The commit then returns [`ErrorKind::Handler`] with
/// [`Error::may_have_effects`], and the store marks the messages as [unfinished](inbox_core::Processed::is_unfinished),
/// so that no redelivery repeats the other commands. A dequeued message becomes a dead letter instead.
///
/// If every command fails, and the handler has neither called a script, function or module nor changed pending
/// messages, nothing has taken effect, and the messages can be processed again.
pub struct RedisTx {
    pub(crate) connection: Connection,
    pub(crate) guards: Arc<Guards>,
    effects: Pipeline,
    pub(crate) records: Vec<NewRecord>,
    changes: Vec<Change>,
    replaced_answers: Vec<ReplacedAnswer>,
    /// The groups whose messages this transaction processes. Empty unless the builder has set a retention.
    pub(crate) groups: Vec<ConsumerGroup>,
    /// This transaction's uncommitted changes to pending messages: the new message without its payload, or `None` for a
    /// deletion. Redis runs no write before the commit, so `Pending::replace` looks here to see earlier changes.
    pub(crate) pending: HashMap<Key, Option<PendingMessage>>,
    /// The ordering keys of the messages that this transaction queues for later processing. Further messages with one
    /// of these keys must wait behind the queued message.
    pub(crate) ordering_keys: HashSet<String>,
    /// The number of new messages enqueued in this transaction.
    pub(crate) enqueued: usize,
    /// Whether the transaction replaces or cancels a pending message.
    pub(crate) has_replaced: bool,
    pub(crate) enqueues: UnfinishedEnqueues,
    _permit: OwnedSemaphorePermit,
}

/// A record that the commit writes.
#[derive(Debug)]
pub(crate) struct NewRecord {
    pub(crate) key: String,
    pub(crate) value: String,
    pub(crate) retention_millis: Option<u64>,
}

/// A command that the inbox itself adds to a commit, either to save a handler's result or to change pending messages.
struct Change {
    command: Cmd,
    /// Per-message script calls that revert `command` if another command in the commit fails. The commit appends its
    /// error as the last argument.
    undos: Vec<(Key, ScriptCall)>,
    /// Set if `command` settles dequeued messages. If the [error watch](error_watch) reports a failure, that command
    /// makes them dead letters. This call deletes them if no command has failed after all.
    finish: Option<ScriptCall>,
}

impl Change {
    const fn new(command: Cmd, undos: Vec<(Key, ScriptCall)>) -> Self {
        Self {
            command,
            undos,
            finish: None,
        }
    }

    fn settles(&self, key: &Key) -> bool {
        self.finish.is_some() && self.undos.iter().any(|(settled, _)| settled == key)
    }
}

impl RedisTx {
    pub(crate) fn new(connection: Connection, permit: OwnedSemaphorePermit, guards: Arc<Guards>) -> Self {
        Self {
            connection,
            guards,
            effects: Pipeline::new(),
            records: Vec::new(),
            changes: Vec::new(),
            replaced_answers: Vec::new(),
            groups: Vec::new(),
            pending: HashMap::new(),
            ordering_keys: HashSet::new(),
            enqueued: 0,
            has_replaced: false,
            enqueues: UnfinishedEnqueues::default(),
            _permit: permit,
        }
    }

    /// Notes that the transaction processes messages of `group`, whose existing records then get the builder's TTL.
    pub(crate) fn processes(&mut self, group: &ConsumerGroup) {
        if self.guards.db.retention.is_some() && !self.groups.contains(group) {
            self.groups.push(group.clone());
        }
    }

    /// Queues one of the inbox's own commands for the commit. `undos` has the script calls that revert the command, one
    /// per affected message. They run if another command in the commit fails.
    pub(crate) fn change(&mut self, command: Cmd, undos: Vec<(Key, ScriptCall)>) {
        self.changes.push(Change::new(command, undos));
    }

    /// Queues the command that deletes leased messages. `undos` and `finish` cover those that were dequeued.
    pub(crate) fn settle(&mut self, command: Cmd, undos: Vec<(Key, ScriptCall)>, finish: ScriptCall) {
        let finish = (!undos.is_empty()).then_some(finish);
        self.changes.push(Change { command, undos, finish });
    }

    /// Queues a command that writes a message's answer. It runs before the message is settled, so that settling can
    /// withdraw the answer if a command has failed.
    pub(crate) fn change_before_settle(&mut self, key: &Key, command: Cmd, undos: Vec<(Key, ScriptCall)>) {
        // Search from the end, because earlier answers collect in front of the settle.
        let settle = self.changes.iter().rposition(|change| change.settles(key));
        let position = settle.unwrap_or(self.changes.len());
        self.changes.insert(position, Change::new(command, undos));
    }

    /// Returns whether the commit stores this message as pending.
    fn parks(&self, key: &Key) -> bool {
        matches!(self.pending.get(key), Some(Some(_)))
    }

    /// Queues `set`, which writes `answer`. If an earlier transaction wrote the record, a failed commit cannot mark
    /// that record, and restores its previous answer instead.
    pub(crate) async fn change_answer(&mut self, set: Cmd, key: &Key, answer: &[u8]) -> Result<()> {
        let db = Arc::clone(&self.guards.db);
        let record = db.keys.record(key.group(), key.id());
        let mut undos = Vec::new();
        let mut replaced = None;
        let is_own = self.pending.contains_key(key) || self.records.iter().any(|own| own.key == record);
        if !is_own && !self.effects.is_empty() {
            let get = Cmd::get(db.keys.answer(key));
            let previous: Option<Vec<u8>> = self.connection.run(&get, "look up an answer").await?;
            if let Some(previous) = previous {
                let undo = db.script_for(lua!("undo_answer"), key).arg(answer).arg(&previous);
                undos.push((key.clone(), undo));
                replaced = Some(ReplacedAnswer {
                    key: key.clone(),
                    previous,
                    new: answer.to_vec(),
                });
            }
        }
        self.replaced_answers.retain(|earlier| earlier.key != *key);
        self.replaced_answers.extend(replaced);
        self.change_before_settle(key, set, undos);
        Ok(())
    }

    /// Returns a key that this transaction can use in a cluster. See [`RedisInbox::tagged`](crate::RedisInbox::tagged).
    pub fn tagged(&self, name: &str) -> String {
        self.guards.db.keys.tagged(name)
    }

    /// Returns the pipeline for queuing commands, as in `tx.pipe().incr("invoices", 1)`. The commands run in order when
    /// the transaction commits. Their replies are discarded.
    pub const fn pipe(&mut self) -> &mut Pipeline {
        &mut self.effects
    }

    /// Runs a command immediately and returns its reply. Use this only to read data, because a change would not be part
    /// of the transaction.
    ///
    /// # Errors
    ///
    /// Returns driver errors, and [`ErrorKind::InvalidInput`] for commands that would end the transaction.
    pub async fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T> {
        guard::check_allowed(command)?;
        self.connection.run(command, "run the handler's query").await
    }

    /// Watches keys. If one of them changes before the commit, the commit fails with [`ErrorKind::Conflict`].
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    pub async fn watch(&mut self, keys: impl ToRedisArgs) -> Result<()> {
        let watch = cmd("WATCH").arg(keys).take();
        self.connection.run(&watch, "watch the handler's keys").await
    }

    /// Rolls back by unwatching all keys.
    ///
    /// If the transaction's last command failed with a retryable error, such as a lost connection, returns that error.
    /// The handler may have converted the error to its own type, and the caller would then mistake an outage for a
    /// handler failure.
    pub(crate) async fn rollback(mut self) -> Result<()> {
        let outage = self.connection.outage.take();
        let unwatched = self.unwatch().await;
        outage.map_or(unwatched, Err)
    }

    /// Stops watching keys, so that another transaction can use the connection.
    pub(crate) async fn unwatch(mut self) -> Result<()> {
        if self.connection.is_bound() {
            let () = self.connection.run(&cmd("UNWATCH"), "roll back").await?;
            self.connection.unbind();
        }
        Ok(())
    }
}

/// Dropping the transaction rolls it back. There is nothing to undo, because nothing is written before the commit. If
/// the connection still watches keys, it closes itself when dropped.
impl Drop for RedisTx {
    fn drop(&mut self) {}
}

impl fmt::Debug for RedisTx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisTx")
            .field("records", &self.records)
            .field("effects", &self.effects.len())
            .finish_non_exhaustive()
    }
}
