//! [`SchemaVersion`], the format of a store's data, and the progress of a migration.

use std::fmt;

use crate::error::{Error, ErrorKind, Result};

/// The format of a store's data. [`Upkeep::setup`](crate::Upkeep::setup) migrates older formats.
///
/// | version | written by | contents |
/// | --- | --- | --- |
/// | 1 | version 0.1.0 | records, and a separate table of dead letters |
/// | 2 | version 0.1.1 | records that can store a handler's result, and pending messages |
/// | 3 | versions 0.1.2 to 0.1.10 | adds the stored schema version, and an index of the messages that can run next |
/// | 4 | this library | adds the lane and the notes of pending messages |
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SchemaVersion(u32);

impl SchemaVersion {
    /// The format of version 0.1.0.
    pub const V1: Self = Self(1);
    /// The format of version 0.1.1.
    pub const V2: Self = Self(2);
    /// The format of versions 0.1.2 to 0.1.10.
    pub const V3: Self = Self(3);
    /// The format that this library writes.
    pub const CURRENT: Self = Self(4);

    /// Creates a version from the number that a store has saved.
    pub const fn new(number: u32) -> Self {
        Self(number)
    }

    /// Returns the number of the version.
    pub const fn get(self) -> u32 {
        self.0
    }

    /// Checks that this library can use or migrate data of this version.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Schema`] if a newer library wrote the data.
    pub fn require_known(self) -> Result<()> {
        if self <= Self::CURRENT {
            return Ok(());
        }
        let message = format!(
            "the inbox's data has schema version {self}, which is newer than version {} of this program; upgrade the \
             program",
            Self::CURRENT
        );
        Err(Error::new(ErrorKind::Schema, message))
    }

    /// Checks that this library can use data of this version without a migration.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Schema`] if the data needs a migration, or if a newer library wrote it.
    pub fn require_current(self) -> Result<()> {
        if self >= Self::CURRENT {
            return self.require_known();
        }
        let message = format!(
            "the inbox's data has schema version {self}, and this program needs version {}; call `setup` or run \
             `inbox setup` to migrate it",
            Self::CURRENT
        );
        Err(Error::new(ErrorKind::Schema, message))
    }
}

impl fmt::Display for SchemaVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The progress of a migration. See [`Upkeep::setup_with_progress`](crate::Upkeep::setup_with_progress).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct SetupProgress {
    /// What the migration is doing, such as `moving dead letters`.
    pub step: &'static str,
    /// The number of records or messages that this step has migrated so far.
    pub done: u64,
}

impl SetupProgress {
    /// Creates a report.
    pub const fn new(step: &'static str, done: u64) -> Self {
        Self { step, done }
    }
}
