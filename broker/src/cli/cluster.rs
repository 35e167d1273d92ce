//! The brokers of a cluster: metadata, and a connection to each broker that is needed.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant};

use wire::kafka::create_topics::{CreatableTopic, CreateTopicsRequest};
use wire::kafka::describe_log_dirs::{DescribeLogDirsRequest, DescribeLogDirsResult};
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseTopic};
use wire::kafka::{ErrorCode, Str};

use super::connection::Connection;
use super::error::{CliError, is_retriable};
use super::patience::persistently;
use super::{interrupt, note};

/// How long a topic that was just created may take to have leaders everywhere.
const LEADER_WAIT: Duration = Duration::from_secs(15);
const LEADER_PAUSE: Duration = Duration::from_millis(100);
/// How long a topic that its first use should create may be missing before the broker is asked why.
const MADE_WITHIN: Duration = Duration::from_secs(1);
/// The first version in which a topic may have the broker's number of partitions and replicas (KIP-464).
const VERSION_WITH_DEFAULTS: i16 = 4;
/// The last version of `FindCoordinator` that asks for one.
const VERSION_WITH_ONE_KEY: i16 = 3;

/// A cluster with the connections to its brokers.
#[derive(Debug)]
pub(super) struct Cluster {
    /// As the command line has it.
    named: String,
    bootstrap: Connection,
    addresses: BTreeMap<i32, String>,
    connections: BTreeMap<i32, Connection>,
    /// Addresses that answered before: once one that the cluster names has, a broker that does not is gone, not its address wrong.
    reached: BTreeSet<String>,
}

/// Whether asking for a topic may create it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Missing {
    /// The broker may create it.
    Create,
    /// It is an error.
    Refuse,
}

/// What has a coordinator, as `FindCoordinator` numbers it.
#[derive(Debug, Clone, Copy)]
pub(super) enum Coordinated {
    Group = 0,
    Transaction = 1,
}

impl Cluster {
    /// The one that the command is for.
    pub(super) fn named() -> Result<Self, CliError> {
        Self::connect(super::access::server())
    }

    /// The ids of its brokers.
    pub(super) fn brokers(&mut self) -> Result<Vec<i32>, CliError> {
        Ok(self.metadata(Some(&[]), Missing::Refuse)?.brokers.iter().map(|broker| broker.node_id).collect())
    }

    /// The id of the broker that coordinates a group or a transactional id.
    pub(super) fn coordinator(&mut self, kind: Coordinated, id: &str) -> Result<i32, CliError> {
        let request = FindCoordinatorRequest { key: id.into(), key_type: kind as i8, ..Default::default() };
        let found = persistently(|| {
            let found = self.bootstrap.call_at_most(&request, VERSION_WITH_ONE_KEY)?;
            CliError::check(|| format!("the coordinator of {id}"), found.error_code, None).map(|()| found)
        })?;
        self.addresses.insert(found.node_id, format!("{}:{}", &*found.host, found.port));
        Ok(found.node_id)
    }

    /// A connection to it that is nobody else's.
    pub(super) fn open_coordinator(&mut self, group: &str) -> Result<Connection, CliError> {
        let id = self.coordinator(Coordinated::Group, group)?;
        self.open(&self.addresses[&id].clone())
    }

    /// Connects to one broker of the cluster.
    pub(super) fn connect(server: &str) -> Result<Self, CliError> {
        let bootstrap = Connection::open(server)?;
        let reached = BTreeSet::from([bootstrap.address().to_owned()]);
        Ok(Self {
            named: server.to_owned(),
            bootstrap,
            addresses: BTreeMap::new(),
            connections: BTreeMap::new(),
            reached,
        })
    }

    /// The broker that is asked what any can tell.
    pub(super) fn bootstrap(&mut self) -> &mut Connection {
        &mut self.bootstrap
    }

    /// What the cluster says of these topics; of all of them for `None`.
    pub(super) fn metadata(
        &mut self,
        topics: Option<&[&str]>,
        missing: Missing,
    ) -> Result<MetadataResponse, CliError> {
        let topic = |name: &&str| MetadataRequestTopic { name: Some(Str::from(*name)), ..Default::default() };
        let request = MetadataRequest {
            topics: topics.map(|topics| topics.iter().map(topic).collect()),
            allow_auto_topic_creation: missing == Missing::Create,
            ..Default::default()
        };
        let response = self.bootstrap.call(&request)?;
        for broker in &response.brokers {
            self.addresses.insert(broker.node_id, format!("{}:{}", &*broker.host, broker.port));
        }
        Ok(response)
    }

    /// A topic all of whose partitions have leaders; waits for one that is being made.
    pub(super) fn topic(&mut self, name: &str, missing: Missing) -> Result<MetadataResponseTopic, CliError> {
        let began = Instant::now();
        let mut asked = false;
        loop {
            interrupt::check()?;
            let topic = self.metadata(Some(&[name]), missing)?.topics.into_iter().next();
            let topic = topic.ok_or_else(|| CliError::Protocol("metadata without the topic".to_owned()))?;
            let code = ErrorCode::from_code(topic.error_code);
            let unknown = code == Some(ErrorCode::UnknownTopicOrPartition);
            let coming = code == Some(ErrorCode::LeaderNotAvailable)
                || (unknown && missing == Missing::Create)
                || topic.partitions.iter().any(|each| each.leader_id < 0);
            if !coming || began.elapsed() >= LEADER_WAIT {
                let what = || format!("topic {name}");
                let text = unknown.then_some("there is no such topic");
                CliError::check(what, topic.error_code, text)?;
                if topic.partitions.is_empty() {
                    return Err(CliError::Protocol(format!("topic {name} has no partitions")));
                }
                return Ok(topic);
            }
            if unknown && began.elapsed() >= MADE_WITHIN && !std::mem::replace(&mut asked, true) {
                self.refuse_impossible(name)?;
                note(&format!("there is no topic {name}; waiting for the broker to create it"));
            }
            thread::sleep(LEADER_PAUSE);
        }
    }

    /// Whoever asks for a topic is not told why it is not created; who creates one is. Creates nothing.
    fn refuse_impossible(&mut self, name: &str) -> Result<(), CliError> {
        let version = self.bootstrap.version::<CreateTopicsRequest>(i16::MAX);
        if !version.is_ok_and(|version| version >= VERSION_WITH_DEFAULTS) {
            return Ok(());
        }
        let topic = CreatableTopic {
            name: Str::from(name),
            num_partitions: -1,
            replication_factor: -1,
            ..Default::default()
        };
        let timeout_ms = LEADER_WAIT.as_millis() as i32;
        let request = CreateTopicsRequest { topics: vec![topic], timeout_ms, validate_only: true };
        let response = self.bootstrap.call(&request)?;
        let Some(result) = response.topics.first() else { return Ok(()) };
        if is_retriable(result.error_code) || result.error_code == ErrorCode::TopicAlreadyExists as i16 {
            return Ok(());
        }
        let what = || format!("topic {name} is not created");
        CliError::check(what, result.error_code, result.error_message.as_deref())
    }

    /// The data folders of a broker with the size of each partition; none if the broker does not say.
    pub(super) fn folders(&mut self, node: i32) -> Result<Vec<DescribeLogDirsResult>, CliError> {
        let connection = self.node(node)?;
        if !connection.knows::<DescribeLogDirsRequest>() {
            return Ok(Vec::new());
        }
        let answer = connection.call(&DescribeLogDirsRequest { topics: None })?;
        CliError::check(|| format!("the folders of broker {node}"), answer.error_code, None)?;
        Ok(answer.results)
    }

    /// Drops every connection and connects anew: of several brokers to the next that answers, for this one may be gone, or cut off.
    pub(super) fn reconnect(&mut self) -> Result<(), CliError> {
        self.connections.clear();
        let last = self.bootstrap.address();
        let mut all: Vec<&str> =
            self.addresses.values().map(String::as_str).filter(|_| self.addresses.len() > 1).collect();
        let next = all.iter().position(|each| *each == last).map_or(0, |at| at + 1);
        all.rotate_left(next);
        all.push(&self.named);
        self.bootstrap = Connection::open(&all.join(","))?;
        Ok(())
    }

    /// Connects where the cluster says that one of its brokers is.
    pub(super) fn open(&mut self, address: &str) -> Result<Connection, CliError> {
        match Connection::open(address) {
            Ok(connection) => {
                self.reached.insert(address.to_owned());
                Ok(connection)
            }
            Err(CliError::Unreachable { address, error })
                if !self.reached.contains(&address)
                    && !self.addresses.values().any(|each| self.reached.contains(each)) =>
            {
                Err(CliError::Advertised { server: self.bootstrap.address().to_owned(), address, error })
            }
            Err(error) => Err(error),
        }
    }

    /// The connection to a broker, made when it is first asked for.
    pub(super) fn node(&mut self, id: i32) -> Result<&mut Connection, CliError> {
        if !self.connections.contains_key(&id) {
            let address = self.addresses.get(&id).cloned();
            let address = address.ok_or_else(|| CliError::Protocol(format!("broker {id} has no address")))?;
            let connection = self.open(&address)?;
            self.connections.insert(id, connection);
        }
        self.connections.get_mut(&id).ok_or_else(|| CliError::Protocol(format!("broker {id} has no address")))
    }
}
