//! Detects messages that crash the process. Kafka has no delivery count, so we cannot use that.
//!
//! Instead, successive owners of a partition pass along a [`CrashMarker`] in the committed offset's metadata:
//!
//! 1. An owner commits a marker before its first delivery, and removes it on a clean stop.
//! 2. An owner that finds a marker knows that its predecessor crashed. For a while it delivers in small windows, and
//!    commits the end of each window in the marker *before* delivering any of its messages.
//! 3. If that owner crashes too, the next one flags the unfinished messages below the window's end as suspects. The
//!    consumer moves suspects into the store, which counts their attempts.
//!
//! A wrong or lost marker can slow processing down, but never loses a message.

use std::fmt;

/// Number of messages that each marker commit releases for delivery after a crash. If the process crashes again, the
/// whole window becomes suspect and runs one message at a time, so the window is small.
pub(crate) const WINDOW_SIZE: usize = 100;

/// Number of windows that an owner delivers after a crash before it returns to full speed. If the message that causes
/// the crash lies further ahead, the next owner resumes the search.
const MAX_WINDOWS: u32 = 200;

const PREFIX: &str = "inbox-running:";

/// Stays in the commit metadata while a partition's owner is running. If the next owner finds the marker, the previous
/// owner either did not stop cleanly, or stopped before finishing the suspects of an earlier crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CrashMarker {
    /// The next owner treats unfinished messages below this offset as possible causes of the crash.
    pub(crate) horizon: i64,
}

impl CrashMarker {
    /// Parses one field of the commit metadata. Returns `None` if the field is not a crash marker.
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

/// Tracks a partition's crash marker to decide which messages may be delivered, and which are suspected of having
/// crashed the previous owner.
#[derive(Debug)]
pub(crate) struct CrashDetector {
    stage: Stage,
    /// The horizon in the previous owner's marker. Messages below this offset are crash suspects.
    inherited: i64,
    /// The horizon in the latest marker that Kafka has confirmed. While recovering from a crash, we deliver only
    /// messages below this offset.
    horizon: i64,
}

#[derive(Debug, Clone, Copy)]
enum Stage {
    /// No crash marker is committed yet. Nothing may be delivered, because a crash would go unnoticed.
    Unmarked,
    /// The previous owner crashed, so we deliver only messages below the committed marker's horizon.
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

    /// Returns the crash marker to commit while running. During crash recovery, the marker extends the delivery window
    /// to include the offset `wanted`.
    pub(crate) fn marker(&self, wanted: Option<i64>) -> CrashMarker {
        match (self.stage, wanted) {
            (Stage::Recovering { .. }, Some(offset)) => CrashMarker { horizon: offset + 1 },
            _ => CrashMarker { horizon: self.horizon },
        }
    }

    /// Returns the crash marker to commit on a clean stop at `offset`. There is none unless crash suspects are still
    /// unfinished, in which case the next owner must keep suspecting them.
    pub(crate) fn final_marker(&self, offset: i64) -> Option<CrashMarker> {
        let horizon = self.inherited;
        self.is_suspect(offset).then_some(CrashMarker { horizon })
    }

    /// Records that Kafka confirmed a commit of `offset` with `marker`.
    pub(crate) fn confirm(&mut self, offset: i64, marker: CrashMarker) {
        self.stage = match self.stage {
            Stage::Recovering { .. } if marker.horizon <= self.horizon => self.stage,
            Stage::Recovering {
                windows_left: left @ 2..,
            } => Stage::Recovering { windows_left: left - 1 },
            _ => Stage::Normal,
        };
        // Clear any horizon that the committed offset has reached. A recreated topic reuses offsets, so a stale horizon
        // would apply to unrelated messages.
        let if_ahead = |horizon| if horizon > offset { horizon } else { 0 };
        self.horizon = if_ahead(marker.horizon);
        self.inherited = if_ahead(self.inherited);
    }
}
