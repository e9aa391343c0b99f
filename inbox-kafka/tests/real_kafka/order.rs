//! Kafka's keys as the default ordering keys.

use inbox_test_servers::unique_name;

use crate::kills;
use crate::server::SERVER;
use crate::support::{Topic, publish};

#[tokio::test(flavor = "multi_thread")]
async fn keys_stay_in_order_through_failures_a_kill_and_dead_letters() {
    if let Some([address, name]) = kills::child_arguments() {
        let mut topic = Topic::at(&address);
        // With static membership, the second process takes over without waiting for a session timeout.
        topic.config.set("group.id", &name).set("group.instance.id", "only");
        topic.name = name;
        return kills::consume(topic.broker()).await;
    }
    let (address, name) = (SERVER.address(), unique_name());
    SERVER.create_topic(&name, 3, &[]);
    let results = publish(&Topic::at(&address).publisher(), &kills::messages(&name)).await;
    results.into_iter().for_each(Result::unwrap);
    let test = "order::keys_stay_in_order_through_failures_a_kill_and_dead_letters";
    kills::check(test, [&address, &name]).await;
}
