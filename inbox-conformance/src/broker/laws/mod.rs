//! Maps each broker law to its test.

mod acks;
mod failures;
mod log;
mod messages;
mod publishers;

use std::pin::Pin;

use super::context::{Checked, Context};
use super::fixture::Fixture;
use super::law::Law;

pub(super) fn check<F: Fixture>(law: Law, cx: &Context<F>) -> Pin<Box<dyn Future<Output = Checked> + Send + '_>> {
    match law {
        Law::Delivery => Box::pin(messages::delivery(cx)),
        Law::Limit => Box::pin(messages::limit(cx)),
        Law::Unacknowledged => Box::pin(acks::unacknowledged(cx)),
        Law::Acknowledged => Box::pin(acks::acknowledged(cx)),
        Law::AnyOrder => Box::pin(acks::any_order(cx)),
        Law::Nack => Box::pin(acks::nack(cx)),
        Law::Unlimited => Box::pin(acks::unlimited(cx)),
        Law::Extend => Box::pin(acks::extend(cx)),
        Law::Reconnect => Box::pin(failures::reconnect(cx)),
        Law::StaleReceipts => Box::pin(failures::stale_receipts(cx)),
        Law::BinaryHeaders => Box::pin(messages::binary_headers(cx)),
        Law::MissingId => Box::pin(messages::missing_id(cx)),
        Law::Crashes => Box::pin(failures::crashes(cx)),
        Law::Order => Box::pin(failures::order(cx)),
        Law::Publish => Box::pin(publishers::publish(cx)),
        Law::Rejection => Box::pin(publishers::rejection(cx)),
        Law::LogPositions => Box::pin(log::positions(cx)),
        Law::LogRead => Box::pin(log::read(cx)),
        Law::LogRanges => Box::pin(log::ranges(cx)),
        Law::LogFloor => Box::pin(log::floor(cx)),
        Law::LogClose => Box::pin(log::close(cx)),
        Law::LogNumbers => Box::pin(log::numbers(cx)),
        Law::LogDatabases => Box::pin(log::databases(cx)),
    }
}
