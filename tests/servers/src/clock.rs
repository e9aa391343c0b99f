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

/// The wall clock of some processes, which preload a library. It needs no privileges, and leaves the machine's clock and
/// monotonic clocks alone. It suits PostgreSQL, Redis and Rust programs, but no program that asks the kernel to wake it at
/// a time of day.
#[derive(Debug)]
pub struct Clock {
    folder: PathBuf,
}

impl Clock {
    /// Creates a clock for [commands](Self::preload), with its files in this folder.
    ///
    /// # Errors
    ///
    /// Fails on other systems than Linux.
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

    /// Gives a server its own clock, which restarts the server.
    ///
    /// # Errors
    ///
    /// Fails on other systems than Linux.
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

    /// Gives this clock to the processes of a command.
    pub fn preload(&self, command: &mut Command) {
        command.env("LD_PRELOAD", self.folder.join(PRELOADED));
    }

    /// Sets how many seconds this clock is ahead of the machine's. Running processes see that at once.
    ///
    /// # Panics
    ///
    /// Panics if its folder is gone.
    pub fn set_ahead(&self, seconds: i64) {
        // In place, because the processes have mapped the file.
        let file = File::options().write(true).open(self.offset_file());
        let written = file.and_then(|file| file.write_all_at(&seconds.to_ne_bytes(), 0));
        written.unwrap_or_else(|error| panic!("cannot move a clock: {error}"));
    }
}
