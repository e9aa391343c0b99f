//! [`Watchdog`]: receives OS signals, and exits the process if graceful shutdown hangs.
//!
//! Code that blocks its thread cannot be cancelled. It can prevent the application's runtime from handling signals, and
//! the runtime waits for it when `main` returns. The watchdog therefore has its own thread and runtime.

use std::io;
use std::process::exit;
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream;
use inbox_core::{Error, ErrorKind, Result};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::probes::Probes;
use super::signals::{Signal, Signals};
use super::stopping::total_shutdown_timeout;

/// How long the process has to exit by itself after the shutdown deadline or a second signal.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

const TICK: Duration = Duration::from_millis(100);

pub(super) struct Watchdog {
    pub(super) probes: Probes,
    /// Zero without a server.
    pub(super) server_timeout: Duration,
    /// Has a nonzero strong count until the service and all its spawned tasks are dropped.
    pub(super) service: Weak<()>,
}

impl Watchdog {
    /// Spawns the watchdog thread, waits until its signal handlers are installed, and returns the signals that it
    /// forwards.
    pub(super) fn start(self) -> Result<Signals> {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let (report, started) = std::sync::mpsc::channel();
        let thread = move || {
            let run = || {
                tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()?
                    .block_on(async {
                        let signals = Signals::from_os()?;
                        let _ = report.send(Ok(()));
                        self.watch(signals, &sender).await;
                        Ok(())
                    })
            };
            if let Err(error) = run() {
                let _ = report.send(Err(error));
            }
        };
        let text = "cannot listen for signals; give the service its shutdown with `until`";
        std::thread::Builder::new()
            .name("inbox-signals".into())
            .spawn(thread)
            .and_then(|_| started.recv().map_err(io::Error::other)?)
            .map_err(|error| Error::new(ErrorKind::Unsupported, text).with_source(error))?;
        Ok(Signals::new(stream::poll_fn(move |context| {
            receiver.poll_recv(context)
        })))
    }

    /// Forwards signals to the service, and exits the process if the shutdown misses its deadline.
    ///
    /// Returns if the service stops without having received a signal. The application may then want to keep running, so
    /// the watchdog must no longer exit the process.
    async fn watch(&self, mut signals: Signals, service: &mpsc::UnboundedSender<Signal>) {
        let (has_signal, first_signal) = (AtomicBool::new(false), tokio::sync::Notify::new());
        let second_signal = async {
            let _ = service.send(signals.next().await);
            has_signal.store(true, Ordering::Relaxed);
            first_signal.notify_one();
            let second = signals.next().await;
            let _ = service.send(second);
            sleep(GRACE_PERIOD).await;
            tracing::error!(
                code = "exit_forced_by_signal",
                help = "For a graceful shutdown, send only one signal. If the shutdown hangs, look for code that \
                        blocks its thread.",
                "still running after a second stop signal, so the process exits now; another instance will process \
                 unfinished messages"
            );
            // Use the conventional exit code for the signal: 128 plus its number.
            exit(if second == Signal::Terminate { 143 } else { 130 })
        };
        let deadline = async {
            tokio::select! {
                biased;
                () = first_signal.notified() => {}
                () = self.probes.shutdown.cancelled() => {}
                () = service.closed() => return,
            }
            let deadline = Instant::now() + total_shutdown_timeout(&self.probes, self.server_timeout) + GRACE_PERIOD;
            while self.service.strong_count() > 0 || self.probes.has_running_handler() {
                if Instant::now() >= deadline {
                    tracing::error!(
                        code = "exit_forced_by_deadline",
                        help = "Look for a handler or task that blocks its thread, and move that work to \
                                `spawn_blocking`.",
                        "blocking code outlasted the shutdown deadline, so the process exits now; another instance \
                         will process unfinished messages"
                    );
                    exit(1);
                }
                sleep(TICK).await;
            }
            // The service has stopped, but unrelated blocking code may still keep the process from exiting. If a signal
            // asked for the exit, keep the watchdog alive so that a second signal can force it.
            if has_signal.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            () = second_signal => {}
            () = deadline => {}
        }
    }
}
