//! Test helpers that several packages share. Servers and proxies are in `inbox-test-servers`.

#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a panic fails the test")]

mod cancel;
mod distant_check;
mod gauge;
pub mod log_codes;
mod logs;
pub mod markdown;
mod one_message;
mod random;
pub mod source;
mod wait;

pub use cancel::cancel_at;
pub use distant_check::assert_few_round_trips;
pub use gauge::OutageGauge;
pub use logs::{Fields, Logs, all_events, events, has_code, set_subscriber, warnings};
pub use one_message::OneMessage;
pub use random::Random;
pub use wait::{Wait, eventually};
