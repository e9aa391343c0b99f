//! Tests that a database follows the rules of the `KeyValue` trait. Also tests behavior that is specific to
//! `KeyValueInbox`, the store that runs on top of such a database.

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
