//! The law `network`, on a database in memory whose commits travel over TCP.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use inbox_conformance::{KeyValueFixture, Law, Options, Outcome, run_law};
use inbox_key_value::{Entry, Error, ErrorKind, KeyValue, Result, Scan, Write, async_trait};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::database::{Database, Kind, Tx};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mistake {
    None,
    CommitsInPieces,
    UnknownIsOk,
    UnknownIs(ErrorKind),
    BypassesProxy,
    IsEmbedded,
}

#[derive(Clone)]
struct Remote {
    database: Database,
    /// A request is the place of its transaction in this list.
    sent: Arc<Mutex<Vec<Tx>>>,
    address: SocketAddr,
    mistake: Mistake,
}

impl Remote {
    async fn send(&self, tx: Tx) -> Result<()> {
        self.database.check_size(&tx)?;
        let place = {
            let mut sent = self.sent.lock().unwrap();
            sent.push(tx);
            sent.len() - 1
        };
        let answer = async {
            let mut server = TcpStream::connect(self.address).await?;
            server.write_all(&place.to_be_bytes()).await?;
            server.read_u8().await
        };
        match (answer.await, self.mistake) {
            (Ok(1), _) | (Err(_), Mistake::UnknownIsOk) => Ok(()),
            (Ok(_), _) => Err(Error::new(ErrorKind::Conflict, "a conflict")),
            (Err(_), Mistake::UnknownIs(kind)) => Err(Error::new(kind, "no answer")),
            (Err(_), _) => Err(Error::new(ErrorKind::OutcomeUnknown, "no answer")),
        }
    }

    async fn answer(self, mut client: TcpStream) -> io::Result<()> {
        let mut place = [0; size_of::<usize>()];
        client.read_exact(&mut place).await?;
        let tx = std::mem::take(&mut self.sent.lock().unwrap()[usize::from_be_bytes(place)]);
        client.write_u8(self.database.commit(tx).await.is_ok().into()).await
    }
}

#[async_trait]
impl KeyValue for Remote {
    type Tx = Tx;

    async fn begin(&self) -> Result<Tx> {
        self.database.begin().await
    }

    async fn lock(&self, tx: &mut Tx, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.database.lock(tx, key).await
    }

    async fn write(&self, tx: &mut Tx, writes: Vec<Write>) -> Result<()> {
        self.database.write(tx, writes).await
    }

    async fn commit(&self, mut tx: Tx) -> Result<()> {
        while self.mistake == Mistake::CommitsInPieces && tx.writes.len() > 1_000 {
            let mut rest = Tx::default();
            let first = tx.writes.keys().nth(1_000).unwrap().clone();
            rest.writes = tx.writes.split_off(&first);
            self.send(std::mem::replace(&mut tx, rest)).await?;
        }
        self.send(tx).await
    }

    async fn scan(&self, scan: Scan) -> Result<Vec<Entry>> {
        self.database.scan(scan).await
    }

    fn is_embedded(&self) -> bool {
        self.mistake == Mistake::IsEmbedded
    }
}

async fn fixture(kind: Kind, mistake: Mistake) -> KeyValueFixture {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let remote = Remote {
        database: Database::new(kind),
        sent: Arc::default(),
        address: listener.local_addr().unwrap(),
        mistake,
    };
    let server = remote.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(server.clone().answer(client));
        }
    });
    KeyValueFixture::on_server(remote.address, move |address| {
        let mut remote = remote.clone();
        if mistake != Mistake::BypassesProxy {
            remote.address = address;
        }
        ready(Ok(remote))
    })
}

#[tokio::test]
async fn correct_server_passes_with_and_without_a_limit() {
    for kind in [Kind::Server, Kind::Limited] {
        let outcome = run_law(Law::Network, &Options::new(), async || {
            fixture(kind, Mistake::None).await
        })
        .await;
        assert_eq!(outcome, Outcome::Passed, "{kind:?}");
    }
}

#[tokio::test]
async fn broken_server_fails_a_law_that_says_why() {
    for (mistake, law, cause) in [
        (Mistake::CommitsInPieces, Law::Network, "committed in pieces"),
        (
            Mistake::UnknownIsOk,
            Law::Network,
            "returns Ok although its outcome is unknown",
        ),
        (Mistake::UnknownIs(ErrorKind::Conflict), Law::Network, "was rolled back"),
        (
            Mistake::UnknownIs(ErrorKind::Store),
            Law::Network,
            "uses up the message's attempts",
        ),
        (Mistake::BypassesProxy, Law::Network, "bypasses the proxy"),
        (Mistake::IsEmbedded, Law::KeyValue, "`is_embedded` returns true"),
    ] {
        let outcome = run_law(law, &Options::new(), async || fixture(Kind::Server, mistake).await).await;
        assert!(crate::says_why(&outcome, cause), "{mistake:?}: {outcome:?}");
    }
}
