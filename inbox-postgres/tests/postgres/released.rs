//! Data that released commits have written.

use crate::database::{Database, Store};

inbox_test_released::tests!(Dumps since "09cf252");

#[derive(Default)]
struct Dumps;

impl inbox_test_released::Loader for Dumps {
    type Store = Store;

    const EXTENSION: &str = "sql";

    async fn load(&mut self, dump: &str) -> Store {
        let database = Database::new(6).await;
        database.run(dump).await;
        Store::new(database.pool.clone())
    }
}
