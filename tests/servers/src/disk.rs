//! A disk that can simulate a power failure.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::Server;
use crate::postgres::run;
use crate::programs::find;
use crate::shell::Folder;
use crate::skip::{Unavailable, attempt};

/// The size of the disk image. The image is a sparse file, so only its data takes up space.
const SIZE: u64 = 4 << 30;

/// How long to wait for the disk to become idle, or to unmount, after the processes that use it have exited.
const PATIENCE: Duration = Duration::from_secs(120);

/// A script that unmounts and deletes the disk once its standard input closes, which happens even if the test process
/// is killed. The kernel then frees the loop device. The arguments are the mount point and the image's folder.
const CLEAN_UP: &str = r#"read -r _; umount --lazy "$1"; rm -rf "$1" "$2""#;

/// An ext4 file system in an image file. A simulated power cut loses the writes that are only in the kernel's cache. It
/// neither tears nor reorders writes that have reached the device.
///
/// The methods panic if a command fails.
#[derive(Debug)]
pub struct Disk {
    mount_point: PathBuf,
    image: PathBuf,
    cleaner: Child,
}

impl Disk {
    /// Mounts an empty disk in a temporary folder.
    ///
    /// # Errors
    ///
    /// Fails without the privilege to mount an image.
    pub fn new() -> Result<Self, Unavailable> {
        Self::replace(&Folder::of_this_user().keep())
    }

    /// Moves a server's files to a new disk, and restarts the server. Dropping the disk deletes the files.
    ///
    /// # Errors
    ///
    /// Fails without the privilege to mount an image.
    pub fn under(server: &mut dyn Server) -> Result<Self, Unavailable> {
        // Try an empty disk first. If mounting failed on the server's folder, the cleanup would delete the server's
        // files.
        let mut disk = Ok(Self::new()?);
        server.while_down(&mut |folder| disk = Self::replace(folder));
        disk
    }

    /// Mounts a new disk over the temporary `folder`, and copies the folder's contents to the disk.
    fn replace(folder: &Path) -> Result<Self, Unavailable> {
        let own = Folder::of_this_user().keep();
        let cleaner = Command::new("/bin/sh")
            // Use a separate process group, so that Ctrl-C in the terminal does not kill the cleanup script.
            .process_group(0)
            .args(["-c", CLEAN_UP, "sh"])
            .args([folder, &own])
            .stdin(Stdio::piped())
            .stderr(Stdio::null())
            .spawn();
        let disk = Self {
            mount_point: folder.into(),
            image: own.join("image"),
            cleaner: cleaner.unwrap_or_else(|error| panic!("/bin/sh: {error}")),
        };
        attempt(Command::new("test").args(["-w", "/dev/loop-control"]))?;
        disk.format();
        let contents = own.join("contents");
        run(Command::new("cp").arg("-aT").args([folder, &contents]));
        attempt(&mut disk.mount())?;
        run(Command::new("cp").arg("-aT").args([&contents, folder]));
        disk.sync();
        Ok(disk)
    }

    fn format(&self) {
        let created = File::create(&self.image).and_then(|image| image.set_len(SIZE));
        created.unwrap_or_else(|error| panic!("{}: {error}", self.image.display()));
        let mut mkfs = Command::new(find("mkfs.ext4", "e2fsprogs"));
        run(mkfs.args(["-q", "-E", "lazy_journal_init"]).arg(&self.image));
    }

    fn mount(&self) -> Command {
        let mut mount = Command::new("mount");
        mount.args(["-t", "ext4", "-o", "loop,noinit_itable"]);
        mount.args([&self.image, &self.mount_point]);
        mount
    }

    /// Returns the folder in which the disk is mounted.
    pub fn path(&self) -> &Path {
        &self.mount_point
    }

    /// Makes all writes so far survive a power cut.
    pub fn sync(&self) {
        run(Command::new("sync").arg("--file-system").arg(&self.mount_point));
    }

    /// Crashes the server, discards its unsynced writes, and restarts it.
    pub fn cut_power_of(&self, server: &mut dyn Server) {
        server.while_down(&mut |_| self.cut_power(|| ()));
    }

    /// Discards all unsynced writes. First kill any other process that uses the disk. `close` must close this process's
    /// files on the disk, and anything that it writes or syncs is discarded too.
    pub fn cut_power(&self, close: impl FnOnce()) {
        let copy = self.image.with_extension("copy");
        // Retry until no write overlaps the copy. Otherwise, the copy could have a state that the device never had.
        repeat("somebody keeps writing to the disk", || {
            let before = self.finished_writes();
            run(Command::new("cp").arg("--sparse=always").args([&self.image, &copy]));
            before.is_some() && before == self.finished_writes()
        });
        close();
        repeat("a file on the disk is still open", || {
            attempt(Command::new("umount").arg(&self.mount_point)).is_ok()
        });
        run(Command::new("mv").args([&copy, &self.image]));
        run(&mut self.mount());
    }

    /// Returns the number of writes that the device has completed, or `None` if a request is in flight.
    fn finished_writes(&self) -> Option<u64> {
        const WRITES: usize = 4;
        const IN_FLIGHT: usize = 8;
        let device = run(Command::new("mountpoint").arg("--fs-devno").arg(&self.mount_point));
        let path = format!("/sys/dev/block/{device}/stat");
        let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
        let counts: Vec<u64> = text.split_whitespace().flat_map(str::parse).collect();
        (counts[IN_FLIGHT] == 0).then_some(counts[WRITES])
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // `wait` first closes the script's standard input, which starts the cleanup.
        let _ = self.cleaner.wait();
    }
}

fn repeat(obstacle: &str, mut succeeds: impl FnMut() -> bool) {
    let start = Instant::now();
    while !succeeds() {
        assert!(start.elapsed() < PATIENCE, "cannot cut the power: {obstacle}");
        sleep(Duration::from_millis(50));
    }
}
