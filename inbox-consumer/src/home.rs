//! [`Home`]: the shard that keeps a group's schedules and rate limits.
//!
//! Processes can list their shards in different orders, so a row marks one of them. Its name and text are part of the stored
//! format. A process proposes its first shard, deletes the proposals in all others, and then confirms its own. Of two processes
//! that do so at once, at least one sees the other's row, so only one can confirm.

use inbox_core::for_consumers::answer;
use inbox_core::uuid::Uuid;
use inbox_core::{CheckpointRows, Error, ErrorKind, Inbox, Result, Transactions};
use tokio::sync::OnceCell;

const ROW: &str = "home";
const CONFIRMED: &str = r#"{"is_confirmed":true}"#;

pub(crate) struct Home<S> {
    /// At least one.
    pub(crate) shards: Vec<Inbox<S>>,
    position: OnceCell<usize>,
}

impl<S: Transactions> Home<S> {
    pub(crate) fn new(shards: Vec<Inbox<S>>) -> Self {
        let position = OnceCell::new_with((shards.len() == 1).then_some(0));
        Self { shards, position }
    }

    /// Returns its position if it has been found.
    pub(crate) fn known(&self) -> Option<usize> {
        self.position.get().copied()
    }

    /// Returns its position. The first process of a group needs an answer from all shards for that.
    pub(crate) async fn find(&self) -> Result<usize> {
        let choose = async || match self.choose().await {
            // Without rows, the order of the list has to decide.
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::Schema | ErrorKind::Denied | ErrorKind::Unsupported
                ) =>
            {
                tracing::warn!(
                    group = %self.shards[0].group(),
                    error = format!("{error:#}"),
                    "cannot note which shard keeps schedules and rate limits; list the same shard first in all processes, or runs \
                     are repeated"
                );
                Ok(0)
            }
            chosen => chosen,
        };
        self.position.get_or_try_init(choose).await.copied()
    }

    /// Marks the home again if a restore has lost its row. Reports another shard that is marked, as a former home is.
    pub(crate) async fn review(&self, position: usize) -> Result<()> {
        let Some(home) = self.known().filter(|_| self.shards.len() > 1) else {
            return Ok(());
        };
        let read = self.read(position).await?;
        match (position == home, is_confirmed(&read)) {
            (true, false) => self.swap(position, &read, Some(CONFIRMED)).await,
            (false, true) => {
                tracing::warn!(
                    group = %self.shards[position].group(),
                    shard = position,
                    "two shards are marked as keeping schedules and rate limits; list the shards in the same order in all \
                     processes, or runs are repeated. Delete the row `home` from this shard's checkpoints to end this warning"
                );
                Ok(())
            }
            _ => Ok(()),
        }
    }

    async fn choose(&self) -> Result<usize> {
        let mut first = self.read(0).await?;
        if is_confirmed(&first) {
            return Ok(0);
        }
        if !first.rows.contains_key(ROW) {
            let proposal = format!(r#"{{"proposal":"{}"}}"#, Uuid::new_v4());
            self.swap(0, &first, Some(&proposal)).await?;
            first.rows.insert(ROW.into(), proposal);
        }
        for position in 1..self.shards.len() {
            let other = self.read(position).await?;
            if is_confirmed(&other) {
                return Ok(position);
            }
            if other.rows.contains_key(ROW) {
                self.swap(position, &other, None).await?;
            }
        }
        self.swap(0, &first, Some(CONFIRMED)).await.map(|()| 0)
    }

    async fn read(&self, position: usize) -> Result<CheckpointRows> {
        let inbox = &self.shards[position];
        let store = inbox.store().checkpoints().ok_or_else(unsupported)?;
        answer(inbox, store.read_checkpoints(inbox.group(), ROW)).await
    }

    async fn swap(&self, position: usize, read: &CheckpointRows, new: Option<&str>) -> Result<()> {
        let inbox = &self.shards[position];
        let store = inbox.store().checkpoints().ok_or_else(unsupported)?;
        if answer(inbox, store.swap_checkpoint(inbox.group(), read.swap(ROW, new))).await? {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::Conflict,
            "another process is choosing the shard for schedules and rate limits",
        ))
    }
}

fn is_confirmed(read: &CheckpointRows) -> bool {
    read.rows.get(ROW).is_some_and(|text| text == CONFIRMED)
}

fn unsupported() -> Error {
    Error::new(ErrorKind::Unsupported, "this store keeps no checkpoints")
}
