//! If many consumers process the same message at once, exactly one of them commits.

use crate::consumer::race;
use crate::context::{Check, Context};

pub(crate) async fn law(cx: &Context) -> Check {
    let mut connected = Vec::new();
    for _ in 0..3 {
        connected.push(cx.consumer("once").await?);
    }
    cx.case(
        "many consumers that process one message at once",
        "`try_claim` checks for a record and then inserts one, instead of relying on a unique key; or a commit that \
         loses the race returns Ok",
    );
    for _ in 0..cx.scale(5, 100) {
        for method in 0..2 {
            let consumers = connected.iter().cycle().take(cx.scale(8, 64));
            let consumers = consumers.map(|consumer| consumer.with_both_methods()[method].clone());
            race(consumers.collect(), cx.new_id()).await?;
        }
    }
    Ok(())
}
