//! [`Files`], which detects that the database file was deleted or replaced.

use std::io;
use std::path::{Path, PathBuf};

use inbox_core::{Error, ErrorKind, Result};
use rusqlite::Connection;
#[cfg(target_os = "linux")]
use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};

/// The paths and inodes of the database file and its WAL, used to detect that they were deleted or replaced. SQLite
/// itself would keep writing to the unlinked files. Empty for an in-memory database.
#[derive(Debug)]
pub(crate) struct Files(Vec<(PathBuf, FileId)>);

/// Device and inode.
type FileId = (u64, u64);

impl Files {
    pub(crate) fn is_in_memory(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn of(connection: &Connection) -> Self {
        let database = connection.path().filter(|path| !path.is_empty());
        let paths = database
            .into_iter()
            .flat_map(|path| ["", "-wal"].map(|end| PathBuf::from(format!("{path}{end}"))));
        Self(
            paths
                .filter_map(|path| file_id(&path).ok().map(|id| (path, id)))
                .collect(),
        )
    }

    /// Returns the path of the database file, or `None` for an in-memory database.
    #[cfg(feature = "sqlx")]
    pub(crate) fn database(&self) -> Option<&Path> {
        self.0.first().map(|(path, _)| path.as_path())
    }

    pub(crate) fn ensure_in_place(&self) -> Result<()> {
        self.0.iter().try_for_each(|(path, id)| match file_id(path) {
            Ok(found) if found == *id => Ok(()),
            // Other I/O errors do not prove that the file is gone. Avoid the fatal `Schema` error, so that a consumer
            // waits instead of stopping.
            Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                let kind = match error.kind() {
                    io::ErrorKind::PermissionDenied => ErrorKind::Denied,
                    _ => ErrorKind::Unavailable,
                };
                let message = format!(
                    "could not look at the file {}: {error}; check the disk, and the permissions of its folders",
                    path.display()
                );
                Err(Error::new(kind, message).with_source(error))
            }
            _ => {
                let message = format!(
                    "the file {} was deleted or replaced while it was open; restart the application",
                    path.display()
                );
                Err(Error::new(ErrorKind::Schema, message))
            }
        })
    }

    /// Returns the size of the write-ahead log in bytes, or `None` for an in-memory database.
    pub(crate) fn log_size(&self) -> Option<u64> {
        let (log, _) = self.0.get(1)?;
        Some(std::fs::metadata(log).map_or(0, |log| log.len()))
    }
}

#[cfg(unix)]
fn file_id(path: &Path) -> io::Result<FileId> {
    use std::os::unix::fs::MetadataExt;
    // Request only the inode number, because `metadata` would also read the file's timestamps. Since Linux 6.13,
    // reading a timestamp makes the next write to the file store a new, more precise one. We check the files before
    // every commit, so every commit would pay for an extra inode write.
    #[cfg(target_os = "linux")]
    if let Ok(file) = statx(CWD, path, AtFlags::empty(), StatxFlags::INO) {
        return Ok((makedev(file.stx_dev_major, file.stx_dev_minor), file.stx_ino));
    }
    std::fs::metadata(path).map(|file| (file.dev(), file.ino()))
}

/// Non-Unix systems do not allow deleting an open file, so checking that the path exists is enough.
#[cfg(not(unix))]
fn file_id(path: &Path) -> io::Result<FileId> {
    std::fs::metadata(path).map(|_| (0, 0))
}
