//! Crashes on a queue with a redrive policy.

use std::time::Duration;

use inbox_sqs::Sqs;
use inbox_test_servers::{ElasticMq, unique_name};

use crate::aws;
use crate::restarts::{Ending, Restarts};

#[tokio::test]
async fn crashes_move_nothing_to_the_dead_letter_queue() {
    const MESSAGES: u32 = 4;

    let client = aws::sqs(ElasticMq::shared().port());
    let redrive = aws::create_queue(&client, &unique_name(), &[]).await.unwrap();
    let arn = aws::attribute(&client, &redrive, "QueueArn").await.unwrap();
    // The default of the AWS console.
    let policy = format!(r#"{{"deadLetterTargetArn": "{arn}", "maxReceiveCount": 10}}"#);
    let url = aws::create_queue(&client, &unique_name(), &[("RedrivePolicy", &policy)]).await;
    let url = url.unwrap();
    for number in 0..MESSAGES {
        let send = client.send_message().queue_url(&url).message_body(number.to_string());
        send.send().await.unwrap();
    }
    let restarts = Restarts {
        messages: MESSAGES,
        count: 25,
        ending: Ending::Crash,
        is_ordered: false,
    };
    let connect = async |ids| {
        let broker = Sqs::new(client.clone(), &url).unwrap();
        broker.visibility_timeout(Duration::from_secs(1)).ids(ids)
    };
    restarts.assert_nothing_is_lost(connect).await;
    assert_eq!(aws::undeleted(&client, &redrive).await.unwrap(), 0);
}
