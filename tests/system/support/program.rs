//! Runs an example program with its own store.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use tempfile::TempDir;

/// Returns the path of an example. `cargo test` builds the examples, but `cargo test --test system` does not.
pub fn example(name: &str) -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let program = test.ancestors().nth(2).unwrap().join("examples").join(name);
    let program = program.with_extension(std::env::consts::EXE_EXTENSION);
    assert!(
        program.is_file(),
        "run `cargo build --examples` with the features of this test first"
    );
    program
}

/// A new store.
pub enum Store {
    Sqlite(TempDir),
    /// Not in [`one_of_each`](Self::one_of_each), because only some tiers provide the server.
    #[cfg(feature = "mongodb")]
    MongoDb(inbox_test_servers::MongoDb),
    #[cfg(feature = "mysql")]
    MySql(inbox_test_servers::MySql),
    #[cfg(feature = "postgres")]
    Postgres(inbox_test_servers::Postgres),
    #[cfg(feature = "redis")]
    Redis(inbox_test_servers::Redis),
}

impl Store {
    pub fn sqlite() -> Self {
        // Use a folder in memory if possible, because these tests never crash the machine.
        Self::Sqlite(
            tempfile::tempdir_in("/dev/shm")
                .or_else(|_| tempfile::tempdir())
                .unwrap(),
        )
    }

    pub fn one_of_each() -> Vec<Self> {
        vec![
            Self::sqlite(),
            #[cfg(feature = "mysql")]
            Self::MySql(inbox_test_servers::MySql::start()),
            #[cfg(feature = "postgres")]
            Self::Postgres(inbox_test_servers::Postgres::start()),
            #[cfg(feature = "redis")]
            Self::Redis(inbox_test_servers::Redis::start(&inbox_test_servers::Redis::DURABLE)),
        ]
    }

    pub fn url(&self) -> String {
        match self {
            Self::Sqlite(folder) => format!("sqlite:{}", folder.path().join("billing.db").display()),
            #[cfg(feature = "mongodb")]
            Self::MongoDb(server) => server.url("shop"),
            #[cfg(feature = "mysql")]
            Self::MySql(server) => server.url(),
            #[cfg(feature = "postgres")]
            Self::Postgres(server) => server.url(),
            #[cfg(feature = "redis")]
            Self::Redis(server) => server.url(),
        }
    }

    /// Returns a command that runs the example `billing` with this store.
    pub fn billing(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(example("billing"));
        command.args(["--store", &self.url()]).args(arguments);
        command
    }
}

/// Checks that the program succeeded and that the invoices match the sample events. Returns its output.
#[track_caller]
pub fn assert_right(output: &Output) -> String {
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stdout}{stderr}");
    for expected in [
        "invoices                     296\n",
        "(15954595 cents)",
        "(10860042 cents)",
        "(11232514 cents)",
        "check: 296 invoices for 296 distinct events",
    ] {
        assert!(stdout.contains(expected), "{expected:?} is missing:\n{stdout}{stderr}");
    }
    stdout
}

#[track_caller]
pub fn assert_fails(output: &Output, expected: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains(expected), "{expected:?} is missing: {stderr}");
}

pub fn capture() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/data/order-deliveries.ndjson")
}

/// Returns the sample with a byte order mark, the line ends of Windows, and a blank line after each delivery.
pub fn untidy_capture() -> String {
    let tidy = std::fs::read_to_string(capture()).unwrap();
    format!("\u{feff}{}", tidy.replace('\n', "\r\n \r\n"))
}
