//! A server that is far away.

use inbox_core::Inbox;
use inbox_mongodb::MongoInbox;
use inbox_test_servers::Proxy;
use inbox_test_support::assert_few_round_trips;

use crate::place::{Place, SINGLE};

#[tokio::test]
async fn check_needs_few_round_trips() {
    let place = Place::new().await;
    place.inbox().await;
    let proxy = Proxy::before("127.0.0.1", SINGLE.port());
    let (port, database) = (proxy.port(), place.database.name());
    let url = format!("mongodb://127.0.0.1:{port}/{database}?directConnection=true&heartbeatFrequencyMS=3600000");
    let inbox = Inbox::new(MongoInbox::connect(&url).await.unwrap(), "billing").unwrap();
    assert_few_round_trips(&inbox, || proxy.round_trips()).await;
}
