//! The CLI and the stores' `connect` read a URL alike, and apply or reject each of its parameters.

mod effects;
mod tables;

use inbox::mongodb::MongoInbox;
use inbox::mysql::MySqlInbox;
use inbox::postgres::PostgresInbox;
use inbox::redis::RedisInbox;
use inbox::sqlite::SqliteInbox;
use inbox::{ErrorKind, Result};

use crate::store::{Ran, block_on, inbox};

/// Stands for a password, or for a value that could contain one.
const SECRET: &str = "s3cret";

fn run(url: &str, arguments: &[&str]) -> Ran {
    Ran::new(inbox(arguments).env("INBOX_STORE", url).output().unwrap())
}

/// Opens the store that `url` mentions, as an application would.
pub(crate) fn connect(url: &str) -> Result<()> {
    let (scheme, _) = url.split_once('/').unwrap();
    let is = |name| scheme.to_ascii_lowercase().contains(name);
    block_on(async {
        if is("postgres") {
            PostgresInbox::connect(url).await.map(drop)
        } else if is("mysql") || is("mariadb") {
            MySqlInbox::connect(url).await.map(drop)
        } else if is("sqlite") {
            SqliteInbox::open(url).await.map(drop)
        } else if is("mongodb") {
            MongoInbox::connect(url).await.map(drop)
        } else {
            RedisInbox::connect(url).await.map(drop)
        }
    })
}

#[track_caller]
fn assert_both_accept(url: &str) {
    connect(url).unwrap_or_else(|error| panic!("{url}: {error}"));
    let ran = run(url, &["setup"]);
    assert_eq!((ran.code, &*ran.stderr), (Some(0), ""), "{url}");
}

/// Expects errors that contain all `texts`, and not [`SECRET`].
#[track_caller]
fn assert_both_reject(url: &str, texts: &[&str]) {
    let error = connect(url).err().unwrap_or_else(|| panic!("{url} was accepted"));
    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{url}: {error}");
    let ran = run(url, &["setup", "--log=-"]);
    assert_eq!(ran.code, Some(2), "{url}: {ran:?}");
    for message in [format!("{error:#} {error:?}"), ran.stderr + &ran.stdout] {
        assert!(texts.iter().all(|text| message.contains(text)), "{url}: {message}");
        assert!(!message.contains(SECRET), "{url}: {message}");
    }
}
