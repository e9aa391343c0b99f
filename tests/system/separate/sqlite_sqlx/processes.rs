//! A process with sqlx and one with rusqlite get the same messages, and are killed.

use std::io::{BufRead, BufReader, Lines, Write, stdin};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::{env, thread};

use inbox::Transactions;

use crate::{Database, PATIENCE, WRITE_EFFECT, id, open_inbox, open_pool, write_effect};

const DRIVERS: [&str; 2] = ["sqlx", "rusqlite"];

/// Processes the message that each line of its input names. After " stall", it does not get to the commit.
#[tokio::test]
#[ignore = "the other test starts it"]
async fn worker() {
    let Some(path) = env::var_os("WORKER_FILE").map(PathBuf::from) else {
        return;
    };
    let (inbox, pool) = (open_inbox(&path).await, open_pool(&path));
    let has_sqlx = env::var("WORKER_DRIVER").unwrap() == "sqlx";
    for line in stdin().lines().map(Result::unwrap) {
        let name = line.trim_end_matches(" stall");
        let before_commit = || {
            println!("written");
            if name != line {
                thread::sleep(PATIENCE);
            }
        };
        if has_sqlx {
            let mut tx = pool.begin().await.unwrap();
            if !inbox.is_duplicate(&mut tx, id(name)).await.unwrap() {
                write_effect(&mut tx, name).await.unwrap();
                before_commit();
            }
            tx.commit().await.unwrap();
        } else {
            let mut tx = inbox.store().begin().await.unwrap();
            if !inbox.is_duplicate(&mut tx, id(name)).await.unwrap() {
                tx.execute(WRITE_EFFECT, [name]).unwrap();
                before_commit();
            }
            inbox.store().commit(tx).await.unwrap();
        }
        println!("acknowledged");
    }
}

struct Worker {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Worker {
    fn start(path: &Path, driver: &str) -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["processes::worker", "--exact", "--ignored", "--nocapture"]);
        command.env("WORKER_FILE", path).env("WORKER_DRIVER", driver);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        Self { process, output }
    }

    fn deliver(&mut self, line: &str) {
        writeln!(self.process.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    fn wait_until(&mut self, word: &str) {
        let is_said = self.output.any(|line| line.unwrap().ends_with(word));
        assert!(is_said, "the worker has ended before it has {word}");
    }

    fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.kill();
    }
}

#[tokio::test]
async fn sqlx_and_rusqlite_race_with_kills_and_give_each_effect_once() {
    let (database, _) = Database::with_inbox().await;
    let mut workers = DRIVERS.map(|driver| Worker::start(&database.path, driver));
    for round in 0..20 {
        let names: Vec<_> = (0..15).map(|number| format!("order-{round}-{number}")).collect();
        let (victim, survivor) = (round % 2, 1 - round % 2);
        // Without the stall, the kill comes during the commit or soon after it.
        let stall = if round % 4 < 2 { " stall" } else { "" };
        workers[victim].deliver(&format!("{}{stall}", names[0]));
        workers[victim].wait_until("written");
        workers[survivor].deliver(&names[0]);
        workers[victim].kill();
        workers[victim] = Worker::start(&database.path, DRIVERS[victim]);
        workers[survivor].wait_until("acknowledged");
        assert_eq!(database.effects(&names[0]).await, 1, "round {round}");

        for name in &names {
            for worker in &mut workers {
                worker.deliver(name);
            }
            for worker in &mut workers {
                worker.wait_until("acknowledged");
            }
            assert_eq!(database.effects(name).await, 1, "{name}");
        }
    }
}
