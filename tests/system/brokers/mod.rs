//! Tests that are the same on each broker. `tests/system/on_kafka.rs` runs them on Kafka.

pub(crate) mod checkpoints;
pub(crate) mod crashes;
pub(crate) mod examples;
pub(crate) mod orders;
mod stores;
mod worker;

/// Creates a module with all tests, and with the further ones that are named. `$orders` returns new [`orders::Orders`].
macro_rules! tests {
    ($name:ident, $orders:ident $(, $module:ident::$test:ident)*) => {
        mod $name {
            $crate::brokers::tests! {
                @each $orders:
                examples::sample_gives_the_right_invoices,
                examples::failed_events_are_retried,
                examples::each_store_gets_the_right_totals_and_emits_each_invoice_once,
                examples::untidy_files_and_missing_streams_are_handled,
                crashes::message_that_kills_its_process_becomes_a_dead_letter,
                crashes::thirty_restarts_during_a_database_outage_lose_nothing
                $(, $module::$test)*
            }
        }
    };
    (@each $orders:ident: $($module:ident::$test:ident),*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $test() {
            $crate::brokers::$module::$test($crate::brokers::orders::Orders::$orders).await;
        }
    )*};
}
pub(crate) use tests;
