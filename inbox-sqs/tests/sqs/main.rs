//! Tests with a scripted endpoint that plays AWS where the emulators differ from its documentation. They need no server, and
//! their clock is simulated.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod attributes;
mod endpoint;
mod failures;
mod lambda;
mod publishing;
mod requests;
mod settings;
mod support;
mod topic;
mod visibility;

use inbox_test_aws as aws;
