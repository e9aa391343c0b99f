//! `inbox exec`

use std::convert::Infallible;
use std::ffi::OsString;
use std::fmt;
use std::io::{self, IsTerminal, stdin};
use std::os::unix::process::{CommandExt, ExitStatusExt, parent_id};
use std::process::ExitStatus;
use std::time::Duration;

use inbox::store::internal::begin_own;
use inbox::{Acquired, Error, ErrorKind, Inbox, Lease, MessageId, Outcome, RetryPolicy};
use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process_group};
use tokio::process::{Child, Command};

use crate::args::Exec;
use crate::failure::code::EXEC_FAILED;
use crate::failure::{Failure, Result};
use crate::interrupts::Interrupts;
use crate::session::{Session, Store, note};
use crate::shell::quote;
use crate::text::{echo, time};

/// The exit code if another process is already running the command (`EX_TEMPFAIL` in sysexits.h).
const IN_PROGRESS: u8 = 75;

/// The exit code of a command that ended because of SIGTERM.
const TERMINATED: u8 = 128 + 15;

/// How long the command has to exit after SIGTERM before we send SIGKILL.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// A hidden first argument that tells a child `inbox` process to `exec` the user's command. See [`become_command`].
const BECOME_COMMAND_ARG: &str = "become-command";

pub(crate) async fn exec<S: Store>(session: &Session<S>, options: &Exec) -> Result<()> {
    let group = session.group.as_ref().map_or("exec", |group| group.as_str());
    let inbox = session.inbox.for_group(group)?;
    let mut interrupts = Interrupts::new()?;
    let backoff = RetryPolicy::default().with_pauses(Duration::from_millis(50), Duration::from_secs(1));
    let mut attempts = 0;
    while let Some(retry_after) = run_once(&inbox, options, &mut interrupts).await? {
        if options.no_wait {
            return Err(Failure::new(IN_PROGRESS, "another process is running the command"));
        }
        if attempts == 0 {
            note("another process is running the command; waiting for its result");
        }
        attempts += 1;
        tokio::select! {
            () = tokio::time::sleep(retry_after.min(backoff.pause_after(attempts))) => {}
            code = interrupts.next() => return Err(Failure::silent(code)),
        }
    }
    Ok(())
}

/// Runs the user's command, unless it has already succeeded. A lease (an expiring lock in the store) keeps other
/// processes from running the command at the same time.
///
/// If another process has the lease, returns the maximum time to wait before trying again.
async fn run_once<S: Store>(inbox: &Inbox<S>, options: &Exec, interrupts: &mut Interrupts) -> Result<Option<Duration>> {
    let mut running = None;
    let mut succeeded = false;
    let work = async |lease: Lease| {
        let command = running.insert(RunningCommand::start(options, lease).map_err(RunError::NotStarted)?);
        let result = tokio::select! {
            status = command.child.wait() => match status.map_err(RunError::NotStarted)? {
                status if status.success() => Ok(()),
                status => Err(RunError::Failed(status)),
            },
            code = interrupts.next() => {
                command.terminate().await;
                Err(RunError::Interrupted(code))
            }
        };
        running = None;
        succeeded = result.is_ok();
        result.map_err(Error::from)
    };
    let record = async |_: &mut S::Tx, (): &()| Ok::<_, Infallible>(());
    let outcome = inbox.process_leased(options.id.id, options.lease, work, record).await;
    if outcome
        .as_ref()
        .is_err_and(|error| error.downcast_ref::<RunError>().is_some())
    {
        // The command failed, so remove its lease from the store. Ignore errors: the lease's row then just stays until
        // the next run.
        let _ = delete_lease(inbox, options.id.id).await;
    }
    match outcome {
        Ok(Outcome::Processed(())) => Ok(None),
        Ok(Outcome::Duplicate(processed)) => {
            let at = processed.at.map_or_else(String::new, |at| format!(" at {}", time(at)));
            note(&format!(
                "the command has already succeeded{at}, so it did not run again"
            ));
            Ok(None)
        }
        Ok(Outcome::InFlight(_)) if succeeded => Err(Failure::new(
            EXEC_FAILED,
            "the command has succeeded, but its lease had expired, so another process may run it again; use a longer \
             --lease",
        )),
        Ok(Outcome::InFlight(in_flight)) => match running {
            None => Ok(Some(in_flight.retry_after.unwrap_or(Duration::MAX))),
            Some(mut command) => {
                command.terminate().await;
                Err(Failure::new(
                    TERMINATED,
                    "terminated the command, because its lease was lost, and another process may run it",
                ))
            }
        },
        Err(error) => Err(match error.downcast_ref() {
            Some(RunError::Failed(status)) => Failure::silent(exit_code(*status)),
            Some(RunError::Interrupted(code)) => Failure::new(*code, "interrupted; terminated the command"),
            Some(RunError::NotStarted(error)) => {
                Failure::new(EXEC_FAILED, format!("could not run the command: {error}"))
            }
            None if succeeded => Failure::new(
                EXEC_FAILED,
                format!("the command has succeeded, but this could not be recorded, so it will run again: {error}"),
            ),
            None => Failure {
                code: EXEC_FAILED,
                ..error.into()
            },
        }),
    }
}

/// Deletes the row that stored the lease of a failed run. If the row stayed, other `inbox` commands would show the run
/// as a pending message.
async fn delete_lease<S: Store>(inbox: &Inbox<S>, id: MessageId) -> inbox::Result<()> {
    let (store, key) = (inbox.store(), inbox.key(id));
    // Only the current lease holder may delete the row (with `settle_batch`). Our lease ended when the command failed,
    // so we acquire a new one. If another process has started the command in the meantime, we get no lease and leave
    // the row alone.
    if let Acquired::Leased(lease) = store.acquire(&key, GRACE_PERIOD).await? {
        let mut tx = begin_own(store).await?;
        store.settle_batch(&mut tx, key.group(), &[lease]).await?;
        store.commit(tx).await?;
    }
    Ok(())
}

/// Why a command did not succeed.
#[derive(Debug)]
enum RunError {
    NotStarted(io::Error),
    Failed(ExitStatus),
    /// `inbox exec` received a signal. Contains the exit code for that signal.
    Interrupted(u8),
}

impl fmt::Display for RunError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotStarted(error) => write!(f, "could not run the command: {error}"),
            Self::Failed(status) => write!(f, "the command failed: {status}"),
            Self::Interrupted(_) => f.write_str("`inbox exec` was interrupted"),
        }
    }
}

impl std::error::Error for RunError {}

impl From<RunError> for Error {
    fn from(error: RunError) -> Self {
        Self::new(ErrorKind::Handler, error.to_string()).with_source(error)
    }
}

fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| Some(128 + status.signal()?));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(EXEC_FAILED)
}

/// The child process that runs the user's command.
struct RunningCommand {
    child: Child,
    pid: Pid,
    /// Whether the command runs in its own process group, in which case our signals also reach its subprocesses.
    has_group: bool,
}

impl RunningCommand {
    /// Spawns another `inbox` process, which then replaces itself with the user's command (see [`become_command`]).
    fn start(options: &Exec, lease: Lease) -> io::Result<Self> {
        // `/proc/self/exe` still works if an upgrade has replaced our executable on disk.
        let program = if cfg!(target_os = "linux") {
            "/proc/self/exe".into()
        } else {
            std::env::current_exe()?
        };
        let mut command = Command::new(program);
        command
            .arg(BECOME_COMMAND_ARG)
            .arg(std::process::id().to_string())
            .args(&options.command);
        command.env("INBOX_MESSAGE_ID", &options.id.text);
        command.env("INBOX_ATTEMPT", lease.attempt.to_string());
        command.env("INBOX_FENCING_TOKEN", lease.token.to_string());
        // Only the foreground process group can read from a terminal. If standard input is a terminal, the command must
        // therefore stay in our process group.
        let has_group = !stdin().is_terminal();
        if has_group {
            command.process_group(0);
        }
        let child = command.spawn()?;
        let pid = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        let pid = pid.ok_or_else(|| io::Error::other("it has no process id"))?;
        Ok(Self { child, pid, has_group })
    }

    /// Sends SIGTERM to the command (or to its process group, if it has its own), and SIGKILL if it is still running
    /// after the grace period.
    async fn terminate(&mut self) {
        self.signal(Signal::TERM);
        let exited = async {
            let _ = self.child.wait().await;
            while self.has_group && test_kill_process_group(self.pid).is_ok() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        if tokio::time::timeout(GRACE_PERIOD, exited).await.is_err() {
            self.signal(Signal::KILL);
            let _ = self.child.wait().await;
        }
    }

    fn signal(&self, signal: Signal) {
        // An error means that the command has already exited.
        let _ = if self.has_group {
            kill_process_group(self.pid, signal)
        } else {
            kill_process(self.pid, signal)
        };
    }
}

/// Replaces this process with the user's command, if this process is the child that [`RunningCommand::start`] spawned.
/// Returns `None` for any other invocation of `inbox`, and an exit code if the command cannot be executed.
///
/// If the parent `inbox` is killed, its lease expires, and another process may start the command again while our copy
/// is still running. To prevent that on Linux, we first ask the kernel to kill this process when its parent exits
/// (`PR_SET_PDEATHSIG`).
pub(crate) fn become_command() -> Option<u8> {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next()? != BECOME_COMMAND_ARG {
        return None;
    }
    let (parent, command): (OsString, OsString) = (arguments.next()?, arguments.next()?);
    // Strictly, the signal is sent when the thread that spawned us exits. That is the parent's main thread.
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::set_parent_process_death_signal(Some(Signal::KILL)) {
        note(&format!("could not run the command safely: {error}"));
        return Some(EXEC_FAILED);
    }
    if *parent != *parent_id().to_string() {
        return Some(EXEC_FAILED); // the parent exited before we could request the death signal
    }
    let error = std::process::Command::new(&command).args(arguments).exec();
    let typed = command.to_string_lossy();
    let command = echo(&typed);
    let hint = match typed.contains(' ') {
        true if command == typed => format!("; to run a line of shell code, use: sh -c {}", quote(&typed)),
        true => "; to run a line of shell code, write `sh -c` before it".into(),
        false => String::new(),
    };
    note(&format!("could not run the command {command}: {error}{hint}"));
    Some(if error.kind() == io::ErrorKind::NotFound {
        127
    } else {
        126
    })
}
