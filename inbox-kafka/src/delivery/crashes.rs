//! Finds messages that crash their process, although Kafka does not count deliveries.
//!
//! The owners of a partition leave each other a [`Note`] in the metadata of the committed offset:
//!
//! 1. An owner commits a note before its first delivery, and removes it when it stops cleanly.
//! 2. An owner that finds a note follows a crash. For a while, it notes how far it will deliver *before* it does so.
//! 3. If it crashes too, the next owner reports the unfinished messages up to there as suspects. The store then takes
//!    them over and counts their attempts.
//!
//! A wrong or lost note costs time, but no message.

use std::fmt;

/// How many messages one commit announces after a crash. This limits the innocent suspects, which run one by one.
pub(crate) const STEP: usize = 100;

/// How many steps an owner announces after a crash. If the cause lies further ahead, the next owner continues.
const STEPS: u32 = 200;

const PREFIX: &str = "inbox-running:";

/// Says that the owner of a partition has not stopped cleanly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Note {
    /// The next owner suspects the messages below this offset.
    pub(crate) horizon: i64,
}

impl Note {
    /// Returns `None` for the metadata of other programs.
    pub(crate) fn parse(metadata: &str) -> Option<Self> {
        let horizon = metadata.strip_prefix(PREFIX)?.parse().ok()?;
        Some(Self { horizon })
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", self.horizon)
    }
}

/// Decides which messages of a partition may be delivered, and which are suspects.
#[derive(Debug)]
pub(crate) struct CrashWatch {
    stage: Stage,
    /// The horizon of the previous owner.
    inherited: i64,
    /// The horizon that Kafka has confirmed.
    horizon: i64,
}

#[derive(Debug, Clone, Copy)]
enum Stage {
    /// Kafka has no note, so a crash would go unnoticed.
    Unannounced,
    /// Only messages below the horizon are delivered.
    Careful {
        steps_left: u32,
    },
    Free,
}

impl CrashWatch {
    pub(crate) fn new(found: Option<Note>) -> Self {
        let horizon = found.map_or(0, |note| note.horizon);
        Self {
            stage: found.map_or(Stage::Unannounced, |_| Stage::Careful { steps_left: STEPS }),
            inherited: horizon,
            horizon,
        }
    }

    pub(crate) const fn may_deliver(&self, offset: i64) -> bool {
        match self.stage {
            Stage::Unannounced => false,
            Stage::Careful { .. } => offset < self.horizon,
            Stage::Free => true,
        }
    }

    pub(crate) const fn is_suspect(&self, offset: i64) -> bool {
        offset < self.inherited
    }

    /// Returns the note of a running owner, which also allows it to deliver up to the offset `wanted`.
    pub(crate) fn note(&self, wanted: Option<i64>) -> Note {
        match (self.stage, wanted) {
            (Stage::Careful { .. }, Some(offset)) => Note { horizon: offset + 1 },
            _ => Note { horizon: self.horizon },
        }
    }

    /// Returns the note of an owner that stops cleanly at `offset`. Unfinished suspects remain suspects.
    pub(crate) fn parting_note(&self, offset: i64) -> Option<Note> {
        let horizon = self.inherited;
        self.is_suspect(offset).then_some(Note { horizon })
    }

    /// Call this when Kafka has confirmed a commit.
    pub(crate) fn confirm(&mut self, offset: i64, note: Note) {
        self.stage = match self.stage {
            Stage::Careful { .. } if note.horizon <= self.horizon => self.stage,
            Stage::Careful { steps_left: left @ 2.. } => Stage::Careful { steps_left: left - 1 },
            _ => Stage::Free,
        };
        // Forget what lies behind, because a topic that is created again repeats its offsets.
        let if_ahead = |horizon| if horizon > offset { horizon } else { 0 };
        self.horizon = if_ahead(note.horizon);
        self.inherited = if_ahead(self.inherited);
    }
}
