//! [`Home`]: the shard that keeps a group's schedules and rate limits.
//!
//! Processes can list their shards in different orders, and deployments add and remove shards. So a row marks the home. A process
//! that finds no mark marks its first shard, and of several marks, the newest counts. The row is part of the stored format.
//!
//! A schedule begins in a shard after that was marked, and each visit looks at the marks after it has read the time. So a process
//! leaves a former home before it could enqueue a run that the new one has too.

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use inbox_core::uuid::Uuid;
use inbox_core::{CheckpointRows, Error, ErrorKind, Inbox, Result, Transactions};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::rows::{self, INTERVAL_AFTER_REFUSAL};

const ROW: &str = "home";

/// Older marks are deleted this long after the newest, when no slow look can miss both anymore.
const SETTLING: Duration = Duration::from_secs(60);

pub(crate) struct Home<S> {
    /// At least one.
    pub(crate) shards: Vec<Inbox<S>>,
    choice: Mutex<Choice>,
}

#[derive(Clone)]
enum Choice {
    Open,
    Marked(Mark),
    /// At this time, a shard has refused the row. So the order of the list has to decide.
    First(Instant),
}

/// A newer mark is greater.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Mark {
    text: String,
    position: usize,
}

/// The shards that have answered, and the error of one that has not.
#[derive(Default)]
struct Look {
    answers: Vec<(usize, CheckpointRows)>,
    error: Option<Error>,
}

impl<S: Transactions> Home<S> {
    pub(crate) const fn new(shards: Vec<Inbox<S>>) -> Self {
        Self {
            shards,
            choice: Mutex::new(Choice::Open),
        }
    }

    /// Returns the position that was last found.
    pub(crate) fn known(&self) -> Option<usize> {
        match &*self.choice.lock() {
            Choice::Open => (self.shards.len() == 1).then_some(0),
            Choice::Marked(mark) => Some(mark.position),
            Choice::First(_) => Some(0),
        }
    }

    /// Looks at the marks, and returns the home's position. The first process of a group needs an answer from all shards for that.
    pub(crate) async fn find(&self, is_available: impl Fn(usize) -> bool + Send) -> Result<usize> {
        let choice = self.choice.lock().clone();
        match choice {
            Choice::Marked(known) => self.follow(known, is_available).await,
            Choice::First(refused_at) if refused_at.elapsed() < INTERVAL_AFTER_REFUSAL => Ok(0),
            Choice::First(_) | Choice::Open => match self.choose().await {
                Ok(mark) => Ok(self.adopt(mark)),
                Err(error) if rows::is_refusal(&error) => Ok(self.fall_back(&error)),
                Err(error) => Err(error),
            },
        }
    }

    async fn choose(&self) -> Result<Mark> {
        let look = self.look(|_| true).await;
        if let Some(mark) = look.newest() {
            return Ok(mark);
        }
        if let Some(error) = look.error {
            return Err(error);
        }
        let (position, read) = &look.answers[0];
        let mark = Mark::new(*position, read.now);
        if rows::swap(&self.shards[*position], read, ROW, Some(&mark.text)).await? {
            return Ok(mark);
        }
        let text = "another process is choosing the shard for schedules and rate limits";
        Err(Error::new(ErrorKind::Conflict, text))
    }

    /// A shard that is known to be down holds up no other.
    async fn follow(&self, known: Mark, is_available: impl Fn(usize) -> bool + Send) -> Result<usize> {
        let mut look = self.look(is_available).await;
        if let Some(error) = look.error.take_if(|error| error.is_retryable()) {
            return Err(error);
        }
        let newest = look.newest().filter(|mark| *mark > known).unwrap_or(known);
        // The next look tries again.
        let _ = self.tidy(&look, &newest).await;
        Ok(self.adopt(newest))
    }

    async fn look(&self, is_asked: impl Fn(usize) -> bool + Send) -> Look {
        let asked: Vec<usize> = (0..self.shards.len()).filter(|position| is_asked(*position)).collect();
        let reads = join_all(asked.iter().map(|position| rows::read(&self.shards[*position], ROW))).await;
        let mut look = Look::default();
        for (position, read) in asked.into_iter().zip(reads) {
            match read {
                Ok(read) => look.answers.push((position, read)),
                Err(error) if error.is_retryable() || look.error.is_none() => look.error = Some(error),
                Err(_) => {}
            }
        }
        look
    }

    /// Marks the home again if a restore has lost its row, and deletes the marks of former homes.
    async fn tidy(&self, look: &Look, home: &Mark) -> Result<()> {
        let Some((_, of_home)) = look.answers.iter().find(|(position, _)| *position == home.position) else {
            return Ok(());
        };
        if of_home.rows.get(ROW) != Some(&home.text) {
            rows::swap(&self.shards[home.position], of_home, ROW, Some(&home.text)).await?;
            return Ok(());
        }
        for (position, read) in &look.answers {
            let is_former = read.rows.get(ROW).is_some_and(|text| *text != home.text);
            if is_former && *home < Mark::new(home.position, of_home.now - SETTLING) {
                rows::swap(&self.shards[*position], read, ROW, None).await?;
            }
        }
        Ok(())
    }

    /// Returns the position of this mark, unless another task has seen a newer one meanwhile.
    fn adopt(&self, mark: Mark) -> usize {
        let (mut choice, position) = (self.choice.lock(), mark.position);
        let former = match &*choice {
            Choice::Marked(known) if *known >= mark => return known.position,
            Choice::Marked(known) => known.position,
            Choice::First(_) => 0,
            Choice::Open => position,
        };
        *choice = Choice::Marked(mark);
        if former != position {
            tracing::warn!(
                group = %self.shards[0].group(),
                former,
                shard = position,
                "another shard keeps schedules and rate limits now; check the runs of the time since it was chosen"
            );
        }
        position
    }

    fn fall_back(&self, error: &Error) -> usize {
        let mut choice = self.choice.lock();
        match &*choice {
            Choice::Marked(known) => return known.position,
            Choice::Open if self.shards.len() > 1 => tracing::warn!(
                group = %self.shards[0].group(),
                error = format!("{error:#}"),
                "cannot note which shard keeps schedules and rate limits; list the same shard first in all processes, or runs \
                 are repeated"
            ),
            Choice::Open | Choice::First(_) => {}
        }
        *choice = Choice::First(Instant::now());
        0
    }
}

impl Look {
    fn newest(&self) -> Option<Mark> {
        let mark = |(position, read): &(usize, CheckpointRows)| {
            let text = read.rows.get(ROW)?.clone();
            Some(Mark {
                text,
                position: *position,
            })
        };
        self.answers.iter().filter_map(mark).max()
    }
}

impl Mark {
    /// The time has a fixed width, so the texts have its order.
    fn new(position: usize, now: SystemTime) -> Self {
        let (since, id) = (humantime::format_rfc3339_micros(now), Uuid::new_v4());
        let text = format!(r#"{{"since":"{since}","id":"{id}"}}"#);
        Self { text, position }
    }
}
