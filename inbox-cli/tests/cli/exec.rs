//! `inbox exec`

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use inbox::MessageId;
use inbox_test_support::Wait;
use rustix::process::{Pid, Signal, kill_process};

use crate::on_each_store;
use crate::store::{Ran, Store};

const WAIT: Wait = Wait::seconds(60).every_millis(10);

on_each_store! {
    fifty_processes_run_the_command_once,
    the_command_runs_until_it_succeeds,
    the_command_dies_with_inbox_and_runs_again,
    a_signal_ends_the_command_and_its_children,
    a_frozen_process_loses_the_command,
}

fn fifty_processes_run_the_command_once(store: &Store) {
    let log = store.path("log");
    let script = format!("echo run >> {}; sleep 0.2", log.display());
    let start = || {
        let mut command = store.inbox(["exec", "job", "--", "sh", "-c", &script]);
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let processes: Vec<Child> = (0..50).map(|_| start()).collect();
    for process in processes {
        let ran = Ran::new(process.wait_with_output().unwrap());
        assert_eq!(ran.code, Some(0), "{ran:?}");
    }
    assert_eq!(fs::read_to_string(log).unwrap(), "run\n");
    let again = store.run(["exec", "job", "--", "false"]);
    assert_eq!(again.code, Some(0));
    assert!(
        again
            .stderr
            .starts_with("inbox: the command has already succeeded at 2"),
        "{again:?}"
    );
}

fn the_command_runs_until_it_succeeds(store: &Store) {
    for (command, code) in [("exit 3", 3), ("kill -9 $$", 137)] {
        let failed = store.run(["exec", "job", "--", "sh", "-c", command]);
        assert_eq!((failed.code, &*failed.stderr), (Some(code), ""), "{command}");
        store.run(["show", "job"]).fails(3, "unknown");
    }
    assert_eq!(store.run(["pending", "list"]).success(), "No messages.\n");
    store.run(["exec", "job", "--", "true"]).success();
    assert_eq!(store.run(["exec", "job", "--", "false"]).code, Some(0));
}

#[test]
fn the_command_gets_its_arguments_and_variables() {
    let store = Store::sqlite();
    let run = |id: &str, command: &[&str]| store.run(["exec", "--", id].iter().chain(command));
    run("missing", &["no-such-command"]).fails(127, "could not run the command no-such-command: No such file");
    run("line", &["echo hello"]).fails(127, "to run a line of shell code, use: sh -c 'echo hello'");
    run("denied", &["/etc/passwd"]).fails(126, "could not run the command /etc/passwd: Permission denied");

    // Options of the command are not those of `inbox`, and an id can look like an option.
    let variables = r#"echo "$INBOX_MESSAGE_ID $INBOX_ATTEMPT $(test "$INBOX_FENCING_TOKEN" -gt 0 && echo token) $1""#;
    let script = format!("{variables}; exit 1");
    assert_eq!(
        run("--json", &["sh", "-c", &script, "sh", "--help"]).stdout,
        "--json 1 token --help\n"
    );
    assert_eq!(
        run("--json", &["sh", "-c", variables, "sh", "--help"]).success(),
        "--json 1 token --help\n"
    );
}

/// Starts a command that writes its process id to a file and then waits. Returns `inbox` and the id.
fn start_waiting(store: &Store, script: &str) -> (Child, u32) {
    let file = store.path("pid");
    let script = script.replace("FILE", file.to_str().unwrap());
    // On a busy machine, a shorter lease can expire before it is renewed.
    let mut command = store.inbox(["exec", "--lease", "8s", "job", "--", "sh", "-c", &script]);
    let child = command.stderr(Stdio::piped()).spawn().unwrap();
    let is_written = || fs::read_to_string(&file).is_ok_and(|pid| pid.ends_with('\n'));
    WAIT.block_until("the command has started", is_written);
    (child, fs::read_to_string(&file).unwrap().trim().parse().unwrap())
}

/// Returns whether a process has ended, even if nobody has read its exit status.
fn has_ended(pid: u32) -> bool {
    let status = fs::read_to_string(Path::new("/proc").join(pid.to_string()).join("status"));
    status.is_ok_and(|status| status.contains("State:\tZ")) || !Path::new("/proc").join(pid.to_string()).exists()
}

fn the_command_dies_with_inbox_and_runs_again(store: &Store) {
    let (mut inbox, pid) = start_waiting(store, "echo $$ > FILE; exec sleep 100");
    store
        .run(["exec", "--no-wait", "job", "--", "true"])
        .fails(75, "another process is running the command");
    assert!(!has_ended(pid));
    inbox.kill().unwrap();
    WAIT.block_until("the command has ended", || has_ended(pid));

    let next = store.run(["exec", "job", "--", "sh", "-c", "echo attempt $INBOX_ATTEMPT"]);
    assert_eq!((next.code, &*next.stdout), (Some(0), "attempt 2\n"), "{next:?}");
    inbox.wait().unwrap();
}

fn a_signal_ends_the_command_and_its_children(store: &Store) {
    for (signal, code) in [(Signal::TERM, 143), (Signal::INT, 130)] {
        // The shell waits for its child again after the signal. Otherwise, that would be the task of the machine's first
        // process, which can take seconds in a container.
        let (inbox, pid) = start_waiting(store, "trap : TERM; sleep 100 & echo $! > FILE; wait; wait");
        kill_process(Pid::from_child(&inbox), signal).unwrap();
        let ran = Ran::new(inbox.wait_with_output().unwrap());
        assert!(has_ended(pid));
        ran.fails(code, "interrupted; terminated the command");
        fs::remove_file(store.path("pid")).unwrap();
    }
    // The lease has ended, so nobody has to wait for it.
    assert_eq!(
        store.run(["exec", "--no-wait", "job", "--", "echo", "again"]).success(),
        "again\n"
    );
}

fn a_frozen_process_loses_the_command(store: &Store) {
    let (inbox, pid) = start_waiting(store, "echo $$ > FILE; exec sleep 100");
    kill_process(Pid::from_child(&inbox), Signal::STOP).unwrap();
    assert_eq!(store.run(["exec", "job", "--", "echo", "again"]).stdout, "again\n");
    kill_process(Pid::from_child(&inbox), Signal::CONT).unwrap();
    let frozen = Ran::new(inbox.wait_with_output().unwrap());
    assert!(has_ended(pid));
    frozen.fails(143, "its lease was lost");
    assert!(
        store
            .run(["show", &MessageId::new("job").unwrap().to_string()])
            .success()
            .starts_with("exec: processed at ")
    );
}

#[test]
fn a_failure_of_inbox_itself_has_its_own_exit_code() {
    let store = Store::new("sqlite:/no/such/file".into());
    store.run(["exec", "job", "--", "true"]).fails(125, "does not exist");
    let by_hand = Command::new(env!("CARGO_BIN_EXE_inbox"))
        .args(["become-command", "1", "true"])
        .output()
        .unwrap();
    assert_eq!(by_hand.status.code(), Some(125));
}
