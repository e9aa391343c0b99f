//! Requests on a key-value store that detects conflicts only at commit.

use custom_store::Fjall;
use inbox_core::Inbox;
use inbox_key_value::KeyValueInbox;

use crate::redis::{assert_one_payment, instance};

#[tokio::test]
async fn handler_without_tx_runs_on_one_instance() {
    let folder = tempfile::tempdir().unwrap();
    let store = KeyValueInbox::new(Fjall::open(folder.path()).unwrap());
    Inbox::new(store.clone(), "api").unwrap().setup().await.unwrap();
    assert_one_payment(store.clone(), |pay| instance(store, pay)).await;
}
