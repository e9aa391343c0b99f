//! Applies a change in the background.

use std::pin::pin;
use std::sync::Arc;

use inbox_core::{Inbox, MessageId, Pending, PendingChange, Result, Selection, Upkeep};
use tokio::sync::watch;
use tracing::Instrument;

use crate::app::App;
use crate::patience::with_long_timeout;
use crate::recent::{Job, Stage};

/// Spawns a task that applies the change, and returns a channel with its progress. The channel closes once the change
/// has ended and the cached counts have been refreshed.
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
                tracing::warn!(
                    code = "ui_change_interrupted",
                    group = ?inbox.group().as_str(), error = format!("{error:#}"),
                    help = "Fix the cause in `error`. Check which messages remain before you repeat the change.",
                    "an operator's change in the web UI failed partway; only some of the selected messages may have \
                     been changed"
                );
                Stage::Failed(error)
            }
        };
        job.send_modify(|job| job.stage = stage);
        // Ignore errors: the cached counts just stay stale until they expire.
        let _ = app.refresh_counts(&inbox).await;
    };
    // Keep the current span, because the application's authentication layer may have recorded the user in it.
    tokio::spawn(task.in_current_span());
    progress
}

/// Applies the change in batches. The timeout restarts after each batch, because a bulk change can take arbitrarily
/// long.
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
