//! Tests that a `KeyValue` database follows the trait's rules. Also tests behavior of `KeyValueInbox` on that database
//! which the general laws cannot require of every store.

mod faults;
mod handlers;
pub(crate) mod rules;
mod support;
mod takes;
mod upkeep;

use self::support::open;
use crate::context::{Check, Context};

pub(super) async fn law(cx: &Context) -> Check {
    rules::check(cx).await?;
    let store = open(cx).await?;
    let consumer = cx.consumer("key_value").await?;
    faults::check(cx, &store, &consumer).await?;
    handlers::check(cx, &store, &consumer).await?;
    takes::check(cx, &store, &consumer).await?;
    upkeep::check(cx, &store, &consumer).await
}
