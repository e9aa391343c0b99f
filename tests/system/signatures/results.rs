//! `signatures/mod.rs` compiles this file. Each line with a comment must give a warning that contains it.

use inbox::{BatchOptions, BoxError, Inbox, MemoryInbox, MemoryTx, MessageId, Routes, TestKit, Upkeep};

type Kit = TestKit<MemoryInbox, Routes<MemoryTx>>;

async fn handle(_: &mut MemoryTx, _: &[&MessageId]) -> Result<(), BoxError> {
    Ok(())
}

pub async fn ignores(inbox: Inbox<MemoryInbox>, ids: &[MessageId], kit: Kit) -> Result<(), BoxError> {
    let options = BatchOptions::new();
    inbox.process_batch(ids, |id| *id, handle).await; // only if its outcome allows it
    inbox.process_batch_with(options, ids, |id| *id, handle).await; // only if its outcome allows it
    inbox.check().await?; // call `is_healthy`
    inbox.check_without_limit().await?; // call `is_healthy`
    inbox.store().check().await?; // call `is_healthy`
    kit.deliver([]).await?; // check `failed` or `dead_letters`
    Ok(())
}
