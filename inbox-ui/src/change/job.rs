//! Applies a change in the background.

use std::pin::pin;
use std::sync::Arc;

use inbox_core::{Inbox, MessageId, Pending, PendingChange, Result, Selection, Upkeep};
use tokio::sync::watch;
use tracing::Instrument;

use crate::app::App;
use crate::patience::with_long_timeout;
use crate::recent::{Job, Stage};

/// Starts a change. The channel is closed when it has ended, and the shared counts are up to date.
pub(super) fn start<S: Upkeep + Pending>(
    app: Arc<App<S>>,
    inbox: Inbox<S>,
    change: PendingChange,
    selection: Selection,
) -> watch::Receiver<Job> {
    let (job, progress) = watch::channel(Job {
        selected: selection.len() as u64,
        changed: 0,
        stage: Stage::Running,
    });
    let task = async move {
        let stage = match apply(&inbox, change, &selection, &job).await {
            Ok(changed) => Stage::Done(app.selections.add(inbox.group(), changed.len(), Arc::new(changed))),
            Err(error) => {
                tracing::warn!(group = ?inbox.group().as_str(), error = format!("{error:#}"), "an operator's change was interrupted");
                Stage::Failed(error)
            }
        };
        job.send_modify(|job| job.stage = stage);
        // If this fails, the numbers are only a little late.
        let _ = app.refresh_counts(&inbox).await;
    };
    // The span of the service's authentication can say who made the change.
    tokio::spawn(task.in_current_span());
    progress
}

/// Limits the time for each batch, because the whole change can take any time.
async fn apply<S: Pending>(
    inbox: &Inbox<S>,
    change: PendingChange,
    selection: &Selection,
    job: &watch::Sender<Job>,
) -> Result<Selection> {
    let mut batches = job.subscribe();
    let count = |ids: &[MessageId]| job.send_modify(|job| job.changed += ids.len() as u64);
    let mut applied = pin!(async {
        match change {
            PendingChange::Restore => inbox.restore(selection, count).await,
            change => inbox.apply(change, selection, count).await,
        }
    });
    loop {
        tokio::select! {
            changed = with_long_timeout(&mut applied) => return changed,
            _ = batches.changed() => {}
        }
    }
}
