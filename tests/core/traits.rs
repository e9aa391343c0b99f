//! How stores can implement the traits, and what the default methods do.

use std::collections::VecDeque;
use std::future::pending;
use std::marker::PhantomData;
use std::sync::Mutex;

use inbox_core::{
    Claim, ClaimIn, ConsumerGroup, Delivery, Error, ErrorKind, Inbox, InboxStore, Key, MessageId, Outcome, Processed,
    Purge, Purged, Record, Result, Upkeep, async_trait, blocking,
};

use crate::store::{Tx, bill, id, ids, inbox};

/// A store that implements only the required methods. Every message is new.
#[derive(Default)]
pub(crate) struct Minimal {
    pub(crate) claimed: Mutex<Vec<Delivery>>,
    /// What `find` returns. If this is `None`, `find` hangs.
    pub(crate) found: Option<Result<Option<Record>>>,
    /// The results of the next purges. Later purges find nothing to delete.
    pub(crate) purges: Mutex<VecDeque<Result<Purged>>>,
}

pub(crate) struct OwnTx;

/// A driver's transaction, which borrows its connection.
struct DriverTx<'c>(PhantomData<&'c mut ()>);

#[async_trait]
impl InboxStore for Minimal {
    type Tx = OwnTx;

    async fn try_claim(&self, _: &mut OwnTx, _: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        self.claimed.lock().unwrap().push(delivery);
        Ok(Claim::New)
    }
}

#[async_trait]
impl<'c> ClaimIn<DriverTx<'c>> for Minimal {
    async fn claim_in(&self, _: &mut DriverTx<'c>, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        self.try_claim(&mut OwnTx, group, delivery).await
    }

    /// Returns one answer too few.
    async fn claim_batch_in(&self, _: &mut DriverTx<'c>, _: &ConsumerGroup, all: &[Delivery]) -> Result<Vec<Claim>> {
        Ok(vec![Claim::New; all.len() - 1])
    }
}

#[async_trait]
impl Upkeep for Minimal {
    async fn setup(&self) -> Result<()> {
        Ok(())
    }

    async fn find(&self, _: &Key) -> Result<Option<Record>> {
        match &self.found {
            Some(found) => found.clone(),
            None => pending().await,
        }
    }

    async fn forget(&self, _: &Key) -> Result<bool> {
        Ok(false)
    }

    async fn purge(&self, _: &Purge) -> Result<Purged> {
        let next = self.purges.lock().unwrap().pop_front();
        next.unwrap_or(Ok(Purged::default()))
    }
}

#[tokio::test]
async fn a_store_gets_distinct_ids_in_ascending_order() {
    let inbox = Inbox::new(Minimal::default(), "billing").unwrap();
    let mut ids = ids(9);
    ids.sort();
    let batch: Vec<Delivery> = [3, 1, 3, 8, 0, 1, 3].map(|index: usize| ids[index].into()).into();
    let claims = inbox.try_claim_batch(&mut OwnTx, &batch).await.unwrap();
    assert_eq!(
        *inbox.store().claimed.lock().unwrap(),
        [0, 1, 3, 8].map(|index: usize| ids[index].into())
    );
    let new = claims.iter().map(|claim| matches!(claim, Ok(Claim::New)));
    assert_eq!(new.collect::<Vec<_>>(), [true, true, false, true, true, false, false]);
    assert_eq!(claims[2].as_ref().unwrap(), &Claim::Duplicate(Processed::default()));
}

#[tokio::test]
async fn a_wrong_number_of_answers_is_an_error() {
    let inbox = Inbox::new(Minimal::default(), "billing").unwrap();
    let batch: Vec<Delivery> = ids(4).into_iter().map(Delivery::new).collect();
    let error = inbox
        .try_claim_batch(&mut DriverTx(PhantomData), &batch)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Store);
    assert!(error.to_string().contains("3 answers for 4 claims"), "{error}");
    assert_eq!(inbox.counts().error, 4);
}

/// Compiles only if futures are `Send` for every lifetime of the driver's transaction and every capture of the handler.
#[tokio::test]
async fn claims_and_handlers_can_be_spawned() {
    let claims = Inbox::new(Minimal::default(), "billing").unwrap();
    let task = tokio::spawn(async move {
        let in_own = claims.is_duplicate(&mut OwnTx, id("m")).await?;
        Ok::<_, Error>(in_own || claims.is_duplicate(&mut DriverTx(PhantomData), id("m")).await?)
    });
    assert!(!task.await.unwrap().unwrap());

    let (inbox, order) = (inbox(), String::from("order-1"));
    let task = tokio::spawn(async move {
        let one = inbox.process(id(&order), async |tx| bill(tx, id(&order)).await).await;
        let handler = async |tx: &mut Tx, new: &[&MessageId]| {
            assert_eq!(new, [&id("order-2")], "after {order}");
            bill(tx, id("order-2")).await
        };
        let batch = vec![id(&order), id("order-2")];
        (one, inbox.process_batch(&batch, |id| *id, handler).await)
    });
    let (one, many) = task.await.unwrap();
    assert_eq!(one.unwrap(), Outcome::Processed(()));
    assert!(
        matches!(many[..], [Ok(Outcome::Duplicate(_)), Ok(Outcome::Processed(()))]),
        "{many:?}"
    );
}

#[tokio::test]
async fn blocking_returns_the_result_error_or_panic() {
    assert_eq!(blocking(|| Ok(7)).await.unwrap(), 7);
    let error = blocking::<()>(|| Err(Error::new(ErrorKind::Schema, "no table"))).await;
    assert_eq!(error.unwrap_err().kind(), ErrorKind::Schema);
    let panicked = tokio::spawn(blocking::<()>(|| panic!("a bug in the driver"))).await;
    assert_eq!(
        panicked.unwrap_err().into_panic().downcast_ref(),
        Some(&"a bug in the driver")
    );
}
