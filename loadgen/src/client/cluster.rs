//! Cluster metadata and admin requests: broker addresses, topic creation, partition leaders and offsets.

use std::cell::RefCell;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::rc::Rc;
use std::time::Duration;

use wire::kafka::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use wire::kafka::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::kafka::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponseTopic};
use wire::kafka::{ErrorCode, Str, Uuid};
use wire_client::brokers::{Brokers, coordinator_address};

use super::connection::Connection;
use super::error::ClientError;
use super::security::ConnectConfig;
use crate::client::IsolationLevel;
use crate::limits::RETRY_BACKOFF;

/// The topic to use, and the settings to create it with if it does not exist.
#[derive(Clone, Debug)]
pub(crate) struct TopicSpec {
    pub(crate) name: String,
    /// Partition count. If `None`, the topic must already exist.
    pub(crate) partitions: Option<i32>,
    pub(crate) replication_factor: i16,
    pub(crate) configs: Vec<(String, String)>,
}

/// A partition and its current leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PartitionLeader {
    pub(crate) partition: i32,
    pub(crate) leader: i32,
    pub(crate) leader_epoch: i32,
}

/// A topic as described by a Metadata response.
#[derive(Clone, Debug)]
pub(crate) struct Topic {
    pub(crate) name: Str,
    pub(crate) id: Uuid,
    /// The number of replicas of the first partition.
    pub(crate) replicas: usize,
    /// The partitions, sorted by index.
    pub(crate) partitions: Vec<PartitionLeader>,
}

/// The ID and broker count of a cluster.
#[derive(Clone, Debug)]
pub(crate) struct ClusterInfo {
    pub(crate) id: Option<String>,
    pub(crate) brokers: usize,
}

/// The `ListOffsets` timestamp that selects the log start offset.
pub(crate) const EARLIEST: i64 = -2;

/// The `ListOffsets` timestamp that selects the end of the log.
pub(crate) const LATEST: i64 = -1;

/// The resource type of a group in config requests.
const GROUP_RESOURCE: i8 = 32;

/// One thread's view of a cluster.
pub(crate) struct Cluster {
    config: ConnectConfig,
    timeout: Duration,
    brokers: RefCell<Brokers>,
    metadata_connection: RefCell<Option<Rc<Connection>>>,
    /// The address that the next metadata connection tries first.
    last_reachable: RefCell<String>,
}

impl Cluster {
    /// Connects to the bootstrap server in `config`.
    pub(crate) async fn connect(config: &ConnectConfig) -> Result<Self, ClientError> {
        let cluster = Self {
            config: config.clone(),
            timeout: config.timeout,
            brokers: RefCell::default(),
            metadata_connection: RefCell::default(),
            last_reachable: RefCell::new(config.bootstrap.clone()),
        };
        cluster.connection().await?;
        Ok(cluster)
    }

    /// Returns the connection for requests that any broker can handle. If there is none, connects to the
    /// broker that was reachable last, and falls back to the bootstrap server and the other known brokers. A
    /// paused broker thus costs one timeout, not one per retry.
    async fn connection(&self) -> Result<Rc<Connection>, ClientError> {
        if let Some(connection) = &*self.metadata_connection.borrow() {
            return Ok(connection.clone());
        }
        let mut others: Vec<String> = self.brokers.borrow().addresses().map(str::to_owned).collect();
        let first = self.last_reachable.borrow().clone();
        others.retain(|other| *other != self.config.bootstrap);
        others.push(self.config.bootstrap.clone());
        others.retain(|other| *other != first);
        let mut opened = Connection::open(&first, &self.config.security).await;
        while let Some(other) = others.pop().filter(|_| opened.as_ref().is_err_and(ClientError::is_retriable))
        {
            opened = Connection::open(&other, &self.config.security).await.or(opened);
        }
        let connection = Rc::new(opened?);
        self.last_reachable.replace(connection.address().to_owned());
        *self.metadata_connection.borrow_mut() = Some(connection.clone());
        Ok(connection)
    }

    /// Drops the cached connection after a failure, so that the next request reconnects.
    pub(crate) fn reset_connection(&self) {
        self.metadata_connection.borrow_mut().take();
    }

    /// Fetches the cluster ID and the number of brokers.
    pub(crate) async fn info(&self) -> Result<ClusterInfo, ClientError> {
        let request = MetadataRequest {
            topics: Some(Vec::new()),
            allow_auto_topic_creation: false,
            ..MetadataRequest::default()
        };
        let response = self.connection().await?.call_with_timeout(self.timeout, &request).await?;
        let id = response.cluster_id.map(|id| id.as_str().to_owned());
        Ok(ClusterInfo { id, brokers: response.brokers.len() })
    }

    /// Creates the topic from `spec` if it does not exist, and returns it once all partitions have leaders.
    pub(crate) async fn ensure_topic(&self, spec: &TopicSpec) -> Result<Topic, ClientError> {
        match self.topic(&spec.name).await {
            Err(ClientError::Broker { code, .. }) if code == ErrorCode::UnknownTopicOrPartition.code() => {}
            result => {
                let topic = result?;
                return Self::check_partitions(spec, topic);
            }
        }
        let Some(partitions) = spec.partitions else {
            return Err(ClientError::Usage(format!(
                "topic {} does not exist on {}; pass --partitions to create it",
                spec.name, self.config.bootstrap
            )));
        };
        self.create_topic(spec, partitions).await?;
        let topic = Self::check_partitions(spec, self.wait_for_topic(&spec.name).await?)?;
        // Metadata can list a partition before its leader serves it, so wait for `ListOffsets` to succeed.
        self.offsets(&topic.name, &topic.partitions, LATEST).await?;
        Ok(topic)
    }

    fn check_partitions(spec: &TopicSpec, topic: Topic) -> Result<Topic, ClientError> {
        match spec.partitions {
            Some(expected) if topic.partitions.len() != expected as usize => {
                Err(ClientError::Usage(format!(
                    "topic {} exists with {} partitions, not {expected}",
                    spec.name,
                    topic.partitions.len()
                )))
            }
            _ => Ok(topic),
        }
    }

    async fn create_topic(&self, spec: &TopicSpec, partitions: i32) -> Result<(), ClientError> {
        let to_topic_config = |(name, value): &(String, String)| CreatableTopicConfig {
            name: name.clone().into(),
            value: Some(value.clone().into()),
        };
        let request = CreateTopicsRequest {
            topics: vec![CreatableTopic {
                name: spec.name.clone().into(),
                num_partitions: partitions,
                replication_factor: spec.replication_factor,
                configs: spec.configs.iter().map(to_topic_config).collect(),
                ..CreatableTopic::default()
            }],
            timeout_ms: self.timeout.as_millis() as i32,
            ..CreateTopicsRequest::default()
        };
        let response = self.connection().await?.call_with_timeout(self.timeout, &request).await?;
        for topic in response.topics {
            // Another client, or a retry on another thread, may have created the topic first.
            if topic.error_code != 0 && topic.error_code != ErrorCode::TopicAlreadyExists.code() {
                let context = format!("cannot create topic {}", spec.name);
                return Err(ClientError::broker(context, topic.error_code, topic.error_message.as_deref()));
            }
        }
        Ok(())
    }

    /// Deletes those of the topics that exist.
    pub(crate) async fn delete_topics(&self, names: &[String]) -> Result<(), ClientError> {
        let connection = self.connection().await?;
        let names: Vec<Str> = names.iter().map(|name| name.clone().into()).collect();
        let request = delete_topics_request(&connection, &names, self.timeout)?;
        for topic in connection.call_with_timeout(self.timeout, &request).await?.responses {
            if topic.error_code != 0 && topic.error_code != ErrorCode::UnknownTopicOrPartition.code() {
                let context = format!("cannot delete topic {}", topic.name.as_deref().unwrap_or("?"));
                return Err(ClientError::broker(context, topic.error_code, topic.error_message.as_deref()));
            }
        }
        Ok(())
    }

    /// Waits for a newly created topic to appear in the broker's metadata.
    async fn wait_for_topic(&self, name: &str) -> Result<Topic, ClientError> {
        let started = reactor::now();
        loop {
            match self.topic(name).await {
                Err(ClientError::Broker { code, .. })
                    if code == ErrorCode::UnknownTopicOrPartition.code()
                        && started.elapsed() < self.timeout => {}
                result => return result,
            }
            reactor::sleep(RETRY_BACKOFF).await;
        }
    }

    /// Fetches the topic's metadata, retrying until all partitions have leaders or the timeout expires.
    pub(crate) async fn topic(&self, name: &str) -> Result<Topic, ClientError> {
        let timeout = self.timeout;
        let started = reactor::now();
        loop {
            let result = self.describe(name).await;
            match result {
                Err(error) if is_leader_unavailable(&error) && started.elapsed() < timeout => {}
                done => return done,
            }
            reactor::sleep(RETRY_BACKOFF).await;
        }
    }

    async fn describe(&self, name: &str) -> Result<Topic, ClientError> {
        let topic = MetadataRequestTopic { name: Some(name.to_owned().into()), ..Default::default() };
        let request = MetadataRequest {
            topics: Some(vec![topic]),
            allow_auto_topic_creation: false,
            ..MetadataRequest::default()
        };
        let response = self.connection().await?.call_with_timeout(self.timeout, &request).await?;
        self.brokers.borrow_mut().update(&response);
        let described = response.topics.into_iter().next();
        let described = described.ok_or_else(|| {
            ClientError::Corrupt(format!("Metadata response does not contain topic {name}"))
        })?;
        topic_from_metadata(name, &described)
    }

    /// Returns the client configuration.
    pub(crate) fn config(&self) -> &ConnectConfig {
        &self.config
    }

    /// Opens a new connection to the broker with the given ID.
    pub(crate) async fn connect_to(&self, broker: i32) -> Result<Rc<Connection>, ClientError> {
        let address = self.brokers.borrow().address(broker).map(str::to_owned);
        let address = address.ok_or_else(|| {
            ClientError::broker(
                format!("broker {broker} is not in the cluster metadata"),
                ErrorCode::LeaderNotAvailable.code(),
                None,
            )
        })?;
        Ok(Rc::new(Connection::open(&address, &self.config.security).await?))
    }

    /// Opens a new connection to the coordinator of a group.
    pub(crate) async fn connect_to_group_coordinator(&self, group: &Str) -> Result<Connection, ClientError> {
        let connection = self.connection().await?;
        let request = if connection.version::<FindCoordinatorRequest>()? >= 4 {
            FindCoordinatorRequest { coordinator_keys: vec![group.clone()], ..Default::default() }
        } else {
            FindCoordinatorRequest { key: group.clone(), ..Default::default() }
        };
        let response = connection.call_with_timeout(self.timeout, &request).await;
        let response = response.inspect_err(|_| self.reset_connection())?;
        let address = coordinator_address(&response).map_err(|code| {
            let message = response.coordinators.first().and_then(|found| found.error_message.as_deref());
            ClientError::broker(format!("cannot find the coordinator of group {group}"), code, message)
        })?;
        Connection::open(&address, &self.config.security).await
    }

    /// Sets configs of a group, which need not exist yet.
    pub(crate) async fn set_group_configs(
        &self,
        group: &str,
        configs: impl IntoIterator<Item = (String, String)>,
    ) -> Result<(), ClientError> {
        let to_config = |(name, value): (String, String)| AlterableConfig {
            name: name.into(),
            value: Some(value.into()),
            ..AlterableConfig::default()
        };
        let resource = AlterConfigsResource {
            resource_type: GROUP_RESOURCE,
            resource_name: group.to_owned().into(),
            configs: configs.into_iter().map(to_config).collect(),
        };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
        let response = self.connection().await?.call_with_timeout(self.timeout, &request).await?;
        response.responses.iter().find(|result| result.error_code != 0).map_or(Ok(()), |result| {
            let context = format!("cannot configure group {group}");
            Err(ClientError::broker(context, result.error_code, result.error_message.as_deref()))
        })
    }

    /// Returns `partitions` with their current leaders.
    async fn current_leaders(
        &self,
        topic: &str,
        partitions: &[PartitionLeader],
    ) -> Result<Vec<PartitionLeader>, ClientError> {
        let all = self.topic(topic).await?.partitions;
        let lookup = |wanted: &PartitionLeader| {
            Some(all[all.binary_search_by_key(&wanted.partition, |candidate| candidate.partition).ok()?])
        };
        partitions
            .iter()
            .map(lookup)
            .collect::<Option<_>>()
            .ok_or_else(|| ClientError::Usage("partitions are missing from the topic's metadata".to_owned()))
    }

    /// Opens one new connection per leader and returns the connection for each of `partitions`, in order.
    pub(crate) async fn connect_to_leaders(
        &self,
        topic: &str,
        partitions: &[PartitionLeader],
    ) -> Result<Vec<Rc<Connection>>, ClientError> {
        let (mut connections, mut by_leader) = (Vec::new(), HashMap::new());
        for PartitionLeader { leader, .. } in self.current_leaders(topic, partitions).await? {
            if let Entry::Vacant(entry) = by_leader.entry(leader) {
                entry.insert(self.connect_to(leader).await?);
            }
            connections.push(by_leader[&leader].clone());
        }
        Ok(connections)
    }

    /// Obtains a producer ID and epoch for an idempotent producer.
    pub(crate) async fn init_producer_id(&self) -> Result<(i64, i16), ClientError> {
        let request = InitProducerIdRequest { transaction_timeout_ms: 60_000, ..Default::default() };
        let started = reactor::now();
        loop {
            let response = self.connection().await?.call_with_timeout(self.timeout, &request).await?;
            let error = match response.error_code {
                0 => return Ok((response.producer_id, response.producer_epoch)),
                code => ClientError::broker("cannot get a producer ID", code, None),
            };
            if !error.is_retriable() || started.elapsed() > self.timeout {
                return Err(error);
            }
            reactor::sleep(RETRY_BACKOFF).await;
        }
    }

    /// Returns each partition's offset for `timestamp`, which is [`EARLIEST`] or [`LATEST`] (the high
    /// watermark). Retriable errors are retried until the timeout expires.
    pub(crate) async fn offsets(
        &self,
        topic: &Str,
        partitions: &[PartitionLeader],
        timestamp: i64,
    ) -> Result<HashMap<i32, i64>, ClientError> {
        self.offsets_with_isolation(topic, partitions, timestamp, IsolationLevel::ReadUncommitted).await
    }

    /// Like [`Cluster::offsets`], with an isolation level. Under `read_committed`, [`LATEST`] is the last
    /// stable offset.
    pub(crate) async fn offsets_with_isolation(
        &self,
        topic: &Str,
        partitions: &[PartitionLeader],
        timestamp: i64,
        isolation: IsolationLevel,
    ) -> Result<HashMap<i32, i64>, ClientError> {
        let (started, mut partitions) = (reactor::now(), partitions.to_vec());
        loop {
            match self.list_offsets(topic, &partitions, timestamp, isolation).await {
                Err(error) if error.is_retriable() && started.elapsed() < self.timeout => {}
                done => return done,
            }
            self.reset_connection();
            reactor::sleep(RETRY_BACKOFF).await;
            partitions = self.current_leaders(topic, &partitions).await.unwrap_or(partitions);
        }
    }

    async fn list_offsets(
        &self,
        topic: &Str,
        partitions: &[PartitionLeader],
        timestamp: i64,
        isolation: IsolationLevel,
    ) -> Result<HashMap<i32, i64>, ClientError> {
        let mut by_leader: HashMap<i32, Vec<ListOffsetsPartition>> = HashMap::new();
        for partition in partitions {
            by_leader.entry(partition.leader).or_default().push(ListOffsetsPartition {
                partition_index: partition.partition,
                timestamp,
                ..ListOffsetsPartition::default()
            });
        }
        let mut offsets = HashMap::new();
        for (leader, partitions) in by_leader {
            let request = ListOffsetsRequest {
                replica_id: -1,
                isolation_level: isolation.level(),
                topics: vec![ListOffsetsTopic { name: topic.clone(), partitions }],
                ..ListOffsetsRequest::default()
            };
            let response = self.connect_to(leader).await?.call_with_timeout(self.timeout, &request).await?;
            for result in response.topics.iter().flat_map(|topic| &topic.partitions) {
                if result.error_code != 0 {
                    let context = format!("cannot list offsets of {topic}-{}", result.partition_index);
                    return Err(ClientError::broker(context, result.error_code, None));
                }
                offsets.insert(result.partition_index, result.offset);
            }
        }
        Ok(offsets)
    }
}

/// Returns whether `error` is `LEADER_NOT_AVAILABLE`, which is expected during topic creation and leader
/// election.
fn is_leader_unavailable(error: &ClientError) -> bool {
    let ClientError::Broker { code, .. } = error else { return false };
    *code == ErrorCode::LeaderNotAvailable.code()
}

/// Converts a topic's metadata. Fails with `LEADER_NOT_AVAILABLE` unless every partition has a leader.
fn topic_from_metadata(name: &str, described: &MetadataResponseTopic) -> Result<Topic, ClientError> {
    let failed = |code| ClientError::broker(format!("topic {name}"), code, None);
    if described.error_code != 0 {
        return Err(failed(described.error_code));
    }
    let mut partitions = Vec::with_capacity(described.partitions.len());
    for partition in &described.partitions {
        if partition.leader_id < 0 {
            return Err(failed(ErrorCode::LeaderNotAvailable.code()));
        }
        partitions.push(PartitionLeader {
            partition: partition.partition_index,
            leader: partition.leader_id,
            leader_epoch: partition.leader_epoch,
        });
    }
    if partitions.is_empty() {
        return Err(failed(ErrorCode::LeaderNotAvailable.code()));
    }
    partitions.sort_unstable_by_key(|partition| partition.partition);
    let replicas = described.partitions[0].replica_nodes.len();
    Ok(Topic { name: name.to_owned().into(), id: described.topic_id, replicas, partitions })
}

/// Returns the request that deletes topics by name, in the version that the connection uses.
pub(crate) fn delete_topics_request(
    connection: &Connection,
    names: &[Str],
    timeout: Duration,
) -> Result<DeleteTopicsRequest, ClientError> {
    let state = |name: &Str| DeleteTopicState { name: Some(name.clone()), ..Default::default() };
    let is_v6_or_later = connection.version::<DeleteTopicsRequest>()? >= 6;
    Ok(DeleteTopicsRequest {
        topics: if is_v6_or_later { names.iter().map(state).collect() } else { Vec::new() },
        topic_names: if is_v6_or_later { Vec::new() } else { names.to_vec() },
        timeout_ms: timeout.as_millis() as i32,
    })
}
