//! Share sessions (KIP-932): the partitions that a consumer fetches from this broker, and the epoch of its next
//! request.
//!
//! A session lives on the shard of the connection that opened it, and ends with that connection. It needs no
//! timeout of its own, because idle connections are closed and locks expire. A request on another connection
//! finds the session through the node's directory, if its [`Reach`] is the node.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use broker_config::ids::ShardId;
use broker_metrics::attention::describe_client;
use broker_server::context::Context;
use broker_server::directory::Listing;
use broker_server::join::join_all;
use broker_server::peer::Caller;
use broker_server::route::Reach;
use broker_shard::PartitionId;
use reactor::resource::Reservation;
use wire::kafka::ErrorCode;

use super::Departure;
use super::consumer::{self, Consumer};
use crate::Features;
use crate::limits::{SHARE_SESSION_BYTES, SHARE_SESSION_PARTITION_BYTES, SHARE_SESSION_PARTITIONS_MAX};

/// The share sessions of one shard's connections.
#[derive(Default)]
pub(super) struct Sessions {
    by_consumer: RefCell<BTreeMap<Arc<Consumer>, Session>>,
    /// The consumers by connection ID and session ID.
    by_connection: RefCell<BTreeMap<(u64, u64), Arc<Consumer>>>,
    node_count: OnceCell<Arc<SessionCount>>,
    last_id: Cell<u64>,
}

/// The number of sessions on a node.
#[derive(Default)]
struct SessionCount(AtomicUsize);

/// Makes a session known to the other shards until it is dropped.
struct Presence {
    _listing: Listing,
    node_count: Arc<SessionCount>,
}

struct Session {
    id: u64,
    connection: u64,
    consumer: Arc<Consumer>,
    /// See [`SessionSample::client`].
    client: Arc<str>,
    /// Whether the consumer has fetched since the previous sample.
    has_fetched: bool,
    next_epoch: i32,
    partitions: BTreeSet<PartitionId>,
    /// Counts the fetches, each of which starts at the next partition.
    rotation: usize,
    memory: Reservation,
    _presence: Presence,
}

/// The changes that a fetch makes to its session.
#[derive(Default)]
pub struct SessionUpdate {
    /// The partitions to add.
    pub added: Vec<PartitionId>,
    /// The partitions to remove afterwards. The consumer keeps the records that it holds there.
    pub forgotten: Vec<PartitionId>,
}

/// A session as one request sees it.
pub struct SessionView {
    /// The session's consumer.
    pub consumer: Arc<Consumer>,
    /// The partitions to fetch, in the order of this request's turn, or those of a closed session.
    pub partitions: Vec<PartitionId>,
    shard: ShardId,
    id: u64,
}

/// A session, as the search for stuck consumers sees it.
pub(super) struct SessionSample {
    pub(super) consumer: Arc<Consumer>,
    /// The description of the client. It has no port, so that it is equal on all nodes.
    pub(super) client: Arc<str>,
    /// The session's partitions if the consumer has not fetched since the previous sample, and otherwise none.
    pub(super) unfetched: Vec<PartitionId>,
}

/// Opens a session whose next epoch is 1. As in Kafka, it replaces any other session of the consumer, and the
/// consumer keeps its records.
///
/// # Errors
/// Fails with `SHARE_SESSION_LIMIT_REACHED` if there are too many sessions or they use too much memory.
pub async fn open(
    features: &Rc<Features>,
    caller: &Caller<'_>,
    reach: Reach,
    consumer: &Consumer,
    update: &SessionUpdate,
) -> Result<SessionView, ErrorCode> {
    let context = &features.context;
    let consumer = Arc::new(Consumer { group: consumer.group.detached(), name: consumer.name.detached() });
    let replace = |shard| {
        let consumer = Arc::clone(&consumer);
        features.on_shard(shard, move |home| async move {
            home.queues.sessions.remove(&consumer);
        })
    };
    join_all(other_holders(context, reach, &consumer).into_iter().map(replace)).await;
    let sessions = &features.queues.sessions;
    sessions.remove(&consumer);
    let node_count = Arc::clone(sessions.node_count.get_or_init(|| context.node_wide.get()));
    let on_node = node_count.0.fetch_add(1, Ordering::Relaxed);
    let presence = Presence { _listing: context.directory.list(&listed_name(&consumer)), node_count };
    let existing = if reach == Reach::Node { on_node } else { sessions.by_consumer.borrow().len() };
    let has_room = existing < context.config.queue.sessions_max as usize;
    let memory =
        context.shard.memory.sessions.try_reserve(caller.key, SHARE_SESSION_BYTES).filter(|_| has_room);
    let (id, connection) = (sessions.last_id.get() + 1, caller.peer.connection);
    sessions.last_id.set(id);
    let (user, host) = (caller.session.principal.user(), caller.session.address.ip().to_canonical());
    let mut session = Session {
        id,
        connection,
        consumer: Arc::clone(&consumer),
        client: describe_client(caller.client_id, user.unwrap_or_default(), &host.to_string()).into(),
        has_fetched: false,
        next_epoch: 1,
        partitions: BTreeSet::new(),
        // Consumers that start together should not all begin with the same partition.
        rotation: id as usize,
        memory: memory.ok_or(ErrorCode::ShareSessionLimitReached)?,
        _presence: presence,
    };
    let partitions = session.update(update)?;
    sessions.by_connection.borrow_mut().insert((connection, id), Arc::clone(&consumer));
    sessions.by_consumer.borrow_mut().insert(Arc::clone(&consumer), session);
    Ok(SessionView { consumer, partitions, shard: context.shard.index, id })
}

/// Checks and advances the epoch of a session. Only a fetch has an `update`, and gets the partitions.
///
/// # Errors
/// Fails with `SHARE_SESSION_NOT_FOUND` or `INVALID_SHARE_SESSION_EPOCH`, or with `SHARE_SESSION_LIMIT_REACHED`
/// if the session would become too large. The consumer must then open a new session.
pub async fn advance(
    features: &Rc<Features>,
    reach: Reach,
    consumer: Consumer,
    epoch: i32,
    update: Option<SessionUpdate>,
) -> Result<SessionView, ErrorCode> {
    find(features, reach, consumer, move |home, consumer| {
        let mut sessions = home.queues.sessions.by_consumer.borrow_mut();
        let session = sessions.get_mut(consumer)?;
        if session.next_epoch != epoch {
            return Some(Err(ErrorCode::InvalidShareSessionEpoch));
        }
        let partitions = update.as_ref().map_or(Ok(Vec::new()), |update| session.update(update));
        Some(partitions.map(|partitions| {
            session.next_epoch = epoch.checked_add(1).unwrap_or(1);
            session.view(&home.context, partitions)
        }))
    })
    .await
}

/// Removes a session. The caller should apply the last acknowledgements, and then [release](consumer::release)
/// the remaining records.
///
/// # Errors
/// Fails with `SHARE_SESSION_NOT_FOUND`.
pub async fn close(
    features: &Rc<Features>,
    reach: Reach,
    consumer: Consumer,
) -> Result<SessionView, ErrorCode> {
    find(features, reach, consumer, |home, consumer| {
        let session = home.queues.sessions.remove(consumer)?;
        Some(Ok(session.view(&home.context, session.partitions.iter().copied().collect())))
    })
    .await
}

/// Ends the sessions that a closed connection had opened, and releases their records.
pub async fn end_for_connection(features: &Rc<Features>, connection: u64) {
    let sessions = &features.queues.sessions;
    while let Some(session) = sessions.remove_one_of(connection) {
        // A shutdown is not the consumer's failure, and must not take its records to the delivery limit.
        if !features.context.stopping.has_begun() {
            let partitions: Vec<_> = session.partitions.into_iter().collect();
            // Boxed to keep the future of every connection small.
            Box::pin(consumer::release(features, &session.consumer, &partitions, Departure::Lost)).await;
        }
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        self.node_count.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl SessionView {
    /// Returns whether the session has been neither closed nor replaced since.
    pub(super) async fn is_open(&self, features: &Rc<Features>) -> bool {
        let (consumer, id) = (Arc::clone(&self.consumer), self.id);
        let check = move |home: Rc<Features>| async move {
            home.queues.sessions.by_consumer.borrow().get(&consumer).is_some_and(|session| session.id == id)
        };
        features.on_shard(self.shard, check).await.unwrap_or(false)
    }
}

impl Sessions {
    /// Returns a sample of each session.
    pub(super) fn sample(&self) -> Vec<SessionSample> {
        let sample = |session: &mut Session| {
            let has_fetched = std::mem::take(&mut session.has_fetched);
            SessionSample {
                consumer: Arc::clone(&session.consumer),
                client: Arc::clone(&session.client),
                unfetched: if has_fetched {
                    Vec::new()
                } else {
                    session.partitions.iter().copied().collect()
                },
            }
        };
        self.by_consumer.borrow_mut().values_mut().map(sample).collect()
    }

    fn remove(&self, consumer: &Consumer) -> Option<Session> {
        let session = self.by_consumer.borrow_mut().remove(consumer)?;
        self.by_connection.borrow_mut().remove(&(session.connection, session.id));
        Some(session)
    }

    fn remove_one_of(&self, connection: u64) -> Option<Session> {
        let ids = (connection, 0)..=(connection, u64::MAX);
        let consumer = Arc::clone(self.by_connection.borrow().range(ids).next()?.1);
        self.remove(&consumer)
    }
}

impl Session {
    /// Applies a fetch's changes, unless they exceed a limit, and returns the partitions for that fetch.
    fn update(&mut self, update: &SessionUpdate) -> Result<Vec<PartitionId>, ErrorCode> {
        let count =
            self.partitions.len() + update.added.iter().filter(|id| !self.partitions.contains(id)).count();
        let names_bytes = self.consumer.group.len() + self.consumer.name.len();
        let bytes = SHARE_SESSION_BYTES + names_bytes + count * SHARE_SESSION_PARTITION_BYTES;
        if count > SHARE_SESSION_PARTITIONS_MAX
            || (bytes != self.memory.bytes() && !self.memory.try_resize(bytes))
        {
            return Err(ErrorCode::ShareSessionLimitReached);
        }
        self.partitions.extend(&update.added);
        for id in &update.forgotten {
            self.partitions.remove(id);
        }
        let mut partitions: Vec<_> = self.partitions.iter().copied().collect();
        self.rotation += 1;
        self.has_fetched = true;
        partitions.rotate_left(self.rotation % self.partitions.len().max(1));
        Ok(partitions)
    }

    fn view(&self, home: &Context, partitions: Vec<PartitionId>) -> SessionView {
        SessionView { consumer: Arc::clone(&self.consumer), partitions, shard: home.shard.index, id: self.id }
    }
}

/// Calls `visit` on the shards that may have the consumer's session, until it finds the session and returns a result.
async fn find(
    features: &Rc<Features>,
    reach: Reach,
    consumer: Consumer,
    visit: impl Fn(&Features, &Consumer) -> Option<Result<SessionView, ErrorCode>> + Send + Sync + 'static,
) -> Result<SessionView, ErrorCode> {
    if let Some(result) = visit(features, &consumer) {
        return result;
    }
    let holders = other_holders(&features.context, reach, &consumer);
    let visit = Arc::new(move |home: &Features| visit(home, &consumer));
    for shard in holders {
        let visit = Arc::clone(&visit);
        if let Ok(Some(result)) = features.on_shard(shard, move |home| async move { visit(&home) }).await {
            return result;
        }
    }
    Err(ErrorCode::ShareSessionNotFound)
}

/// Returns the other shards that may have a session of `consumer`, and that clients see as the same broker as this one.
fn other_holders(context: &Context, reach: Reach, consumer: &Consumer) -> Vec<ShardId> {
    if reach != Reach::Node {
        return Vec::new();
    }
    let listed = context.directory.find(&[listed_name(consumer)]);
    listed.into_iter().map(ShardId).filter(|shard| *shard != context.shard.index).collect()
}

fn listed_name(consumer: &Consumer) -> String {
    format!("{}\0{}", consumer.group, consumer.name)
}
