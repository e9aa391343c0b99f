//! Finds server programs, and the user to run them as.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Returns the path of a program. Searches the `INBOX_TEST_PROGRAMS` folder, the distribution's usual folders, `PATH`,
/// and the servers that `scripts/test` has unpacked.
pub(crate) fn find(name: &str, package: &str) -> PathBuf {
    let mut folders: Vec<PathBuf> = asked_for().into_iter().collect();
    // Search these before PATH, which may contain wrappers that expect the distribution's own database cluster.
    folders.extend(versioned("/usr/lib/postgresql"));
    if let Some(path) = std::env::var_os("PATH") {
        folders.extend(std::env::split_paths(&path));
    }
    folders.extend(["/usr/sbin", "/usr/local/bin", "/usr/local/sbin", "/usr/bin"].map(PathBuf::from));
    folders.extend(unpacked().into_iter().flatten());
    folders
        .into_iter()
        .map(|folder| folder.join(name))
        .find(|program| program.is_file())
        .unwrap_or_else(|| {
            panic!("the program `{name}` is missing; run this test with scripts/test, or install {package}")
        })
}

/// Returns the folders into which `scripts/program` unpacks Debian's servers. Returns `None` if their parent folder is
/// missing, or belongs to another user, who could have put any program there.
fn unpacked() -> Option<[PathBuf; 9]> {
    const NAMES: [&str; 9] = [
        "postgresql",
        "pgbouncer",
        "mariadb",
        "redis",
        "nats-server",
        "rabbitmq",
        "etcd",
        "chromium",
        "nftables",
    ];
    let uid = fs::metadata("/proc/self").ok()?.uid();
    let cache = std::env::temp_dir().join(format!("inbox-test-programs-{uid}"));
    (fs::metadata(&cache).ok()?.uid() == uid).then(|| NAMES.map(|name| cache.join(name).join("bin")))
}

/// Returns the folder that `INBOX_TEST_PROGRAMS` names, if the variable is set.
pub(crate) fn asked_for() -> Option<PathBuf> {
    std::env::var_os("INBOX_TEST_PROGRAMS").map(PathBuf::from)
}

/// Returns folders such as `root/15/bin`, highest version first.
fn versioned(root: &str) -> Vec<PathBuf> {
    let mut versions: Vec<(u32, PathBuf)> = fs::read_dir(root)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path().join("bin"))))
        .collect();
    versions.sort_by_key(|(version, _)| std::cmp::Reverse(*version));
    versions.into_iter().map(|(_, bin)| bin).collect()
}

/// The user to run servers as, because PostgreSQL and PgBouncer refuse to run as root.
#[derive(Debug, Clone, Copy)]
pub(crate) struct User {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

impl User {
    /// Returns the user `postgres` or `nobody` if the tests run as root, and otherwise `None`.
    pub(crate) fn unprivileged(own_folder: &Path) -> Option<Self> {
        // The standard library has no function for the current user id, so read the owner of a folder that this process
        // created.
        let own = fs::metadata(own_folder).unwrap_or_else(|error| panic!("{}: {error}", own_folder.display()));
        if own.uid() != 0 {
            return None;
        }
        let users = fs::read_to_string("/etc/passwd").unwrap_or_else(|error| panic!("/etc/passwd: {error}"));
        ["postgres", "nobody"].into_iter().find_map(|name| {
            let line = users.lines().find(|line| line.split(':').next() == Some(name))?;
            let mut fields = line.split(':').skip(2);
            Some(Self {
                uid: fields.next()?.parse().ok()?,
                gid: fields.next()?.parse().ok()?,
            })
        })
    }
}
