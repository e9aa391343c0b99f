//! Tests with a scripted endpoint that plays AWS where the emulators differ from its documentation. They need no server, and
//! their clock is simulated.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

#[path = "../../../tests/support/aws.rs"]
mod aws;
mod endpoint;
mod failures;
mod publishing;
mod requests;
mod settings;
mod support;
mod visibility;
