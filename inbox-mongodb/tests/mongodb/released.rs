//! Data that released commits have written.

use inbox_mongodb::MongoInbox;

use crate::migration::load;
use crate::place::Place;

inbox_test_released::tests!(Dumps since "6abc485");

#[derive(Default)]
struct Dumps;

impl inbox_test_released::Loader for Dumps {
    type Store = MongoInbox;

    const EXTENSION: &str = "ndjson";

    async fn load(&mut self, dump: &str) -> MongoInbox {
        let place = Place::new().await;
        load(&place, dump).await;
        place.store()
    }
}
