//! [`Gap`], a part of a required rule that the suite could not check because the fixture lacks a method.

use std::cell::Cell;

/// An optional `Fixture` method, or a setting of the store, that a required test needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hook {
    FailStatement,
    EndInHandler,
    ServerAddress,
    Sever,
    AdvanceClock,
    IsolationLevels,
    BeginAt,
    MakeOlder,
    ConnectNamed,
    LongestWait,
}

/// A check that did not run. A test with a gap is *not verified*, although it has not failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Gap {
    /// What can go wrong in production if the store has the bug that the check looks for.
    pub(crate) risk: &'static str,
    /// What the fixture's author must do to close the gap.
    pub(crate) fix: &'static str,
}

impl Gap {
    pub(crate) const fn new(hook: Hook, is_key_value: bool, risk: &'static str) -> Self {
        let fix = match (hook, is_key_value) {
            (Hook::FailStatement, true) => "call `KeyValueFixture::fail_statement_with`",
            (Hook::EndInHandler, true) => "call `KeyValueFixture::end_in_handler_with`",
            (Hook::ServerAddress | Hook::Sever, true) => "create the fixture with `KeyValueFixture::on_server`",
            (Hook::FailStatement, _) => "implement `Fixture::fail_statement`",
            (Hook::EndInHandler, _) => "implement `Fixture::end_in_handler`",
            (Hook::ServerAddress, _) => "implement `Fixture::server_address` and `Fixture::connect_through`",
            (Hook::Sever, _) => "implement `Fixture::sever`, or verify `network`, which covers this case too",
            (Hook::AdvanceClock, _) => "implement `Fixture::advance_clock`",
            (Hook::IsolationLevels, _) => "implement `Fixture::isolation_levels`, even if there is only one level",
            (Hook::BeginAt, _) => "implement `Fixture::begin_at`",
            (Hook::MakeOlder, _) => "implement `Fixture::make_older`",
            (Hook::ConnectNamed, _) => "implement `Fixture::connect_named`",
            (Hook::LongestWait, _) => "open the store with a `longest_wait` of at most 50 s in `Fixture::connect`",
        };
        Self { risk, fix }
    }
}

/// Tells the fixture's author how to declare that a rule cannot apply.
pub(crate) const HOW_TO_OPT_OUT: &str = "if a rule cannot apply to your database, give the reason in `Fixture::cannot` \
                                         or `KeyValueFixture::not_applicable`";

tokio::task_local! {
    static RAN_DEFAULT: Cell<bool>;
}

/// Runs a call of a `Fixture` method, and also returns whether the method's default implementation ran.
///
/// The results of `sever` and `begin_at` do not reveal this, and changing their signatures would break existing
/// fixtures. Their default implementations therefore call [`note_default`].
pub(crate) async fn detect_default<T>(call: impl Future<Output = T>) -> (T, bool) {
    let call = async { (call.await, RAN_DEFAULT.with(Cell::get)) };
    RAN_DEFAULT.scope(Cell::new(false), call).await
}

/// Tells an enclosing [`detect_default`], if there is one, that a default implementation is running.
pub(crate) fn note_default() {
    let _ = RAN_DEFAULT.try_with(|ran_default| ran_default.set(true));
}
