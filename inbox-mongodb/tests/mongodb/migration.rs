//! The migration from schema 3.

use futures_util::future::join_all;
use inbox_core::{ErrorKind, SchemaVersion, Transactions, Upkeep};
use inbox_mongodb::mongodb::bson::{Bson, doc};

use crate::place::{Place, assert_says};

pub(crate) async fn load(place: &Place, dump: &str) {
    for line in dump.lines() {
        let command = Bson::try_from(serde_json::from_str::<serde_json::Value>(line).unwrap()).unwrap();
        let reply = place.database.run_command(command.as_document().unwrap().clone());
        assert!(!reply.await.unwrap().contains_key("writeErrors"), "{line}");
    }
}

pub(crate) async fn load_released(place: &Place) {
    load(place, include_str!("../fixtures/5dfd46c8.ndjson")).await;
}

/// Released versions reject an index `by_position_v4`, and cannot dequeue without `by_time`.
#[tokio::test]
async fn migration_is_required_resumes_and_locks_released_versions_out() {
    for is_interrupted in [false, true] {
        let place = Place::new().await;
        load_released(&place).await;
        let (store, pending) = (place.store(), place.collection("inbox_pending"));
        assert_eq!(store.schema_version().await.unwrap(), Some(SchemaVersion::V3));
        let error = store.ready().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Schema);
        assert_says(error, &["version 3", "setup"]);
        if is_interrupted {
            // As if `setup` had stopped before its last step.
            store.setup().await.unwrap();
            let key = doc! { "_id.group": 1, "state": 1, "position": 1, "_id.id": 1 };
            let old = doc! { "createIndexes": pending.name(), "indexes": [{ "name": "by_position_v3", "key": key }] };
            place.database.run_command(old).await.unwrap();
        }

        for result in join_all([store.setup(), store.setup(), store.setup()]).await {
            result.unwrap();
        }
        assert_eq!(store.schema_version().await.unwrap(), Some(SchemaVersion::CURRENT));
        let mut names = pending.list_index_names().await.unwrap();
        names.sort();
        assert_eq!(names, ["_id_", "by_lane", "by_position_v4", "by_queue", "one_holder"]);
    }
}
