//! Calls the brokers on behalf of a caller, over pooled connections.
//!
//! Each HTTP request asks for metadata with the caller's own login, which also checks the credentials before a request
//! body is read. Only a page that continues a [remainder](crate::remainder) can do without.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_client::cluster::IfMissing;
use broker_client::error::CliError;
use futures_util::future::{select_ok, try_join_all};
use hyper::StatusCode;
use rustls::ClientConfig;
use tokio::time::{Instant, sleep, timeout};
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::kafka::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse};
use wire::kafka::{ErrorCode, Request, Str, Uuid};
use wire_client::brokers::Brokers as Advertised;

use crate::access::Caller;
use crate::connection::Connection;
use crate::error::{HttpError, check_partition};
use crate::limits::{BROKER_TIMEOUT, RETRY_TIMEOUT, THROTTLE_MAX};
use crate::pool::Pool;

const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// The addresses of a cluster and the idle connections to it.
pub(crate) struct Brokers {
    bootstrap: Vec<String>,
    tls: Option<Arc<ClientConfig>>,
    /// The bootstrap and advertised addresses in order of preference. An address that fails moves to the end.
    addresses: RefCell<Vec<String>>,
    pub(crate) idle: Pool<(Caller, String), Connection>,
}

/// A caller's access to the cluster.
#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) brokers: Rc<Brokers>,
    pub(crate) caller: Caller,
}

/// The metadata of a topic.
#[derive(Clone)]
pub(crate) struct Topic {
    pub(crate) name: Str,
    pub(crate) id: Uuid,
    /// Whether the broker reports that the topic is neither compacted nor a view.
    pub(crate) is_append_only: bool,
    /// The sum of the partitions' leader epochs, which grows with each election.
    pub(crate) elections: i64,
    /// When the metadata was requested.
    pub(crate) requested_at: Instant,
    /// The address of each partition's leader, if it has one. There is at least one partition.
    pub(crate) leaders: BTreeMap<i32, Option<Rc<str>>>,
}

/// Paces the retries of one operation.
#[derive(Default)]
pub(crate) struct Backoff {
    failing_since: Option<Instant>,
}

impl Brokers {
    /// Creates the pool for a comma-separated list of bootstrap servers, without connecting.
    pub(crate) fn new(servers: &str, tls: Option<Arc<ClientConfig>>) -> Self {
        let bootstrap: Vec<_> = servers.split(',').map(str::to_owned).collect();
        Self { addresses: bootstrap.clone().into(), bootstrap, tls, idle: Pool::default() }
    }

    /// Succeeds if any broker responds on a new connection.
    pub(crate) async fn probe(&self) -> Result<(), HttpError> {
        let addresses = self.addresses.borrow().clone();
        select_ok(addresses.iter().map(|address| Box::pin(self.open(address)))).await.map(drop)
    }

    /// Returns whether a broker responds on a listener without SASL.
    pub(crate) async fn admit_anonymous(&self) -> bool {
        let requires_sasl = async |address: &String| {
            within(BROKER_TIMEOUT, address, self.open(address).await?.requires_sasl()).await
        };
        let first = select_ok(self.bootstrap.iter().map(|address| Box::pin(requires_sasl(address)))).await;
        first.is_ok_and(|(requires_sasl, _)| !requires_sasl)
    }

    async fn open(&self, address: &str) -> Result<Connection, HttpError> {
        within(BROKER_TIMEOUT, address, Connection::open(address, self.tls.as_ref())).await
    }

    fn record_failure(&self, address: &str) {
        self.addresses.borrow_mut().sort_by_key(|known| known == address);
        self.idle.remove_if(|(_, connected_to)| connected_to == address);
    }

    fn record_advertised(&self, advertised: &Advertised) {
        let mut addresses = self.addresses.borrow_mut();
        addresses.retain(|known| self.bootstrap.contains(known) || advertised.contains(known));
        for new in advertised.addresses() {
            if !addresses.iter().any(|known| known == new) {
                addresses.push(new.to_owned());
            }
        }
    }
}

impl Client {
    /// Sends a request that any broker can handle.
    pub(crate) async fn call_any<R: Request>(&self, request: &R) -> Result<R::Response, HttpError> {
        let address = self.brokers.addresses.borrow()[0].clone();
        self.call(Some(&address), request, Duration::ZERO, |_| 0).await
    }

    /// Sends a request that the broker may hold for `wait`. An `address` of `None` stands for a missing leader.
    ///
    /// The result is delayed by the response's `throttle_time_ms`. A broker enforces a quota by muting the connection
    /// for that time, which alone would only make the proxy open another one.
    pub(crate) async fn call<R: Request>(
        &self,
        address: Option<&str>,
        request: &R,
        wait: Duration,
        throttle_time_ms: fn(&R::Response) -> i32,
    ) -> Result<R::Response, HttpError> {
        let address = address.ok_or_else(|| HttpError::unavailable("a partition has no leader"))?;
        let key = (self.caller.clone(), address.to_owned());
        let outcome = match self.brokers.idle.take(&key) {
            Some(mut connection) => {
                let response = within(wait + BROKER_TIMEOUT, address, connection.call(request)).await;
                response.map(|response| (connection, response))
            }
            None => Box::pin(self.call_on_new_connection(address, request, wait)).await,
        };
        let (connection, response) = outcome.inspect_err(|error| {
            if error.status.is_server_error() && !error.is_overload {
                self.brokers.record_failure(address);
            }
        })?;
        if let throttle_ms @ 1.. = throttle_time_ms(&response) {
            sleep(Duration::from_millis(throttle_ms as u64).min(THROTTLE_MAX)).await;
        }
        let expires_at = connection.expires_at;
        self.brokers.idle.put(key, connection, expires_at);
        Ok(response)
    }

    async fn call_on_new_connection<R: Request>(
        &self,
        address: &str,
        request: &R,
        wait: Duration,
    ) -> Result<(Connection, R::Response), HttpError> {
        let mut connection = self.brokers.open(address).await?;
        if let Some(credentials) = &self.caller.credentials {
            within(BROKER_TIMEOUT, address, connection.authenticate(credentials)).await?;
        }
        let response = within(wait + BROKER_TIMEOUT, address, connection.call(request)).await;
        // A listener with SASL closes the connection of an anonymous client without giving a reason.
        if response.as_ref().is_err_and(|error| !error.is_overload)
            && self.caller.credentials.is_none()
            && within(BROKER_TIMEOUT, address, self.brokers.open(address).await?.requires_sasl()).await?
        {
            let message = "the broker requires authentication; send Basic or Bearer credentials";
            return Err(HttpError::new(StatusCode::UNAUTHORIZED, message));
        }
        Ok((connection, response?))
    }

    /// Returns the sorted names of the topics that the caller may describe, without the internal ones.
    pub(crate) async fn topic_names(&self) -> Result<Vec<String>, HttpError> {
        let topics = self.metadata(None, IfMissing::Fail).await?.topics.into_iter();
        let names = topics.filter(|topic| !topic.is_internal).filter_map(|topic| topic.name);
        let mut names: Vec<_> = names.map(|name| name.as_str().to_owned()).collect();
        names.sort_unstable();
        Ok(names)
    }

    /// Returns the current metadata of a topic, or fails with 404 if it does not exist.
    pub(crate) async fn topic(&self, name: &str, missing: IfMissing) -> Result<Topic, HttpError> {
        let requested_at = Instant::now();
        let response = self.metadata(Some(name), missing).await?;
        let advertised = Advertised::from_metadata(&response);
        self.brokers.record_advertised(&advertised);
        let topic = CliError::single_result(response.topics)?;
        if topic.error_code == ErrorCode::UnknownTopicOrPartition.code() {
            return Err(HttpError::new(StatusCode::NOT_FOUND, format!("topic {name} does not exist")));
        }
        CliError::check(|| format!("topic {name}"), topic.error_code, None)?;
        if topic.partitions.is_empty() {
            return Err(HttpError::unavailable(format!("topic {name} has no partitions yet")));
        }
        // The partitions of one leader share its address, because thousands of long polls may each hold a topic.
        let mut shared = BTreeMap::new();
        let mut address =
            |id| shared.entry(id).or_insert_with(|| advertised.address(id).map(Rc::from)).clone();
        let leaders = topic.partitions.iter().map(|each| (each.partition_index, address(each.leader_id)));
        Ok(Topic {
            name: name.into(),
            id: topic.topic_id,
            is_append_only: topic.is_append_only,
            elections: topic.partitions.iter().map(|each| i64::from(each.leader_epoch)).sum(),
            requested_at,
            leaders: leaders.collect(),
        })
    }

    /// Updates the leaders of a topic. After a transient failure, it keeps the old ones.
    pub(crate) async fn refresh(&self, topic: &mut Topic) -> Result<(), HttpError> {
        match self.topic(&topic.name, IfMissing::Fail).await {
            Ok(current) => *topic = current,
            Err(error) if error.is_transient() => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn metadata(&self, name: Option<&str>, missing: IfMissing) -> Result<MetadataResponse, HttpError> {
        let topics =
            name.map(|name| vec![MetadataRequestTopic { name: Some(name.into()), ..Default::default() }]);
        let allow_auto_topic_creation = missing == IfMissing::Create;
        let mark_views = name.is_some();
        let request = MetadataRequest { topics, allow_auto_topic_creation, mark_views, ..Default::default() };
        self.call_any(&request).await
    }

    /// Returns the offset of each partition for a `ListOffsets` timestamp.
    pub(crate) async fn list_offsets(
        &self,
        topic: &Topic,
        partitions: &[i32],
        timestamp: i64,
        read_committed: bool,
    ) -> Result<BTreeMap<i32, i64>, HttpError> {
        let query =
            |partition_index| ListOffsetsPartition { partition_index, timestamp, ..Default::default() };
        let calls = topic.by_leader(partitions.iter().copied()).into_iter().map(|(leader, led)| {
            let partitions = led.into_iter().map(query).collect();
            let request = ListOffsetsRequest {
                replica_id: -1,
                isolation_level: read_committed.into(),
                topics: vec![ListOffsetsTopic { name: topic.name.clone(), partitions }],
                ..Default::default()
            };
            async move { self.call(leader.as_deref(), &request, Duration::ZERO, |_| 0).await }
        });
        let topics = try_join_all(calls).await?.into_iter().flat_map(|response| response.topics);
        let mut offsets = BTreeMap::new();
        for result in topics.flat_map(|topic| topic.partitions) {
            check_partition(result.partition_index, result.error_code, None)?;
            offsets.insert(result.partition_index, result.offset);
        }
        if !partitions.iter().all(|partition| offsets.contains_key(partition)) {
            return Err(HttpError::bad_gateway("the broker's response lacks a partition"));
        }
        Ok(offsets)
    }
}

impl Topic {
    /// Fails with 404 unless the topic has this partition.
    pub(crate) fn require(&self, partition: i32) -> Result<(), HttpError> {
        if self.leaders.contains_key(&partition) {
            return Ok(());
        }
        Err(HttpError::new(
            StatusCode::NOT_FOUND,
            format!("topic {} has no partition {partition}", &*self.name),
        ))
    }

    /// Groups partitions by the address of their leader, keeping their order.
    pub(crate) fn by_leader(
        &self,
        partitions: impl Iterator<Item = i32>,
    ) -> Vec<(Option<Rc<str>>, Vec<i32>)> {
        let mut groups = Vec::<(Option<Rc<str>>, Vec<i32>)>::new();
        for partition in partitions {
            let leader = self.leaders.get(&partition).cloned().flatten();
            match groups.iter_mut().find(|(known, _)| *known == leader) {
                Some((_, led)) => led.push(partition),
                None => groups.push((leader, vec![partition])),
            }
        }
        groups
    }
}

impl Backoff {
    /// Sleeps before the next attempt. Returns `error` if it is permanent, or once [`RETRY_TIMEOUT`] has elapsed.
    pub(crate) async fn wait(&mut self, error: HttpError) -> Result<(), HttpError> {
        let elapsed = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        if !error.is_transient() || elapsed >= RETRY_TIMEOUT {
            return Err(error);
        }
        sleep(elapsed.clamp(BACKOFF_MIN, BACKOFF_MAX)).await;
        Ok(())
    }
}

/// Runs an idempotent operation until it succeeds, fails permanently or has failed for [`RETRY_TIMEOUT`].
pub(crate) async fn with_retries<T>(attempt: impl AsyncFn() -> Result<T, HttpError>) -> Result<T, HttpError> {
    let mut backoff = Backoff::default();
    loop {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) => backoff.wait(error).await?,
        }
    }
}

/// Returns the partitions in order, but starting with a random one, to spread requests over them.
pub(crate) fn rotated(partitions: impl Iterator<Item = i32>) -> Vec<i32> {
    let mut partitions: Vec<_> = partitions.collect();
    let first = RandomState::new().hash_one(0) as usize % partitions.len().max(1);
    partitions.rotate_left(first);
    partitions
}

async fn within<T>(
    limit: Duration,
    address: &str,
    operation: impl Future<Output = Result<T, HttpError>>,
) -> Result<T, HttpError> {
    let timed_out = |_| HttpError::unavailable(format!("the broker at {address} did not respond in time"));
    timeout(limit, operation).await.map_err(timed_out)?
}
