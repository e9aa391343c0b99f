//! Finds messages that crash their process, although Kafka does not count deliveries.
//!
//! The owners of a partition leave each other a [`CrashMarker`] in the metadata of the committed offset:
//!
//! 1. An owner commits a note before its first delivery, and removes it when it stops cleanly.
//! 2. An owner that finds a note follows a crash. For a while, it notes how far it will deliver *before* it does so.
//! 3. If it crashes too, the next owner reports the unfinished messages up to there as suspects. The store then takes
//!    them over and counts their attempts.
//!
//! A wrong or lost note costs time, but no message.

use std::fmt;

/// How many messages one commit announces after a crash. This limits the innocent suspects, which run one by one.
pub(crate) const WINDOW_SIZE: usize = 100;

/// How many steps an owner announces after a crash. If the cause lies further ahead, the next owner continues.
const MAX_WINDOWS: u32 = 200;

const PREFIX: &str = "inbox-running:";

/// Says that the owner of a partition has not stopped cleanly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CrashMarker {
    /// The next owner suspects the messages below this offset.
    pub(crate) horizon: i64,
}

impl CrashMarker {
    /// Returns `None` for the metadata of other programs.
    pub(crate) fn parse(metadata: &str) -> Option<Self> {
        let horizon = metadata.strip_prefix(PREFIX)?.parse().ok()?;
        Some(Self { horizon })
    }
}

impl fmt::Display for CrashMarker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", self.horizon)
    }
}

/// Decides which messages of a partition may be delivered, and which are suspects.
#[derive(Debug)]
pub(crate) struct CrashDetector {
    stage: Stage,
    /// The horizon of the previous owner.
    inherited: i64,
    /// The horizon that Kafka has confirmed.
    horizon: i64,
}

#[derive(Debug, Clone, Copy)]
enum Stage {
    /// Kafka has no note, so a crash would go unnoticed.
    Unmarked,
    /// Only messages below the horizon are delivered.
    Recovering {
        windows_left: u32,
    },
    Normal,
}

impl CrashDetector {
    pub(crate) fn new(found: Option<CrashMarker>) -> Self {
        let horizon = found.map_or(0, |marker| marker.horizon);
        Self {
            stage: found.map_or(Stage::Unmarked, |_| Stage::Recovering {
                windows_left: MAX_WINDOWS,
            }),
            inherited: horizon,
            horizon,
        }
    }

    pub(crate) const fn may_deliver(&self, offset: i64) -> bool {
        match self.stage {
            Stage::Unmarked => false,
            Stage::Recovering { .. } => offset < self.horizon,
            Stage::Normal => true,
        }
    }

    pub(crate) const fn is_suspect(&self, offset: i64) -> bool {
        offset < self.inherited
    }

    /// Returns the note of a running owner, which also allows it to deliver up to the offset `wanted`.
    pub(crate) fn marker(&self, wanted: Option<i64>) -> CrashMarker {
        match (self.stage, wanted) {
            (Stage::Recovering { .. }, Some(offset)) => CrashMarker { horizon: offset + 1 },
            _ => CrashMarker { horizon: self.horizon },
        }
    }

    /// Returns the note of an owner that stops cleanly at `offset`. Unfinished suspects remain suspects.
    pub(crate) fn final_marker(&self, offset: i64) -> Option<CrashMarker> {
        let horizon = self.inherited;
        self.is_suspect(offset).then_some(CrashMarker { horizon })
    }

    /// Call this when Kafka has confirmed a commit.
    pub(crate) fn confirm(&mut self, offset: i64, marker: CrashMarker) {
        self.stage = match self.stage {
            Stage::Recovering { .. } if marker.horizon <= self.horizon => self.stage,
            Stage::Recovering {
                windows_left: left @ 2..,
            } => Stage::Recovering { windows_left: left - 1 },
            _ => Stage::Normal,
        };
        // Forget what lies behind, because a topic that is created again repeats its offsets.
        let if_ahead = |horizon| if horizon > offset { horizon } else { 0 };
        self.horizon = if_ahead(marker.horizon);
        self.inherited = if_ahead(self.inherited);
    }
}
