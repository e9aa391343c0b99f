//! Data that released commits have written.

use inbox_sqlite::SqliteInbox;

use crate::Database;

inbox_test_released::tests!(Dumps since "09cf252");

#[derive(Default)]
struct Dumps(Vec<Database>);

impl inbox_test_released::Loader for Dumps {
    type Store = SqliteInbox;

    const EXTENSION: &str = "sql";

    async fn load(&mut self, dump: &str) -> SqliteInbox {
        let database = Database::new();
        database.connect().execute_batch(dump).unwrap();
        let store = SqliteInbox::open(database.path()).await.unwrap();
        self.0.push(database);
        store
    }
}
