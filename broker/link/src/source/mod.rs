//! A client for the cluster from which a link copies. It needs only Kafka's public APIs, and changes nothing there.

mod connection;
mod properties;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use broker_metadata::records::link::LinkDefinition;
use broker_server::context::Context;
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::kafka::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponseTopic};
use wire::kafka::{ErrorCode, Request, Str};
use wire_client::brokers::Brokers;

use crate::error::{LinkError, check};
pub(crate) use connection::Connection;

/// A partition, by the name of its topic in the source.
pub(crate) type PartitionKey = (Str, i32);
/// Topics of the source, by name. Their partitions are ordered by index.
pub(crate) type Topics = BTreeMap<Str, MetadataResponseTopic>;

/// An offset of a partition that can be listed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Boundary {
    LogStart,
    LastStable,
    HighWatermark,
}

/// The brokers of a source and the idle connections to them. All calls are cancel-safe.
pub(crate) struct Source {
    context: Rc<Context>,
    /// The link. If its cluster ID is empty, the first metadata response sets it.
    pub(crate) link: LinkDefinition,
    pub(crate) brokers: Brokers,
    idle: BTreeMap<String, Connection>,
}

impl Source {
    pub(crate) fn new(context: &Rc<Context>, link: &LinkDefinition) -> Self {
        Self {
            context: Rc::clone(context),
            link: link.clone(),
            brokers: Brokers::default(),
            idle: BTreeMap::new(),
        }
    }

    /// Returns a connection to `address`. Pass it to [`Self::release`] unless it has failed.
    pub(crate) async fn acquire(&mut self, address: &str) -> Result<Connection, LinkError> {
        match self.idle.remove(address) {
            Some(connection) => Ok(connection),
            None => Box::pin(Connection::open(&self.context, &self.link, address)).await,
        }
    }

    pub(crate) fn release(&mut self, address: &str, connection: Connection) {
        self.idle.insert(address.to_owned(), connection);
    }

    /// Closes all connections, but remembers the brokers.
    pub(crate) fn disconnect(&mut self) {
        self.idle.clear();
    }

    /// Returns the disabled user names. It uses the connection that a successful [`Self::call`] has left open.
    pub(crate) async fn disabled_users(&mut self) -> Result<BTreeSet<String>, LinkError> {
        let (address, mut connection) = self.idle.pop_first().ok_or_else(no_broker)?;
        let names = connection.disabled_users().await?;
        self.release(&address, connection);
        Ok(names)
    }

    /// Sends a request to any broker that responds. Open connections are tried first.
    pub(crate) async fn call<R: Request>(
        &mut self,
        request: &R,
        min: i16,
        max: i16,
    ) -> Result<R::Response, LinkError> {
        let mut others: Vec<String> =
            self.link.bootstrap.split(',').chain(self.brokers.addresses()).map(str::to_owned).collect();
        others.sort_unstable();
        others.dedup();
        // A random order keeps one unresponsive or stale broker from being asked first every time.
        others.sort_by_cached_key(|_| reactor::random_u64());
        let addresses: Vec<String> = self.idle.keys().take(1).cloned().chain(others).collect();
        let mut failure = no_broker();
        for address in addresses {
            let attempt = async {
                let mut connection = self.acquire(&address).await?;
                let response = connection.call(request, min, max).await?;
                self.release(&address, connection);
                Ok::<_, LinkError>(response)
            };
            match attempt.await {
                Ok(response) => return Ok(response),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Checks the cluster ID, updates the brokers, and describes the named topics, or all for `None`.
    pub(crate) async fn metadata(&mut self, names: Option<Vec<Str>>) -> Result<Topics, LinkError> {
        let topic = |name| MetadataRequestTopic { name: Some(name), ..Default::default() };
        let request = MetadataRequest {
            topics: names.map(|names| names.into_iter().map(topic).collect()),
            allow_auto_topic_creation: false,
            mark_views: true,
            ..Default::default()
        };
        let response = self.call(&request, 4, 12).await?;
        let found = response.cluster_id.as_deref().unwrap_or_default().to_owned();
        if self.link.cluster_id.is_empty() {
            self.link.cluster_id = found;
        } else if self.link.cluster_id != found {
            self.disconnect();
            return Err(LinkError::OtherCluster { expected: self.link.cluster_id.clone(), found });
        }
        self.brokers = Brokers::from_metadata(&response);
        self.idle.retain(|address, _| self.brokers.contains(address));
        let topics = response.topics.into_iter().filter_map(|mut topic| {
            topic.partitions.sort_unstable_by_key(|partition| partition.partition_index);
            Some((topic.name.take()?.detached(), topic))
        });
        Ok(topics.collect())
    }

    /// Lists an offset of every partition of `topics`, and fails unless all are available.
    pub(crate) async fn offsets(
        &mut self,
        topics: &Topics,
        boundary: Boundary,
    ) -> Result<BTreeMap<PartitionKey, i64>, LinkError> {
        let mut by_leader = BTreeMap::<String, Vec<PartitionKey>>::new();
        for (name, topic) in topics {
            for partition in &topic.partitions {
                let key = (name.clone(), partition.partition_index);
                let address = self.brokers.address(partition.leader_id).ok_or_else(|| no_leader(&key))?;
                by_leader.entry(address.to_owned()).or_default().push(key);
            }
        }
        let mut offsets = BTreeMap::new();
        for (address, keys) in by_leader {
            let mut connection = self.acquire(&address).await?;
            let listed = list_offsets(&mut connection, &keys, boundary).await?;
            self.release(&address, connection);
            for (key, offset) in keys.into_iter().zip(listed) {
                offsets.insert(key, offset?);
            }
        }
        Ok(offsets)
    }
}

/// Lists an offset of some partitions that one broker leads. The results are in the order of `keys`.
pub(crate) async fn list_offsets(
    connection: &mut Connection,
    keys: &[PartitionKey],
    boundary: Boundary,
) -> Result<Vec<Result<i64, LinkError>>, LinkError> {
    let timestamp = if boundary == Boundary::LogStart { -2 } else { -1 };
    let mut topics = BTreeMap::<Str, Vec<_>>::new();
    for (name, index) in keys {
        let partition = ListOffsetsPartition { partition_index: *index, timestamp, ..Default::default() };
        topics.entry(name.clone()).or_default().push(partition);
    }
    let request = ListOffsetsRequest {
        replica_id: -1,
        isolation_level: (boundary == Boundary::LastStable).into(),
        topics: topics.into_iter().map(|(name, partitions)| ListOffsetsTopic { name, partitions }).collect(),
        ..Default::default()
    };
    let mut found = BTreeMap::new();
    for topic in connection.call(&request, 2, 7).await?.topics {
        for partition in topic.partitions {
            found.insert((topic.name.clone(), partition.partition_index), partition);
        }
    }
    let result = |key: &PartitionKey| {
        let partition = found.get(key).ok_or_else(|| no_leader(key))?;
        check(partition.error_code, || format!("list the offsets of {}-{}", key.0, key.1))?;
        if partition.offset < 0 { Err(no_leader(key)) } else { Ok(partition.offset) }
    };
    Ok(keys.iter().map(result).collect())
}

/// Returns the error for a partition whose leader is unknown.
pub(crate) fn no_leader((name, index): &PartitionKey) -> LinkError {
    LinkError::Rejected { action: format!("read {name}-{index}"), code: ErrorCode::LeaderNotAvailable }
}

fn no_broker() -> LinkError {
    LinkError::Rejected { action: "connect".to_owned(), code: ErrorCode::BrokerNotAvailable }
}
