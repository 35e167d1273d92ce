//! Routes requests to partition leaders and coordinators, and retries them through failovers.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use broker_command_line::CommandLine;
use wire::kafka::ErrorCode;
use wire::kafka::metadata::MetadataResponseTopic;

use crate::cluster::{Cluster, CoordinatorType, IfMissing};
use crate::connection::Connection;
use crate::error::{CliError, is_retriable};
use crate::retry::RetryState;
use crate::suggestion;

/// How long a broker may take to respond before it is assumed to have failed.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A cluster client that caches leaders and coordinators until a request fails.
pub struct Router {
    /// The connections to the brokers.
    pub cluster: Cluster,
    retry_limit: Duration,
    topics: BTreeMap<String, Option<Rc<MetadataResponseTopic>>>,
    coordinators: BTreeMap<(i8, String), i32>,
}

impl Router {
    /// Connects to the cluster. Each later operation is retried for up to `retry_limit`.
    pub fn connect(retry_limit: Duration) -> Result<Self, CliError> {
        let cluster = Cluster::connect_with_timeout(RESPONSE_TIMEOUT)?;
        Ok(Self { cluster, retry_limit, topics: BTreeMap::new(), coordinators: BTreeMap::new() })
    }

    /// Runs an idempotent operation until it succeeds, fails permanently or exceeds the retry limit.
    pub fn retry<T>(
        &mut self,
        mut attempt: impl FnMut(&mut Self) -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        let mut retry = RetryState::new(Some(self.retry_limit));
        loop {
            match attempt(self) {
                Err(error @ CliError::Unreachable { .. }) => {
                    retry.back_off(error)?;
                    // If reconnecting fails, the next attempt reports the error.
                    let _ = self.cluster.reconnect();
                }
                Err(error @ CliError::Rejected { code, .. }) if is_retriable(code) => {
                    retry.back_off(error)?;
                }
                outcome => return outcome.inspect(|_| retry.reset()),
            }
            self.topics.clear();
            self.coordinators.clear();
        }
    }

    /// Discards the cached metadata of all topics.
    pub fn forget_topics(&mut self) {
        self.topics.clear();
    }

    /// Replaces all connections, and discards the cached leaders and coordinators.
    pub fn reconnect(&mut self) -> Result<(), CliError> {
        self.topics.clear();
        self.coordinators.clear();
        self.cluster.reconnect()
    }

    /// Returns a topic's metadata, or `None` if it does not exist.
    pub fn find_topic(&mut self, name: &str) -> Result<Option<Rc<MetadataResponseTopic>>, CliError> {
        if let Some(topic) = self.topics.get(name) {
            return Ok(topic.clone());
        }
        let topic = CliError::single_result(self.cluster.metadata(Some(&[name]), IfMissing::Fail)?.topics)?;
        let exists = topic.error_code != ErrorCode::UnknownTopicOrPartition.code();
        if exists {
            CliError::check(|| format!("topic {name}"), topic.error_code, None)?;
        }
        let topic = exists.then(|| Rc::new(topic));
        self.topics.insert(name.to_owned(), topic.clone());
        Ok(topic)
    }

    /// Returns the metadata of a topic that must exist.
    pub fn topic(&mut self, name: &str) -> Result<Rc<MetadataResponseTopic>, CliError> {
        self.find_topic(name)?.ok_or_else(|| {
            let advice = format!("create it with `{}`", CommandLine::new("corelane topic create").name(name));
            let advice =
                suggestion::or_advice(suggestion::for_topic(self.cluster.bootstrap(), name), &advice);
            CliError::NotFound(format!("topic {name} does not exist{advice}"))
        })
    }

    /// Returns the connection to the coordinator of a group or a transactional ID.
    pub fn coordinator(&mut self, kind: CoordinatorType, id: &str) -> Result<&mut Connection, CliError> {
        let key = (kind as i8, id.to_owned());
        let broker = match self.coordinators.get(&key) {
            Some(broker) => *broker,
            None => self.cluster.coordinator(kind, id)?,
        };
        self.coordinators.insert(key, broker);
        self.cluster.connection_to(broker)
    }
}
