//! Wrong URLs, servers and collections.

use inbox_core::{ErrorKind, Inbox, SchemaVersion, Transactions, Upkeep};
use inbox_mongodb::MongoInbox;
use inbox_mongodb::mongodb::bson::{Document, doc};
use inbox_test_servers::{MongoDb, free_port};

use crate::place::{Place, SINGLE, assert_says, open, process};

#[tokio::test]
async fn wrong_url_says_what_to_do_and_shows_no_password() {
    let (server, nobody) = (SINGLE.address(), format!("127.0.0.1:{}", free_port()));
    let (invalid, form) = (ErrorKind::InvalidInput, "mongodb://USER:PASSWORD@HOST");
    for (url, kind, words) in [
        (
            format!("postgres://u:s3cret@{server}/shop"),
            invalid,
            ["must start with", "`mongodb://`"],
        ),
        ("mongodb://u:s3cret/shop".into(), invalid, [form, "cannot be read"]),
        (
            format!("mongodb://u:a?s3cret=c@{server}/shop"),
            invalid,
            [form, "percent-encode"],
        ),
        (
            format!("mongodb://u:s3cret%\u{e4}@{server}/shop"),
            invalid,
            [form, "ASCII"],
        ),
        (
            format!("mongodb://u:s3cret@{server}/shop?colour=red"),
            invalid,
            ["`colour`", "invalid option"],
        ),
        (format!("mongodb://u:s3cret@{server}"), invalid, [form, "no database"]),
        (format!("mongodb://{server}/shop?w=1"), invalid, ["w=1", "w=majority"]),
        (
            format!("mongodb://{server}/shop?w=majority&journal=false"),
            invalid,
            ["journal=false", "failover"],
        ),
        (
            format!("mongodb://u:s3cret@{server}/shop"),
            ErrorKind::Denied,
            ["password", "authSource"],
        ),
        (
            format!("mongodb://u:s3cret@{nobody}/shop?serverSelectionTimeoutMS=100"),
            ErrorKind::Unavailable,
            [&nobody, "check the hosts"],
        ),
    ] {
        let error = MongoInbox::connect(&url).await.unwrap_err();
        assert_eq!(error.kind(), kind, "{url}: {error:#}");
        assert!(!format!("{error:#} {error:?}").contains("s3cret"), "{error:#}");
        assert_says(error, &words);
    }
}

#[tokio::test]
async fn standalone_server_is_refused_with_the_way_to_a_replica_set() {
    let server = MongoDb::standalone();
    let (url, words) = (server.url("shop"), ["--replSet", "rs.initiate()"]);
    assert_says(MongoInbox::connect(&url).await.unwrap_err(), &words);
    let inbox = Inbox::new(MongoInbox::new(open(&url).await), "billing").unwrap();
    assert_says(inbox.setup().await.unwrap_err(), &words);
    assert_says(process(&inbox, "a").await.unwrap_err(), &words);
    assert_says(inbox.store().check().await.unwrap(), &words);
}

#[tokio::test]
async fn weak_defaults_of_the_servers_are_reported() {
    let server = MongoDb::start();
    let place = Place::at(server.url("shop")).await;
    let inbox = place.inbox().await;
    assert_eq!(inbox.store().check().await.unwrap().findings(), []);

    let weak = doc! { "setDefaultRWConcern": 1, "defaultWriteConcern": { "w": 1 } };
    place.admin(weak).await.unwrap();
    assert_says(inbox.store().check().await.unwrap(), &["warning", "w=1", "w=majority"]);

    let config = place.admin(doc! { "replSetGetConfig": 1 }).await.unwrap();
    let mut config = config.get_document("config").unwrap().clone();
    config.insert("version", config.get_i32("version").unwrap() + 1);
    config.insert("writeConcernMajorityJournalDefault", false);
    place.admin(doc! { "replSetReconfig": config }).await.unwrap();
    assert_says(
        inbox.store().check().await.unwrap(),
        &["fault", "writeConcernMajorityJournalDefault"],
    );
}

#[tokio::test]
async fn unsuitable_collections_are_refused() {
    let index = |collection: &str, index: Document| doc! { "createIndexes": collection, "indexes": [index] };
    for (command, word) in [
        (
            doc! { "create": "inbox_events", "collation": { "locale": "en", "strength": 1 } },
            "collation",
        ),
        (doc! { "create": "inbox_events", "viewOn": "effects" }, "view"),
        (
            index(
                "inbox_events",
                doc! { "name": "ttl", "key": { "at": 1 }, "expireAfterSeconds": 9 },
            ),
            "TTL",
        ),
        (
            index("inbox_events", doc! { "name": "by_age", "key": { "at": 1 } }),
            "another index",
        ),
        (
            index("inbox_pending", doc! { "name": "by_position_v5", "key": { "a": 1 } }),
            "upgrade",
        ),
    ] {
        let place = Place::new().await;
        place.database.run_command(command).await.unwrap();
        let error = place.store().setup().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Schema, "{error:#}");
        assert_says(error, &[word]);
        assert!(!place.store().check().await.unwrap().is_healthy(), "{word}");
    }
}

#[tokio::test]
async fn dropped_collection_is_noticed_although_the_server_creates_it_again() {
    let place = Place::new().await;
    assert_eq!(place.store().schema_version().await.unwrap(), None);
    let inbox = place.inbox().await;
    assert_eq!(
        inbox.store().schema_version().await.unwrap(),
        Some(SchemaVersion::CURRENT)
    );

    let records = place.collection("inbox_events");
    records.drop().await.unwrap();
    records.insert_one(doc! {}).await.unwrap();
    assert_says(inbox.store().ready().await.unwrap_err(), &["by_age", "setup"]);
    assert_eq!(process(&inbox, "a").await.unwrap_err().kind(), ErrorKind::Schema);
}
