//! [`Ui`], the page with its options.

use std::time::Duration;
use std::{fmt, io};

use axum::{Router, middleware};
use inbox_core::{ConsumerGroup, Inbox, Pending, Upkeep};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::app::App;
use crate::guard::{self, Access};
use crate::routes;

/// The page with options. [`router`](crate::router) and [`serve`](crate::serve) use the defaults.
///
/// ```
/// # use inbox_core::{Inbox, MemoryInbox};
/// # fn main() -> inbox_core::Result<()> {
/// # let inbox = Inbox::new(MemoryInbox::new(), "billing")?;
/// let page = inbox_ui::Ui::new(inbox).only_group("billing".parse()?).read_only().router();
/// # Ok(()) }
/// ```
#[must_use = "the page does nothing until it is mounted or served"]
pub struct Ui<S> {
    inbox: Inbox<S>,
    options: Options,
}

#[derive(Debug)]
pub(crate) struct Options {
    pub(crate) mode: Mode,
    /// The only group that exists for the page.
    pub(crate) group: Option<ConsumerGroup>,
    pub(crate) timeout: Duration,
}

/// Whether viewers can change messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    ReadWrite,
    ReadOnly,
}

impl<S: Upkeep + Pending> Ui<S> {
    /// Creates a page that shows and changes **all groups** of the inbox's store.
    pub fn new(inbox: Inbox<S>) -> Self {
        let options = Options {
            mode: Mode::ReadWrite,
            group: None,
            timeout: Duration::from_secs(5),
        };
        Self { inbox, options }
    }

    /// Leaves out the buttons that change messages or pause a group, and refuses their requests with the status 403.
    /// Viewers still see payloads and headers, and can export them.
    pub fn read_only(mut self) -> Self {
        self.options.mode = Mode::ReadOnly;
        self
    }

    /// Shows and changes only this group. Requests for other groups get the status 404.
    pub fn only_group(mut self, group: ConsumerGroup) -> Self {
        self.options.group = Some(group);
        self
    }

    /// Sets how long the page waits for a simple look-up in the store. The default is 5 seconds. Counts, searches and each
    /// batch of a change can take 2 minutes.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = timeout;
        self
    }

    /// Returns the page as a router to mount in your own axum service.
    ///
    /// **The router does not authenticate anyone.** Add your own authentication as a layer.
    pub fn router(self) -> Router {
        routes::all(App::new(self.inbox, self.options))
    }

    /// Serves the page until `shutdown` completes, as [`serve`](crate::serve) describes.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`serve`](crate::serve).
    pub async fn serve(
        self,
        listener: TcpListener,
        password: Option<String>,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<()> {
        /// Browsers keep connections open, so do not wait for all of them.
        const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);
        let access = Access::new(password.as_deref(), listener.local_addr()?.ip())?;
        let pages = self
            .router()
            .layer(middleware::from_fn_with_state(access, guard::check));
        let (stop, stopped) = oneshot::channel::<()>();
        let shutdown = async move {
            shutdown.await;
            drop(stop);
        };
        let server = axum::serve(listener, pages).with_graceful_shutdown(shutdown);
        tokio::select! {
            result = server => result,
            () = async { let _ = stopped.await; sleep(SHUTDOWN_GRACE).await } => Ok(()),
        }
    }
}

impl<S> fmt::Debug for Ui<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ui")
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}
