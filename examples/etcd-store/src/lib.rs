//! A store for etcd, a distributed database that limits the size of its transactions, and has no clock.
//!
//! etcd has no open transactions. So a transaction collects its writes, and the revisions of the keys that it has read. Its commit
//! is one request, which writes only if these revisions are unchanged.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, GetOptions, GetResponse, KvClient, SortOrder, SortTarget, Txn, TxnOp,
};
use inbox_key_value::{Clock, Entry, Error, ErrorKind, KeyValue, Result, Scan, TransactionLimit, Write, async_trait};
use tonic::Code;

/// The defaults of `--max-txn-ops` and `--max-request-bytes`. The rest of the latter's 1.5 MiB is for comparisons and prefixes.
const LIMIT: TransactionLimit = TransactionLimit::new(128, 1_500_000);

const TIMEOUT: Duration = Duration::from_secs(5);

/// The keys of an etcd cluster that begin with one prefix.
pub struct Etcd {
    nodes: Vec<KvClient>,
    /// The node that gets all requests until it fails. The client's own balancing would keep sending some to a dead one.
    current: AtomicUsize,
    prefix: Vec<u8>,
}

/// A transaction. Handlers use it with [`Etcd::lock`] and [`put`](Self::put), for keys that do not begin with the byte 0 or 1.
#[derive(Debug, Default)]
pub struct EtcdTx {
    /// The revision of each key when it was first read. An absent key has 0.
    revisions: BTreeMap<Vec<u8>, i64>,
    writes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

impl EtcdTx {
    /// Sets a key at the commit.
    pub fn put(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.writes.insert(key.into(), Some(value.into()));
    }
}

impl Etcd {
    /// Creates a client for each node, such as `127.0.0.1:2379`. They connect when they are used.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if there is no endpoint, or an invalid one.
    pub async fn connect(endpoints: &[String], prefix: &str) -> Result<Self> {
        if endpoints.is_empty() {
            return Err(Error::new(ErrorKind::InvalidInput, "name at least one node of etcd"));
        }
        let options = ConnectOptions::new()
            .with_connect_timeout(TIMEOUT)
            .with_timeout(TIMEOUT);
        let options = options
            .with_keep_alive(2 * TIMEOUT, TIMEOUT)
            .with_keep_alive_while_idle(false);
        let mut nodes = Vec::new();
        for endpoint in endpoints {
            let client = Client::connect([endpoint], Some(options.clone())).await;
            let client = client.map_err(|error| Error::invalid("endpoint", endpoint, error))?;
            // A scan can return more than the default of 4 MiB.
            nodes.push(client.kv_client().max_decoding_message_size(usize::MAX));
        }
        Ok(Self {
            nodes,
            current: AtomicUsize::new(0),
            prefix: prefix.into(),
        })
    }

    fn prefixed(&self, key: &[u8]) -> Vec<u8> {
        [&self.prefix, key].concat()
    }

    fn node(&self) -> (usize, KvClient) {
        let place = self.current.load(Ordering::Relaxed);
        (place, self.nodes[place].clone())
    }

    /// Reads are linearizable by default, so each node shows every commit that has returned.
    async fn get(&self, key: &[u8], options: Option<GetOptions>) -> Result<GetResponse> {
        let (place, mut node) = self.node();
        let response = node.get(self.prefixed(key), options).await;
        response.map_err(|error| self.failed(place, error, ErrorKind::Unavailable))
    }

    /// Unless etcd has clearly refused the request, the error has the kind `unanswered`, and the next node takes over.
    fn failed(&self, place: usize, error: etcd_client::Error, unanswered: ErrorKind) -> Error {
        let code = match &error {
            etcd_client::Error::GRpcStatus(status) => status.code(),
            _ => Code::Unknown,
        };
        let failure = match code {
            Code::InvalidArgument => Error::new(ErrorKind::InvalidInput, "etcd has refused the request"),
            Code::PermissionDenied | Code::Unauthenticated => Error::new(ErrorKind::Denied, "etcd has denied access"),
            _ => {
                self.current.store((place + 1) % self.nodes.len(), Ordering::Relaxed);
                Error::new(unanswered, "etcd has not completed the request")
            }
        };
        failure.with_source(error)
    }
}

#[async_trait]
impl KeyValue for Etcd {
    type Tx = EtcdTx;

    async fn begin(&self) -> Result<EtcdTx> {
        Ok(EtcdTx::default())
    }

    async fn lock(&self, tx: &mut EtcdTx, key: &[u8]) -> Result<Option<Vec<u8>>> {
        if let Some(own) = tx.writes.get(key) {
            return Ok(own.clone());
        }
        let entry = self.get(key, None).await?.take_kvs().pop();
        let revision = entry.as_ref().map_or(0, etcd_client::KeyValue::mod_revision);
        if *tx.revisions.entry(key.into()).or_insert(revision) != revision {
            return Err(conflict());
        }
        Ok(entry.map(|entry| entry.into_key_value().1))
    }

    async fn write(&self, tx: &mut EtcdTx, writes: Vec<Write>) -> Result<()> {
        tx.writes.extend(writes);
        Ok(())
    }

    async fn commit(&self, tx: EtcdTx) -> Result<()> {
        // For a much too large request, etcd has the same code as for a full disk, which is an outage.
        let sizes = tx
            .writes
            .iter()
            .map(|(key, value)| key.len() + value.as_ref().map_or(0, Vec::len));
        if sizes.sum::<usize>() > LIMIT.bytes {
            let text = format!(
                "the transaction is too large for etcd; write at most {} bytes",
                LIMIT.bytes
            );
            return Err(Error::new(ErrorKind::InvalidInput, text));
        }
        let unchanged = tx
            .revisions
            .iter()
            .map(|(key, revision)| Compare::mod_revision(self.prefixed(key), CompareOp::Equal, *revision));
        let writes = tx.writes.into_iter().map(|(key, value)| match value {
            Some(value) => TxnOp::put(self.prefixed(&key), value, None),
            None => TxnOp::delete(self.prefixed(&key), None),
        });
        let request = Txn::new()
            .when(unchanged.collect::<Vec<_>>())
            .and_then(writes.collect::<Vec<_>>());
        let (place, mut node) = self.node();
        match node.txn(request).await {
            Ok(response) if response.succeeded() => Ok(()),
            Ok(_) => Err(conflict()),
            Err(error) => Err(self.failed(place, error, ErrorKind::OutcomeUnknown)),
        }
    }

    async fn scan(&self, scan: Scan) -> Result<Vec<Entry>> {
        let mut options = GetOptions::new()
            .with_range(self.prefixed(&scan.keys.end))
            .with_limit(scan.limit.try_into().unwrap_or(i64::MAX));
        // Ascending is the default, and asking for any order makes etcd read the whole range.
        if scan.is_descending {
            options = options.with_sort(SortTarget::Key, SortOrder::Descend);
        }
        let entries = self.get(&scan.keys.start, Some(options)).await?.take_kvs();
        let entries = entries.into_iter().map(etcd_client::KeyValue::into_key_value);
        Ok(entries
            .map(|(key, value)| (key[self.prefix.len()..].into(), value))
            .collect())
    }

    fn transaction_limit(&self) -> Option<TransactionLimit> {
        Some(LIMIT)
    }

    /// The time is this machine's. etcd loses commits only in a restore with a new token, which changes the cluster's id, or
    /// when a node is forced to continue alone, which needs an election.
    async fn clock(&self, _: Option<&mut EtcdTx>) -> Result<Clock> {
        let response = self.get(&[0], None).await?;
        let timeline = response
            .header()
            .map(|header| format!("{} {}", header.cluster_id(), header.raft_term()));
        Ok(Clock::new(SystemTime::now(), timeline.unwrap_or_default()))
    }
}

fn conflict() -> Error {
    Error::new(ErrorKind::Conflict, "another transaction was faster")
}
