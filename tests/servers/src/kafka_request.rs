//! Just enough of Kafka's protocol to manage a server. Using a client library would make every example compile
//! librdkafka.

use std::io::{self, Cursor, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// A Kafka request, in an API version without tagged fields. Tests also use it to send data that the Rust client cannot
/// write.
#[derive(Debug)]
#[must_use]
pub struct KafkaRequest(Vec<u8>);

impl KafkaRequest {
    /// Begins a request.
    pub fn new(api_key: i16, version: i16) -> Self {
        Self(Vec::new()).int16(api_key).int16(version).int32(0).string("tests")
    }

    /// Appends a number.
    pub fn int16(self, number: i16) -> Self {
        self.raw(number.to_be_bytes())
    }

    /// Appends a number.
    pub fn int32(self, number: i32) -> Self {
        self.raw(number.to_be_bytes())
    }

    /// Appends the length of an array.
    pub fn length(self, length: usize) -> Self {
        self.int32(length.try_into().unwrap_or(i32::MAX))
    }

    /// Appends a string with its length.
    pub fn string(self, text: impl AsRef<[u8]>) -> Self {
        self.int16(text.as_ref().len().try_into().unwrap_or(i16::MAX)).raw(text)
    }

    /// Appends bytes as they are.
    pub fn raw(mut self, bytes: impl AsRef<[u8]>) -> Self {
        self.0.extend(bytes.as_ref());
        self
    }

    /// Sends the request, and returns the body of the response.
    ///
    /// # Errors
    ///
    /// Returns an error if the server does not respond within 30 seconds.
    pub fn send(&self, address: &str) -> io::Result<Cursor<Vec<u8>>> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        stream.write_all(&Self(Vec::new()).length(self.0.len()).raw(&self.0).0)?;
        let length = stream.int32()?;
        let _correlation_id = stream.int32()?;
        stream.raw(length - 4).map(Cursor::new)
    }
}

/// Reads the fields of a response.
trait Fields: Read {
    fn int16(&mut self) -> io::Result<i16> {
        let mut bytes = [0; 2];
        self.read_exact(&mut bytes).map(|()| i16::from_be_bytes(bytes))
    }

    fn int32(&mut self) -> io::Result<i32> {
        let mut bytes = [0; 4];
        self.read_exact(&mut bytes).map(|()| i32::from_be_bytes(bytes))
    }

    fn raw(&mut self, length: i32) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length.try_into().unwrap_or(0)];
        self.read_exact(&mut bytes).map(|()| bytes)
    }

    fn string(&mut self) -> io::Result<Vec<u8>> {
        let length = self.int16()?;
        self.raw(length.into())
    }

    fn array<T>(&mut self, element: impl Fn(&mut Self) -> io::Result<T>) -> io::Result<Vec<T>> {
        (0..self.int32()?).map(|_| element(self)).collect()
    }
}

impl<R: Read> Fields for R {}

pub(crate) struct Metadata {
    pub(crate) nodes: usize,
    pub(crate) partitions: Vec<Partition>,
}

pub(crate) struct Partition {
    pub(crate) topic: Vec<u8>,
    pub(crate) number: i32,
    pub(crate) leader: Option<usize>,
    pub(crate) is_in_sync: bool,
}

/// Returns a node's view of the cluster.
pub(crate) fn metadata(address: &str) -> io::Result<Metadata> {
    let all_topics = -1;
    let mut response = KafkaRequest::new(3, 4).int32(all_topics).raw([0]).send(address)?;
    let _throttle = response.int32()?;
    let nodes = response.array(|node| Ok((node.int32()?, node.string()?, node.int32()?, node.string()?)))?;
    let (_cluster, _controller) = (response.string()?, response.int32()?);
    let topics = response.array(|topic| {
        let (_error, name, _is_internal) = (topic.int16()?, topic.string()?, topic.raw(1)?);
        topic.array(|partition| {
            let (_error, number, leader) = (partition.int16()?, partition.int32()?, partition.int32()?);
            let (replicas, in_sync) = (partition.array(Fields::int32)?, partition.array(Fields::int32)?);
            Ok(Partition {
                topic: name.clone(),
                number,
                leader: leader.try_into().ok(),
                is_in_sync: replicas.len() == in_sync.len(),
            })
        })
    })?;
    Ok(Metadata {
        nodes: nodes.len(),
        partitions: topics.into_iter().flatten().collect(),
    })
}

/// Returns whether consumer groups have a coordinator. The first call makes the cluster create one.
pub(crate) fn has_coordinator(address: &str) -> io::Result<bool> {
    Ok(KafkaRequest::new(10, 0).string("any").send(address)?.int16()? == 0)
}

/// Returns whether a node serves a partition as its leader.
pub(crate) fn serves(address: &str, topic: &str, partition: i32) -> io::Result<bool> {
    let (no_replica, latest) = (-1, [0xff; 8]);
    let request = KafkaRequest::new(2, 1).int32(no_replica).length(1).string(topic);
    let mut response = request.length(1).int32(partition).raw(latest).send(address)?;
    let (_topics, _name) = (response.int32()?, response.string()?);
    let (_partitions, _number) = (response.int32()?, response.int32()?);
    Ok(response.int16()? == 0)
}

pub(crate) fn create_topic(address: &str, name: &str, partitions: i32, settings: &[(&str, &str)]) -> io::Result<()> {
    let (default_replicas, assignments, timeout_ms) = (-1, 0, 30_000);
    let mut request = KafkaRequest::new(19, 4).length(1).string(name).int32(partitions);
    request = request
        .int16(default_replicas)
        .length(assignments)
        .length(settings.len());
    for (name, value) in settings {
        request = request.string(name).string(value);
    }
    let mut response = request.int32(timeout_ms).raw([0]).send(address)?;
    let (_throttle, _topics, _name) = (response.int32()?, response.int32()?, response.string()?);
    match response.int16()? {
        0 => Ok(()),
        _ => Err(io::Error::other(String::from_utf8_lossy(&response.string()?))),
    }
}

/// An entry of Kafka's access control list, which allows a user one operation.
#[derive(Debug, Clone, Copy)]
pub struct KafkaPermission<'a> {
    /// The name of the user.
    pub user: &'a str,
    /// What the user may do.
    pub operation: KafkaOperation,
    /// The name of the topic or group.
    pub name: &'a str,
}

/// What a [`KafkaPermission`] allows. Reading and writing include describing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "these are Kafka's own names")]
pub enum KafkaOperation {
    DescribeTopic,
    ReadTopic,
    WriteTopic,
    DescribeGroup,
    ReadGroup,
}

impl KafkaPermission<'_> {
    pub(crate) fn set(self, address: &str, is_granted: bool) -> io::Result<()> {
        let (create, delete) = (30, 31);
        let request = KafkaRequest::new(if is_granted { create } else { delete }, 1);
        let mut response = self.append_to(request.length(1)).send(address)?;
        let (_throttle, _results) = (response.int32()?, response.int32()?);
        match response.int16()? {
            0 => Ok(()),
            _ => Err(io::Error::other(String::from_utf8_lossy(&response.string()?))),
        }
    }

    pub(crate) fn is_granted(self, address: &str) -> io::Result<bool> {
        let mut response = self.append_to(KafkaRequest::new(29, 1)).send(address)?;
        let (_throttle, _error, _message) = (response.int32()?, response.int16()?, response.string()?);
        Ok(response.int32()? > 0)
    }

    fn append_to(self, request: KafkaRequest) -> KafkaRequest {
        let (topic, group, read, write, describe, literal, allow) = (2, 3, 3, 4, 8, 3, 3);
        let (resource, operation) = match self.operation {
            KafkaOperation::DescribeTopic => (topic, describe),
            KafkaOperation::ReadTopic => (topic, read),
            KafkaOperation::WriteTopic => (topic, write),
            KafkaOperation::DescribeGroup => (group, describe),
            KafkaOperation::ReadGroup => (group, read),
        };
        let request = request.raw([resource]).string(self.name).raw([literal]);
        let request = request.string(format!("User:{}", self.user)).string("*");
        request.raw([operation, allow])
    }
}
