//! Tests that when a connection breaks, its transaction is stored completely or not at all, and `commit` does not
//! misreport the outcome.

use inbox_core::{Claim, Error, ErrorKind, MessageId, Result};

use crate::applicability::is_embedded;
use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, Problem, UNKNOWN_CAUSE, describe, effect_of, expect};
use crate::erased::Tx;
use crate::gap::Hook;
use crate::proxy::{Cut, Loss, Proxy};

const RISK: &str = "after a broken connection, half of a transaction is stored, or a lost commit is acked";

/// The maximum number of effects per transaction. We limit it because each effect costs a round trip.
const MAX_EFFECTS: usize = 130;

/// An upper bound on the number of requests that one claim sends.
const MAX_CLAIM_REQUESTS: usize = 5;

/// The size of a test transaction. It claims `messages` messages and makes `early_effects` handler writes before we
/// start trying to cut its connection.
#[derive(Clone, Copy)]
struct Shape {
    messages: usize,
    early_effects: usize,
    /// The number of handler writes just before the commit. The proxy cuts the connection during these writes or during
    /// the commit.
    late_effects: usize,
    /// We repeat the transaction, cutting the connection at the first request, then at the second, and so on. This is
    /// the maximum number of repetitions.
    max_requests: usize,
}

struct Network {
    proxy: Proxy,
    behind_proxy: Consumer,
    direct: Consumer,
}

pub(crate) async fn law(cx: &Context) -> Check {
    let Some(server) = cx.fixture().server_address() else {
        cx.needs(!is_embedded(cx).await?, "the database is embedded")?;
        return Err(cx.cannot_verify(Hook::ServerAddress, RISK));
    };
    cx.case("a store that connects through a proxy", UNKNOWN_CAUSE);
    let direct = cx.consumer("network").await?;
    let proxy = Proxy::start(server).await;
    let proxy = proxy.map_err(|error| Problem::new("a free port on 127.0.0.1", error))?;
    let store = cx.fixture().connect_through(proxy.address).await?;
    store.setup().await?;
    let network = Network {
        proxy,
        behind_proxy: cx.consumer_of(store, "network"),
        direct,
    };
    let small = Shape {
        messages: 1,
        early_effects: 1,
        late_effects: 1,
        max_requests: 20,
    };
    for shape in [small, network.largest().await?] {
        for loss in [Loss::Request, Loss::EndOfRequest, Loss::Response] {
            network.cut_each_request(shape, loss).await?;
        }
    }
    for consumer in network.behind_proxy.with_both_methods() {
        network.cut_during_claim(&consumer).await?;
    }
    Ok(())
}

impl Network {
    /// Cuts the connection at each request of a claim. The message is new, so the result must never be `Duplicate`.
    async fn cut_during_claim(&self, consumer: &Consumer) -> Check {
        let cx = &consumer.cx;
        for after_requests in 0..MAX_CLAIM_REQUESTS {
            let (id, number) = (cx.new_id(), after_requests + 1);
            cx.case(
                format!("message {id}, whose connection breaks during its claim"),
                "the claim treats a failed statement as a duplicate, so an outage loses messages. Return the error",
            );
            let mut tx = consumer.begin().await?;
            cx.step(format!(
                "claimed the message with {}; the proxy dropped request {number}",
                consumer.method()
            ));
            let loss = Loss::Request;
            self.proxy.plan(Cut { after_requests, loss });
            let claim = consumer.try_claim(&mut tx, id.into()).await;
            let is_cut = self.proxy.cancel_cut().is_none();
            // Ignore rollback errors, because the connection may be gone.
            let _ = consumer.store.rollback(tx).await;
            let is_duplicate = claim.is_ok_and(|claim| claim.is_duplicate());
            expect(!is_duplicate, "an error, New or InFlight", "Duplicate")?;
            if !is_cut {
                break;
            }
        }
        Ok(())
    }

    /// Finds a large transaction that the store accepts, by halving the size until a commit succeeds. This ignores the
    /// store's stated batch limit, because a store that accepts a larger transaction must still commit it atomically.
    async fn largest(&self) -> Check<Shape> {
        let cx = &self.direct.cx;
        let mut messages = cx.scale(520, 5_200);
        loop {
            let shape = Shape {
                messages,
                early_effects: messages.min(MAX_EFFECTS),
                late_effects: 0,
                max_requests: cx.scale(3, 20),
            };
            cx.step(format!("committed {messages} messages in one transaction"));
            let attempt = || async {
                let committed = async {
                    let tx = self.begin(shape, &cx.new_ids(messages)).await?;
                    self.behind_proxy.store.commit(tx).await
                };
                match committed.await {
                    Err(error) if error.kind() == ErrorKind::InvalidInput && messages > 1 => Ok(false),
                    committed => committed.map(|()| true),
                }
            };
            if cx.retry(attempt).await? {
                return Ok(shape);
            }
            messages /= 2;
        }
    }

    async fn cut_each_request(&self, shape: Shape, loss: Loss) -> Check {
        let cx = &self.direct.cx;
        let moment = match loss {
            Loss::Request => "before the server received",
            Loss::EndOfRequest => "in the middle of",
            Loss::Response => "after the server received",
        };
        for after_requests in 0..shape.max_requests {
            let ids = cx.new_ids(shape.messages);
            let number = after_requests + 1;
            cx.case(
                format!("a transaction with {} message(s) whose connection breaks", ids.len()),
                UNKNOWN_CAUSE,
            );
            cx.step(format!(
                "claimed the messages, and wrote {} effect(s)",
                shape.early_effects
            ));
            let tx = cx.retry(|| self.begin(shape, &ids)).await?;
            cx.step(format!(
                "wrote {} more effect(s) and committed; the proxy cut the connection {moment} request {number} of \
                 this step",
                shape.late_effects
            ));
            self.proxy.plan(Cut { after_requests, loss });
            let result = self.end(shape, tx, ids[0]).await;
            let is_cut = self.proxy.cancel_cut().is_none();
            self.verify(shape, &ids, result).await?;
            if !is_cut {
                return expect(after_requests > 0, "at least one request through the proxy", "none").because(
                    "the store bypasses the proxy, for example because its driver discovers cluster nodes; or \
                     `commit` does not wait for the server",
                );
            }
        }
        Ok(())
    }

    /// Runs the part of the transaction before the connection is cut: claims `ids`, and makes `shape.early_effects`
    /// handler writes. All writes are named after `ids[0]`, so that one `count_effects` call counts them all.
    async fn begin(&self, shape: Shape, ids: &[MessageId]) -> Result<Tx> {
        let (mut tx, _) = claim(&self.behind_proxy, ids).await?;
        for _ in 0..shape.early_effects {
            self.behind_proxy
                .store
                .fixture
                .write_effect(&mut tx, &effect_of(ids[0]))
                .await?;
        }
        Ok(tx)
    }

    async fn end(&self, shape: Shape, mut tx: Tx, first: MessageId) -> Result<()> {
        let store = &self.behind_proxy.store;
        for _ in 0..shape.late_effects {
            if let Err(error) = store.fixture.write_effect(&mut tx, &effect_of(first)).await {
                // Ignore rollback errors, because the connection is already gone.
                let _ = store.rollback(tx).await;
                return Err(Error::new(ErrorKind::Unavailable, "writing an effect failed").with_source(error));
            }
        }
        store.commit(tx).await
    }

    async fn verify(&self, shape: Shape, ids: &[MessageId], result: Result<()>) -> Check {
        let cx = &self.direct.cx;
        let description = result.as_ref().map_or_else(describe, |()| "Ok".into());
        cx.step(format!("got {description}"));
        cx.step("another consumer claimed the messages, and counted the effects");
        let records = cx.retry(|| self.count_duplicates(ids)).await?;
        let effects = cx.fixture().count_effects(&effect_of(ids[0])).await?;
        let written = (shape.early_effects + shape.late_effects) as u64;
        let found = format!("{records} of {} records, and {effects} of {written} effects", ids.len());

        expect(effects <= written, "each effect to be stored at most once", &found)
            .because("the store or its driver resends a request that the server has already executed")?;
        let is_stored = (records, effects) == (ids.len(), written);
        expect(
            is_stored || (records, effects) == (0, 0),
            "either the whole transaction or none of it to be stored",
            &found,
        )
        .because("the transaction is committed in pieces, or continues on a new connection after the old one broke")?;
        match result {
            Ok(()) => expect(
                is_stored,
                "the whole transaction to be stored, because `commit` returned Ok",
                found,
            )
            .because("`commit` returns Ok although its outcome is unknown; return `ErrorKind::OutcomeUnknown`"),
            Err(error) if is_stored => expect(
                error.kind() == ErrorKind::OutcomeUnknown,
                "nothing to be stored, because the error says that the commit failed",
                found,
            )
            .because(
                "the store assumes that a commit without a reply was rolled back; return `ErrorKind::OutcomeUnknown`",
            ),
            Err(error) => expect(error.is_retryable(), "a retryable error", description).because(
                "the store reports a broken connection as neither `Unavailable` nor `OutcomeUnknown`, so an outage \
                 uses up the message's attempts",
            ),
        }
    }

    /// Counts how many of `ids` are recorded as processed, over a connection that bypasses the proxy.
    ///
    /// The cut connection's commit could still reach the server after we count. To prevent that, we count by claiming
    /// the ids and committing, which makes a late commit of the same ids fail.
    async fn count_duplicates(&self, ids: &[MessageId]) -> Result<usize> {
        let (tx, claims) = claim(&self.direct, ids).await?;
        self.direct.store.commit(tx).await?;
        Ok(claims.iter().filter(|claim| claim.is_duplicate()).count())
    }
}

/// Begins a transaction and claims `ids`. Returns a retryable error if any of them is still in flight in another
/// transaction.
async fn claim(consumer: &Consumer, ids: &[MessageId]) -> Result<(Tx, Vec<Claim>)> {
    let mut tx = consumer.store.begin().await?;
    let claims = consumer.try_claim_batch(&mut tx, ids).await?;
    if claims.iter().any(Claim::is_in_flight) {
        consumer.store.rollback(tx).await?;
        return Err(Error::new(
            ErrorKind::InFlight,
            "the transaction with the broken connection still holds its claims",
        ));
    }
    Ok((tx, claims))
}
