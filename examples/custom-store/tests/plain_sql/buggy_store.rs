//! [`BuggyStore`]: the example store with one planted bug.

use std::error::Error as StdError;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use custom_store::SqlInbox;
use inbox_conformance::{Fixture, async_trait};
use inbox_core::{
    Claim, ConsumerGroup, Delivery, Error, ErrorKind, Fingerprint, InboxStore, Key, Processed, Purge, Purged, Record,
    Result, Transactions, Upkeep, to_ticks,
};
use sqlx::{query, query_scalar};

use crate::fixture::{Schema, Tx, execute, failed};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bug {
    TrustsCommitReply,
    MissesHandlersCommit,
    LostCommitReplyIsRollback,
    ChecksThenInserts,
    ClaimsOnAnotherConnection,
    AnyInsertErrorIsDuplicate,
    /// Any error of the insert counts as a duplicate if it has this kind.
    ErrorIsDuplicate(ErrorKind),
    CatchesUniqueViolation,
    DuplicateOverwritesRecord,
    DuplicateLookupIgnoresGroup,
    GroupsIgnoreCase,
    DropsFingerprint,
    UsesConsumersClock,
    ForgetIgnoresGroup,
    PurgeIgnoresGroup,
}

pub(crate) struct BuggyStore {
    correct: SqlInbox,
    schema: Arc<Schema>,
    bug: Bug,
}

impl BuggyStore {
    fn group(&self, group: &ConsumerGroup) -> Result<ConsumerGroup> {
        match self.bug {
            Bug::GroupsIgnoreCase => ConsumerGroup::new(group.as_str().to_lowercase()),
            _ => Ok(group.clone()),
        }
    }
}

/// Runs a statement with the group as `$1`, the id as `$2` and the consumer's time as `$3`. Returns its row count.
async fn run(tx: &mut Tx, sql: &'static str, group: &ConsumerGroup, delivery: Delivery) -> Result<u64> {
    let now = to_ticks(SystemTime::now(), Duration::from_micros(1));
    let statement = query(sql)
        .bind(group.as_str())
        .bind(*delivery.id().as_bytes())
        .bind(now);
    Ok(statement.execute(&mut **tx).await.map_err(failed)?.rows_affected())
}

#[async_trait]
impl InboxStore for BuggyStore {
    type Tx = Tx;

    async fn try_claim(&self, tx: &mut Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        const SET_TIME: &str = "UPDATE inbox SET claimed_at = $3 WHERE consumer_group = $1 AND id = $2";
        let (correct, group) = (&self.correct, &self.group(group)?);
        match self.bug {
            Bug::ChecksThenInserts => {
                let select = "SELECT $3 FROM inbox WHERE consumer_group = $1 AND id = $2";
                let is_new = run(tx, select, group, delivery).await? == 0;
                let claim = correct.try_claim(tx, group, delivery).await?;
                return Ok(if is_new { Claim::New } else { claim });
            }
            Bug::ClaimsOnAnotherConnection => {
                let mut own = correct.begin().await?;
                let claim = correct.try_claim(&mut own, group, delivery).await?;
                return correct.commit(own).await.map(|()| claim);
            }
            Bug::CatchesUniqueViolation => {
                if run(tx, "INSERT INTO inbox VALUES ($1, $2, NULL, $3)", group, delivery)
                    .await
                    .is_ok()
                {
                    return Ok(Claim::New);
                }
                let record = correct.find(&Key::new(group.clone(), delivery.id())).await?;
                let at = record.and_then(|record| record.processed_at);
                return Ok(Claim::Duplicate(Processed::new(at, None)));
            }
            Bug::DropsFingerprint => return correct.try_claim(tx, group, delivery.id().into()).await,
            _ => {}
        }
        match (self.bug, correct.try_claim(tx, group, delivery).await) {
            (Bug::AnyInsertErrorIsDuplicate, Err(_)) => Ok(Claim::Duplicate(Processed::default())),
            (Bug::ErrorIsDuplicate(kind), Err(error)) if error.kind() == kind => {
                Ok(Claim::Duplicate(Processed::default()))
            }
            (Bug::UsesConsumersClock, Ok(Claim::New)) => run(tx, SET_TIME, group, delivery).await.map(|_| Claim::New),
            (Bug::DuplicateOverwritesRecord, Ok(Claim::Duplicate(_))) => {
                run(tx, SET_TIME, group, delivery).await?;
                correct.try_claim(tx, group, delivery).await
            }
            (Bug::DuplicateLookupIgnoresGroup, Ok(Claim::Duplicate(processed))) => {
                let select =
                    query_scalar("SELECT fingerprint FROM inbox WHERE id = $1").bind(*delivery.id().as_bytes());
                let stored: Option<[u8; 16]> = select.fetch_one(&mut **tx).await.map_err(failed)?;
                Ok(Claim::Duplicate(Processed::new(
                    processed.at,
                    stored.map(Fingerprint::from_bytes),
                )))
            }
            (_, claim) => claim,
        }
    }
}

#[async_trait]
impl Transactions for BuggyStore {
    async fn begin(&self) -> Result<Tx> {
        self.correct.begin().await
    }

    async fn commit(&self, mut tx: Tx) -> Result<()> {
        match self.bug {
            Bug::TrustsCommitReply => tx.commit().await.map_err(failed),
            Bug::MissesHandlersCommit => {
                execute(&mut *tx, "SELECT 1").await?;
                tx.commit().await.map_err(failed)
            }
            Bug::LostCommitReplyIsRollback => self.correct.commit(tx).await.map_err(|error| match error.kind() {
                ErrorKind::OutcomeUnknown => Error::new(ErrorKind::Unavailable, "the connection broke"),
                _ => error,
            }),
            _ => self.correct.commit(tx).await,
        }
    }

    async fn rollback(&self, tx: Tx) -> Result<()> {
        self.correct.rollback(tx).await
    }

    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        self.correct.classify(error)
    }
}

#[async_trait]
impl Upkeep for BuggyStore {
    async fn setup(&self) -> Result<()> {
        self.correct.setup().await
    }

    async fn find(&self, key: &Key) -> Result<Option<Record>> {
        self.correct.find(&Key::new(self.group(key.group())?, key.id())).await
    }

    async fn forget(&self, key: &Key) -> Result<bool> {
        if self.bug != Bug::ForgetIgnoresGroup {
            return self.correct.forget(key).await;
        }
        let delete = query("DELETE FROM inbox WHERE id = $1").bind(*key.id().as_bytes());
        let deleted = delete.execute(&self.schema.observer).await.map_err(failed)?;
        Ok(deleted.rows_affected() > 0)
    }

    async fn purge(&self, purge: &Purge) -> Result<Purged> {
        let mut purge = purge.clone();
        if self.bug == Bug::PurgeIgnoresGroup {
            purge.group = None;
        }
        self.correct.purge(&purge).await
    }
}

/// The example's fixture, for a store with a planted bug.
pub(crate) struct BuggyFixture {
    schema: Arc<Schema>,
    bug: Bug,
}

impl BuggyFixture {
    pub(crate) async fn new(bug: Bug) -> Self {
        let schema = Arc::new(Schema::new().await);
        Self { schema, bug }
    }

    fn plant(&self, correct: SqlInbox) -> BuggyStore {
        let (schema, bug) = (Arc::clone(&self.schema), self.bug);
        BuggyStore { correct, schema, bug }
    }
}

#[async_trait]
impl Fixture for BuggyFixture {
    type Store = BuggyStore;

    async fn connect(&self) -> Result<BuggyStore> {
        Ok(self.plant(self.schema.connect().await?))
    }

    async fn write_effect(&self, store: &BuggyStore, tx: &mut Tx, name: &str) -> Result<()> {
        self.schema.write_effect(&store.correct, tx, name).await
    }

    async fn count_effects(&self, name: &str) -> Result<u64> {
        self.schema.count_effects(name).await
    }

    async fn fail_statement(&self, store: &BuggyStore, tx: &mut Tx) -> Result<bool> {
        self.schema.fail_statement(&store.correct, tx).await
    }

    async fn end_in_handler(&self, store: &BuggyStore, tx: &mut Tx) -> Result<bool> {
        self.schema.end_in_handler(&store.correct, tx).await
    }

    fn server_address(&self) -> Option<SocketAddr> {
        self.schema.server_address()
    }

    async fn connect_through(&self, proxy: SocketAddr) -> Result<BuggyStore> {
        Ok(self.plant(self.schema.connect_through(proxy).await?))
    }

    async fn advance_clock(&self, store: &BuggyStore, by: Duration) -> Result<()> {
        self.schema.advance_clock(&store.correct, by).await
    }
}
