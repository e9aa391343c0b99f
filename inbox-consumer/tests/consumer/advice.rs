//! The guide's advice for the status 429.

use std::time::Duration;

use inbox_core::{BoxError, Error, Message};
use tokio::time::Instant;

use crate::store::{Setup, Tx, write};

fn check(status: u16, retry_after: Duration) -> Result<(), BoxError> {
    match status {
        200 => Ok(()),
        202 => Err(Error::postpone(Duration::from_secs(60), "the export is not ready").into()),
        429 => Err(Error::postpone(retry_after.max(Duration::from_secs(1)), "too many requests").into()),
        _ => Err(format!("the status is {status}").into()),
    }
}

#[test]
fn guide_has_the_tested_function() {
    let function = |text: &'static str| text.split_once("\nfn check(").unwrap().1.split_once("\n}").unwrap().0;
    let guide = include_str!("../../../docs/src/consumer.md");
    assert_eq!(function(guide), function(include_str!("advice.rs")));
}

#[tokio::test(start_paused = true)]
async fn rate_limit_of_two_minutes_makes_no_dead_letter_and_no_flood() {
    for retry_after in [0, 1, 30].map(Duration::from_secs) {
        let (setup, end) = (Setup::new(), Instant::now() + Duration::from_secs(120));
        setup.publish(["one"]);
        let calls = parking_lot::Mutex::new(0);
        let counts = setup.consumer().run(async |tx: &mut Tx, message: &Message| {
            *calls.lock() += 1;
            write(tx, message);
            check(if Instant::now() < end { 429 } else { 200 }, retry_after)
        });
        let counts = counts.await.unwrap();
        assert_eq!((counts.processed, counts.dead), (1, 0), "{retry_after:?}");
        assert!(*calls.lock() <= 121);
    }
}
