//! Detects messages that crash the process. Kafka does not count deliveries, so such a message would otherwise be
//! redelivered forever.
//!
//! Each owner of a partition leaves a note for the next owner, the [`CrashMarker`], in the committed offset's metadata:
//!
//! 1. An owner commits a marker before its first delivery, and removes the marker on a clean stop.
//! 2. If a new owner finds a marker, the previous owner crashed. For a while, the new owner delivers messages in small
//!    groups, called windows. *Before* each window, it commits a marker with the window's end offset, called the
//!    horizon.
//! 3. If the new owner crashes too, the cause is probably an unacked message below the horizon. The third owner flags
//!    those messages as suspects.
//! 4. The consumer moves suspects into the database, where it can count their attempts.
//!
//! A wrong or lost marker can slow processing down, but never loses a message.

use std::fmt;

/// The number of messages in one [window](self). If a window causes a second crash, its messages are rerun one at a
/// time to find the culprit, so the window is small.
pub(crate) const WINDOW_SIZE: usize = 100;

/// The maximum number of [windows](self) after a crash. Each window costs an offset commit, so after this many we
/// return to full speed. If the message that caused the crash lies further ahead, it crashes the process again, and the
/// partition's next owner continues the search.
const MAX_WINDOWS: u32 = 200;

const PREFIX: &str = "inbox-running:";

/// A flag in the committed offset's metadata that tells a partition's next owner about a crash.
///
/// An owner sets the marker before its first delivery, and removes it on a clean stop. As an exception, a clean stop
/// keeps the marker while messages that may have caused an earlier crash are still unacked.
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

/// Finds the messages in a partition that may have crashed its previous owner. After a crash, the detector also limits
/// how far ahead we deliver, so that a second crash can be blamed on a few messages.
#[derive(Debug)]
pub(crate) struct CrashDetector {
    stage: Stage,
    /// Messages below this offset may have crashed a previous owner of the partition. Zero if there are no such
    /// messages.
    inherited: i64,
    /// The offset in our latest [`CrashMarker`] that Kafka has stored. While recovering from a crash, we deliver only
    /// messages below this offset. If we crash too, the next owner then knows which messages to suspect.
    horizon: i64,
}

#[derive(Debug, Clone, Copy)]
enum Stage {
    /// We have not yet committed the [`CrashMarker`]. Nothing may be delivered until the marker is committed.
    Unmarked,
    /// The previous owner crashed, so we deliver messages in [windows](self).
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

    /// Returns the marker to include in an offset commit while we still own the partition.
    ///
    /// `wanted` is the highest offset that the caller wants to deliver next. After a crash, a message may be delivered
    /// only once a committed marker covers its offset. The returned marker then covers `wanted`.
    pub(crate) fn marker(&self, wanted: Option<i64>) -> CrashMarker {
        match (self.stage, wanted) {
            (Stage::Recovering { .. }, Some(offset)) => CrashMarker { horizon: offset + 1 },
            _ => CrashMarker { horizon: self.horizon },
        }
    }

    /// Returns the marker to include in our last commit, when we stop cleanly at `offset`.
    ///
    /// This is normally `None`, which tells the next owner that we did not crash. But if messages that may have caused
    /// an earlier crash are still unacked, we keep the marker so that the next owner suspects them too.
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
        // `horizon` and `inherited` each mark the messages below them as possible causes of a crash. Reset each one to
        // zero once the committed offset reaches it. A recreated topic starts at offset zero again, so an old value
        // would cast suspicion on unrelated messages.
        let if_ahead = |horizon| if horizon > offset { horizon } else { 0 };
        self.horizon = if_ahead(marker.horizon);
        self.inherited = if_ahead(self.inherited);
    }
}
