//! The warnings about settings that lose messages or their order.

use std::time::Duration;

use inbox_consumer::{Broker, DeliveryOrder};
use inbox_core::ErrorKind;
use inbox_sqs::{SnsPublisher, Sqs, SqsPublisher};
use inbox_test_support::Logs;
use tokio::time::sleep;

use crate::endpoint::{ARN, Endpoint, RECEIVE, SETTINGS, URL};
use crate::support::{DENIED, EXPIRED, Running, broker, drained};

/// Processes a message, runs for some minutes, and returns the warnings.
async fn warnings_of(endpoint: &Endpoint, meanwhile: impl FnOnce()) -> Logs {
    let (warnings, _collecting) = Logs::warnings();
    endpoint.add(["a"]);
    let consumer = Running::start(broker(endpoint));
    drained(endpoint).await;
    meanwhile();
    sleep(Duration::from_mins(2)).await;
    assert_eq!(consumer.stop().await.processed, 1);
    warnings
}

#[tokio::test(start_paused = true)]
async fn each_setting_that_loses_messages_is_named_once() {
    for (setting, value, code, words) in [
        (
            "MessageRetentionPeriod",
            "3600",
            "code=sqs_short_retention",
            "retention=1h ",
        ),
        (
            "RedrivePolicy",
            r#"{"maxReceiveCount": 5}"#,
            "code=sqs_low_max_receive_count",
            "max_receive_count=5 ",
        ),
        (
            "RedrivePolicy",
            r#"{"maxReceiveCount": "10"}"#,
            "code=sqs_low_max_receive_count",
            "max_receive_count=10 ",
        ),
        (
            "ContentBasedDeduplication",
            "true",
            "code=sqs_content_deduplication",
            "ContentBasedDeduplication off",
        ),
    ] {
        let endpoint = Endpoint::default();
        endpoint.state().settings.insert(setting, value);
        let warnings = warnings_of(&endpoint, || {}).await;
        assert_eq!(
            (warnings.count_lines(&[code, words]), warnings.count("")),
            (1, 1),
            "{warnings:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn redrive_that_leaves_no_time_to_store_a_message_is_rejected_before_any_receive() {
    let endpoint = Endpoint::default();
    let policy = r#"{"maxReceiveCount": 4}"#;
    endpoint.state().settings.insert("RedrivePolicy", policy);
    endpoint.add(["a"]);
    let broker = broker(&endpoint);
    for _ in 0..2 {
        let error = broker.fetch(1).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Broker);
        assert!(error.to_string().contains("`maxReceiveCount`"), "{error}");
    }
    assert_eq!(endpoint.requests(RECEIVE), 0);
}

#[tokio::test(start_paused = true)]
async fn safe_settings_cause_no_warning() {
    let endpoint = Endpoint::default();
    endpoint.state().settings.extend([
        ("MessageRetentionPeriod", "345600"),
        ("RedrivePolicy", r#"{"maxReceiveCount": 100}"#),
        ("ContentBasedDeduplication", "false"),
    ]);
    assert_eq!(warnings_of(&endpoint, || {}).await.count(""), 0);
}

#[tokio::test(start_paused = true)]
async fn without_the_permission_to_read_them_it_warns_once_and_works() {
    let endpoint = Endpoint::default();
    endpoint.state().replies.insert(SETTINGS, DENIED);
    let warnings = warnings_of(&endpoint, || {}).await;
    assert_eq!(
        (
            warnings.count_lines(&["code=sqs_settings_unchecked", "allow sqs:GetQueueAttributes"]),
            warnings.count("")
        ),
        (1, 1)
    );
    assert_eq!(endpoint.requests(SETTINGS), 1);
}

#[tokio::test(start_paused = true)]
async fn after_another_failure_they_are_read_later() {
    let endpoint = Endpoint::default();
    endpoint.state().replies.insert(SETTINGS, EXPIRED);
    endpoint.state().settings.insert("MessageRetentionPeriod", "60");
    let warnings = warnings_of(&endpoint, || endpoint.state().replies.clear()).await;
    assert_eq!(
        (
            warnings.count_lines(&["code=sqs_short_retention", "retention=1m "]),
            warnings.count("")
        ),
        (1, 1)
    );
}

#[tokio::test]
async fn only_a_fifo_queue_promises_an_order() {
    let (warnings, _collecting) = Logs::warnings();
    let order = |url| Sqs::new(Endpoint::default().sqs(), url).unwrap().keep_order();
    assert_eq!(
        (order(format!("{URL}.fifo")), warnings.count("")),
        (DeliveryOrder::Kept, 0)
    );
    assert_eq!(
        (order(URL.into()), warnings.count("code=sqs_queue_unordered")),
        (DeliveryOrder::Unknown, 1)
    );
}

#[tokio::test]
async fn a_name_is_no_url_and_a_url_is_no_arn() {
    let endpoint = Endpoint::default();
    for wrong in [
        "",
        "orders",
        "arn:aws:sqs:eu-west-1:1:orders",
        "http://127.0.0.1",
        "http://127.0.0.1/1/orders/",
    ] {
        let errors = [
            Sqs::new(endpoint.sqs(), wrong).unwrap_err(),
            SnsPublisher::new(endpoint.sns(), wrong).unwrap_err(),
        ];
        assert_eq!(
            errors.map(|error| error.kind()),
            [ErrorKind::InvalidInput; 2],
            "{wrong}"
        );
    }
}

/// The clients are for us-east-1, and have the scripted endpoint. So these hosts are only text.
#[tokio::test]
async fn a_queue_or_topic_of_another_region_is_refused() {
    let endpoint = Endpoint::default();
    let errors_of = |host: &str| {
        let url = format!("https://{host}/123456789012/orders");
        [
            Sqs::new(endpoint.sqs(), &url).err(),
            SqsPublisher::new(endpoint.sqs(), &url).err(),
            SqsPublisher::new(endpoint.sqs(), URL)
                .unwrap()
                .route("paid", &url)
                .err(),
        ]
    };
    let arn = ARN.replace("us-east-1", "eu-west-1");
    let mut errors = vec![
        SnsPublisher::new(endpoint.sns(), &arn).err(),
        SnsPublisher::new(endpoint.sns(), ARN)
            .unwrap()
            .route("paid", &arn)
            .err(),
    ];
    for host in [
        "sqs.REGION.amazonaws.com",
        "SQS.REGION.amazonaws.com.cn:443",
        "sqs-fips.REGION.amazonaws.com",
        "sqs.REGION.api.aws",
        "REGION.queue.amazonaws.com",
        "vpce-0a1b-c2d3.sqs.REGION.vpce.amazonaws.com",
    ] {
        assert!(
            errors_of(&host.replace("REGION", "us-east-1"))
                .iter()
                .all(Option::is_none),
            "{host}"
        );
        errors.extend(errors_of(&host.replace("REGION", "eu-west-1")));
    }
    for error in errors.into_iter().map(Option::unwrap) {
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        assert!(
            error
                .to_string()
                .contains("eu-west-1, but the client sends all requests to us-east-1"),
            "{error}"
        );
    }
    for host in ["queue.amazonaws.com", "sqs.eu-west-1.localhost:4566"] {
        assert!(errors_of(host).iter().all(Option::is_none), "{host}");
    }
    assert_eq!(endpoint.all_requests(), 0);
}
