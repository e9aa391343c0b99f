//! A model of the protocol with two consumers, one message, and crashes at any time. The model checker tries all orders
//! of events.

use stateright::{Checker, Model, Property};

/// The state of the database, the broker and the consumers.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct State {
    is_acked: bool,
    deliveries: u8,
    has_record: bool,
    row: Option<Row>,
    last_token: u8,
    /// The consumer whose open transaction has inserted the record, or deleted the row.
    locked_by: Option<usize>,
    effects: u8,
    consumers: [Consumer; 2],
}

/// A pending message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Row {
    token: u8,
    attempts: u8,
    /// Whether its delay has passed or its lease has expired.
    is_due: bool,
    is_dead: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Consumer {
    Idle,
    /// Has looked for a record and found none. Only with [`Protocol::looks_first`].
    Looked,
    /// Runs the handler in a transaction that has claimed the message.
    Claimed,
    /// The handler failed, and the transaction is rolled back. The store must take the message over.
    Failed,
    /// The commit succeeded.
    MustAck,
    /// Has taken the message from the store, under a lease with this token.
    Leased(u8),
    /// Runs the handler in a transaction that has deleted the row with this token.
    Settled(u8),
    /// The handler failed, and the rollback has restored the row.
    FailedUnderLease(u8),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Event {
    /// A lease expires, or the pause after a failure ends.
    TimePasses,
    OperatorRetries,
    Crash(usize),
    Step(usize),
    HandlerFails(usize),
    Renew(usize),
}

struct Protocol {
    /// Whether consumers look for a record first and insert it later, without a unique key.
    looks_first: bool,
}

const ATTEMPTS: u8 = 2;

impl Protocol {
    /// Makes the next step of a consumer. Returns `None` if it must wait or has nothing to do.
    fn step(&self, state: &mut State, own: usize) -> Option<Consumer> {
        let is_free = state.locked_by.is_none();
        Some(match state.consumers[own] {
            Consumer::Failed | Consumer::Leased(_) | Consumer::FailedUnderLease(_) if !is_free => return None,
            Consumer::Idle => match state.row {
                Some(row) if row.is_due && !row.is_dead && is_free => {
                    state.last_token += 1;
                    let (token, attempts) = (state.last_token, row.attempts + 1);
                    state.row = Some(Row {
                        token,
                        attempts,
                        is_due: false,
                        ..row
                    });
                    Consumer::Leased(token)
                }
                _ if state.is_acked || state.deliveries == 3 => return None,
                _ if state.has_record => {
                    state.deliveries += 1;
                    Consumer::MustAck
                }
                _ if self.looks_first => {
                    state.deliveries += 1;
                    Consumer::Looked
                }
                _ if is_free => {
                    state.deliveries += 1;
                    state.locked_by = Some(own);
                    Consumer::Claimed
                }
                _ => return None,
            },
            Consumer::Looked => Consumer::Claimed,
            Consumer::Claimed => {
                state.has_record = true;
                state.effects += 1;
                state.locked_by = None;
                Consumer::MustAck
            }
            // Claim the message again, and park it in the same transaction.
            Consumer::Failed => {
                if !state.has_record {
                    state.has_record = true;
                    state.row = Some(Row {
                        token: state.last_token,
                        attempts: 1,
                        is_due: false,
                        is_dead: false,
                    });
                }
                Consumer::MustAck
            }
            Consumer::MustAck => {
                state.is_acked = true;
                Consumer::Idle
            }
            Consumer::Leased(token) if state.row.is_some_and(|row| row.token == token) => {
                state.locked_by = Some(own);
                Consumer::Settled(token)
            }
            // The lease was lost.
            Consumer::Leased(_) => Consumer::Idle,
            Consumer::Settled(_) => {
                state.row = None;
                state.effects += 1;
                state.locked_by = None;
                Consumer::Idle
            }
            Consumer::FailedUnderLease(token) => {
                if let Some(row) = state.row.as_mut().filter(|row| row.token == token) {
                    state.last_token += 1;
                    *row = Row {
                        token: state.last_token,
                        is_due: false,
                        is_dead: row.attempts >= ATTEMPTS,
                        ..*row
                    };
                }
                Consumer::Idle
            }
        })
    }
}

impl Model for Protocol {
    type State = State;
    type Action = Event;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            is_acked: false,
            deliveries: 0,
            has_record: false,
            row: None,
            last_token: 0,
            locked_by: None,
            effects: 0,
            consumers: [Consumer::Idle; 2],
        }]
    }

    fn actions(&self, _: &State, events: &mut Vec<Event>) {
        events.extend([Event::TimePasses, Event::OperatorRetries]);
        for own in 0..2 {
            events.extend([
                Event::Crash(own),
                Event::Step(own),
                Event::HandlerFails(own),
                Event::Renew(own),
            ]);
        }
    }

    fn next_state(&self, before: &State, event: Event) -> Option<State> {
        let mut state = before.clone();
        match event {
            Event::TimePasses => state.row.as_mut()?.is_due = true,
            Event::OperatorRetries => {
                let row = state.row.as_mut().filter(|row| row.is_dead)?;
                *row = Row {
                    attempts: 0,
                    is_due: true,
                    is_dead: false,
                    ..*row
                };
            }
            Event::Step(own) => state.consumers[own] = self.step(&mut state, own)?,
            Event::Renew(own) => match state.consumers[own] {
                Consumer::Leased(token) => state.row.as_mut().filter(|row| row.token == token)?.is_due = false,
                _ => return None,
            },
            Event::Crash(own) | Event::HandlerFails(own) => {
                state.consumers[own] = match (event, state.consumers[own]) {
                    (Event::Crash(_), _) => Consumer::Idle,
                    (_, Consumer::Claimed) => Consumer::Failed,
                    (_, Consumer::Settled(token)) => Consumer::FailedUnderLease(token),
                    _ => return None,
                };
                // The database rolls back.
                state.locked_by = state.locked_by.filter(|holder| *holder != own);
            }
        }
        (state != *before && state.last_token < 7).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("at most one effect", |_, state: &State| state.effects <= 1),
            Property::always("no message is lost", |_, state: &State| {
                !state.is_acked || state.effects == 1 || state.row.is_some()
            }),
            Property::sometimes("a retry succeeds", |_, state: &State| {
                state.effects == 1 && state.last_token > 2
            }),
            Property::sometimes("it becomes a dead letter", |_, state: &State| {
                state.row.is_some_and(|row| row.is_dead)
            }),
        ]
    }
}

#[test]
fn message_has_one_effect_and_is_never_lost() {
    let checker = Protocol { looks_first: false }.checker().spawn_bfs().join();
    checker.assert_properties();
    assert!(checker.unique_state_count() > 1_000, "{}", checker.unique_state_count());
}

#[test]
fn looking_for_a_record_before_inserting_it_duplicates_effects() {
    let checker = Protocol { looks_first: true }.checker().spawn_bfs().join();
    let found = checker.discovery("at most one effect");
    assert!(found.is_some());
}
