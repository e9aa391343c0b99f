//! Runs the conformance suite, the kill test and a consumer on etcd, with its default limits.

mod cluster;

use std::net::SocketAddr;
use std::process::Command;
use std::sync::LazyLock;

use etcd_store::Etcd;
use inbox_conformance::{KeyValueFixture, Law, kill_test};
use inbox_core::{BoxError, ErrorKind, Inbox, MessageId};
use inbox_key_value::KeyValueInbox;
use inbox_test_servers::{EtcdNode, unique_name};

/// The processes of a kill test use the server of the test's own.
const ADDRESS: &str = "INBOX_KILL_TEST_ADDRESS";

fn server() -> SocketAddr {
    static SHARED: LazyLock<[EtcdNode; 1]> = LazyLock::new(EtcdNode::cluster);
    std::env::var(ADDRESS).map_or_else(|_| SHARED[0].address(), |address| address.parse().unwrap())
}

fn fixture(name: String) -> KeyValueFixture {
    KeyValueFixture::on_server(server(), move |address: SocketAddr| {
        let prefix = format!("{name}/");
        async move { Etcd::connect(&[address.to_string()], &prefix).await }
    })
    .not_applicable(
        Law::FailedStatement,
        "writes are buffered, and sent in one request at commit",
    )
    .not_applicable(
        Law::EarlyEnd,
        "a handler only borrows the transaction, so it cannot end it",
    )
}

mod laws {
    inbox_conformance::laws!(super::fixture(super::unique_name()));
}

#[test]
fn kills() {
    if std::env::var(ADDRESS).is_ok() {
        return kill_test(3, async |name| fixture(name.into()));
    }
    let mut test = Command::new(std::env::current_exe().unwrap());
    test.args(["kills", "--exact"]).env(ADDRESS, server().to_string());
    assert!(test.status().unwrap().success());
}

#[tokio::test]
async fn handler_that_writes_too_much_causes_no_outage() -> Result<(), BoxError> {
    let etcd = Etcd::connect(&[server().to_string()], &unique_name()).await?;
    let (inbox, id) = (
        Inbox::new(KeyValueInbox::new(etcd), "billing")?,
        MessageId::new("large")?,
    );
    for (keys, bytes) in [(200, 1), (1, 3 << 20)] {
        let outcome = inbox.process(id, async |tx| {
            (0..keys).for_each(|key| tx.put(format!("line-{key}"), vec![1; bytes]));
            Ok::<_, BoxError>(())
        });
        assert_eq!(outcome.await.unwrap_err().kind(), ErrorKind::InvalidInput);
        assert!(inbox.find(id).await?.is_none());
    }
    Ok(())
}
