//! Data that released commits have written.

use inbox_mongodb::MongoInbox;
use inbox_mongodb::mongodb::bson::Bson;

use crate::place::Place;

inbox_test_released::tests!(Dumps since "6abc485");

#[derive(Default)]
struct Dumps;

impl inbox_test_released::Loader for Dumps {
    type Store = MongoInbox;

    const EXTENSION: &str = "ndjson";

    async fn load(&mut self, dump: &str) -> MongoInbox {
        let place = Place::new().await;
        for line in dump.lines() {
            let command = Bson::try_from(serde_json::from_str::<serde_json::Value>(line).unwrap()).unwrap();
            let reply = place.database.run_command(command.as_document().unwrap().clone());
            assert!(!reply.await.unwrap().contains_key("writeErrors"), "{line}");
        }
        place.store()
    }
}
