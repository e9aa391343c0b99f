//! A wall clock that a test can move.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Server;
use crate::postgres::run;
use crate::shell::PRELOADED;
use crate::skip::Unavailable;

/// A fake wall clock for the processes that load its library with `LD_PRELOAD`. It needs no privileges, and affects
/// neither the system clock nor monotonic clocks.
///
/// It works for PostgreSQL, Redis and Rust programs, but not for programs that ask the kernel to wake them at an
/// absolute wall-clock time.
#[derive(Debug)]
pub struct Clock {
    folder: PathBuf,
}

impl Clock {
    /// Creates a clock for [commands](Self::preload), with its files in this folder.
    ///
    /// # Errors
    ///
    /// Fails on systems other than Linux.
    ///
    /// # Panics
    ///
    /// Panics if the library does not compile.
    pub fn in_folder(folder: &Path) -> Result<Self, Unavailable> {
        if !cfg!(target_os = "linux") {
            return Err(Unavailable("moving a clock needs Linux".into()));
        }
        let clock = Self { folder: folder.into() };
        let built = clock.build();
        built.unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
        Ok(clock)
    }

    /// Restarts `server` with its own clock.
    ///
    /// # Errors
    ///
    /// Fails on systems other than Linux.
    pub fn of(server: &mut dyn Server) -> Result<Self, Unavailable> {
        let mut clock = None;
        server.while_down(&mut |folder| clock = Some(Self::in_folder(folder)));
        clock.unwrap_or_else(|| unreachable!("each server has a folder"))
    }

    fn build(&self) -> io::Result<()> {
        let source = self.folder.join("clock.c");
        fs::write(&source, include_str!("clock.c"))?;
        fs::write(self.offset_file(), 0_i64.to_ne_bytes())?;
        run(Command::new("cc")
            .arg(format!("-DOFFSET_FILE=\"{}\"", self.offset_file().display()))
            .args(["-shared", "-fPIC", "-o"])
            .args([self.folder.join(PRELOADED), source]));
        Ok(())
    }

    fn offset_file(&self) -> PathBuf {
        self.folder.join("clock-offset")
    }

    /// Makes `command` and its child processes use this clock.
    pub fn preload(&self, command: &mut Command) {
        command.env("LD_PRELOAD", self.folder.join(PRELOADED));
    }

    /// Sets how many seconds this clock is ahead of the system clock. Running processes see the change immediately.
    ///
    /// # Panics
    ///
    /// Panics if the clock's folder has been deleted.
    pub fn set_ahead(&self, seconds: i64) {
        // Overwrite the file in place, because the processes have memory-mapped it.
        let file = File::options().write(true).open(self.offset_file());
        let written = file.and_then(|file| file.write_all_at(&seconds.to_ne_bytes(), 0));
        written.unwrap_or_else(|error| panic!("cannot move a clock: {error}"));
    }
}
