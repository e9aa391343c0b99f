//! What the faults do through the test's own connections. They do not know the type of the store.

use inbox::BoxError;
use inbox_test_servers::Disk;
use tokio::runtime::Handle;

use crate::clock;
use crate::database::Database;
use crate::ledger::{Ledger, inboxes, outboxes};
use crate::wait::insist;
use crate::workload::Group;

/// The operator of one service. Each method blocks until the store has done it.
pub(crate) trait Operator: Send {
    fn set_paused(&self, is_paused: bool) -> Result<(), BoxError>;

    /// Cuts the power of a disk on which this process has the database's files open.
    fn cut_power(&self, disk: &Disk) -> Result<(), BoxError>;

    /// Follows the runbook for a clock that was set back.
    fn recover_from_step(&self) -> Result<(), BoxError>;
}

pub(crate) struct Service<S> {
    pub(crate) groups: Vec<Group>,
    pub(crate) database: Database<S>,
}

impl<S: Ledger> Operator for Service<S> {
    fn set_paused(&self, is_paused: bool) -> Result<(), BoxError> {
        Handle::current().block_on(insist(async || {
            let shards = self.database.shards().await;
            for &group in &self.groups {
                for inbox in inboxes(&shards, group)? {
                    if is_paused {
                        inbox.pause().await?;
                    } else {
                        inbox.resume().await?;
                    }
                }
            }
            inbox::Result::<()>::Ok(())
        }))
    }

    fn cut_power(&self, disk: &Disk) -> Result<(), BoxError> {
        Handle::current().block_on(self.database.reopen(|close| disk.cut_power(close)))
    }

    fn recover_from_step(&self) -> Result<(), BoxError> {
        Handle::current().block_on(insist(async || {
            let shards = self.database.shards().await;
            for &group in &self.groups {
                for inbox in inboxes(&shards, group)? {
                    clock::follow_runbook(&inbox).await?;
                }
                for outbox in outboxes(&shards, group)? {
                    clock::follow_runbook(outbox.inbox()).await?;
                }
            }
            inbox::Result::<()>::Ok(())
        }))
    }
}
