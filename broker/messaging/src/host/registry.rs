//! Starts and closes the hosts of a shard as the topology changes.
//!
//! Every request checks its own host against the current topology. A scan checks the hosts of the queues that have
//! changed, or all hosts if that is unknown or a node has changed. It pauses in proportion to its length, so that a
//! series of changes costs a bounded share of the CPU.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use broker_metadata::change_log::ChangeLog;
use broker_metadata::image::Node;
use broker_metadata::messaging::queue::{QueueDefinition, QueueType};
use broker_metrics::discards::Reason;
use reactor::sync::Notify;
use wire::kafka::Uuid;

use super::changed::Visitor;
use super::metrics::{Resting, count_if_deleted};
use super::queue::Host;
use super::session::Session;
use super::{dispatch, intents, recovery};
use crate::Messaging;
use crate::consume::endpoint;
use crate::limits::{HOST_RETRY_PAUSE_MAX, HOSTS_LOADING_MAX};
use crate::store::{self, Store, StoreError};
use crate::topology::{HostTerm, QueuePart, Topology};

/// The pause after a scan, for each part that it has checked.
const SCAN_PAUSE_PER_PART: Duration = Duration::from_micros(50);
/// The longest pause after a scan.
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The queues that one shard hosts. Hosts and sessions are owned by their tasks.
#[derive(Default)]
pub(crate) struct Hosts {
    running: RefCell<BTreeMap<QueuePart, Weak<Host>>>,
    pub(super) sessions: RefCell<BTreeMap<u64, Weak<Session>>>,
    /// The [passes](Visitor) that have yet to visit each part, as bits.
    pub(super) changed: RefCell<BTreeMap<QueuePart, u8>>,
    pub(super) resting: RefCell<Resting>,
    /// The parts that should have a host although no request has needed one.
    unstarted: RefCell<BTreeSet<QueuePart>>,
    loading_count: Cell<usize>,
    /// Notified when a part is added to `unstarted`, and when a host has finished loading.
    may_start: Notify,
    last_id: Cell<u64>,
    /// The forwards that the shutdown of the node has stopped.
    pub(super) held_for_shutdown: RefCell<Option<Rc<super::moves::HeldForwards>>>,
}

/// What a scan remembers of its topology, which it must not keep alive.
struct Scanned {
    nodes: Vec<Node>,
    topics: ChangeLog,
    stored: ChangeLog,
    temporary: ChangeLog,
}

impl Scanned {
    fn of(topology: &Topology) -> Self {
        let [topics, stored] = topology.image.change_logs().map(ChangeLog::clone);
        let nodes = topology.image.nodes().cloned().collect();
        Self { nodes, topics, stored, temporary: topology.temporary.changes.clone() }
    }

    /// Returns the IDs of the queues whose definition or host may differ in `topology`, or `None` if all may.
    fn changed_queues(&self, topology: &Topology) -> Option<BTreeSet<Uuid>> {
        let (image, [topics, stored]) = (&topology.image, topology.image.change_logs());
        let mut ids = BTreeSet::from_iter(stored.since(&self.stored)?);
        ids.extend(topology.temporary.changes.since(&self.temporary)?);
        for topic in BTreeSet::from_iter(topics.since(&self.topics)?) {
            ids.extend(image.messaging().queues_of_topic(&topic).map(|queue| queue.id));
        }
        image.nodes().eq(&self.nodes).then_some(ids)
    }
}

impl Hosts {
    /// Returns an ID that is higher than the earlier ones, and that no earlier process is likely to have used.
    pub(super) fn next_id(&self) -> u64 {
        if self.last_id.get() == 0 {
            self.last_id.set(reactor::random_u64() >> 1);
        }
        self.last_id.set(self.last_id.get() + 1);
        self.last_id.get()
    }

    pub(super) fn running(&self, part: QueuePart) -> Option<Rc<Host>> {
        self.running.borrow().get(&part)?.upgrade()
    }

    pub(super) fn all(&self) -> Vec<Rc<Host>> {
        self.running.borrow().values().filter_map(Weak::upgrade).collect()
    }

    fn start_later(&self, part: QueuePart) {
        if !self.running.borrow().contains_key(&part) {
            self.unstarted.borrow_mut().insert(part);
            self.may_start.notify_one();
        }
    }
}

/// Starts the background tasks of this module.
pub(crate) fn start(messaging: &Rc<Messaging>) {
    endpoint::spawn("host-scan", follow_topology(Rc::clone(messaging))).detach();
    endpoint::spawn("host-start", start_unstarted(Rc::clone(messaging))).detach();
}

/// Returns the host of a part, which may still be loading. Starts, updates or closes it as the topology requires.
pub(super) fn host(messaging: &Rc<Messaging>, part: QueuePart) -> Result<Rc<Host>, StoreError> {
    let topology = messaging.topology();
    let (assignment, running) = (assignment(messaging, &topology, part), messaging.hosts.running(part));
    if let Some(host) = running {
        match assignment {
            Ok((queue, term)) if term == host.term && !host.is_closed() => {
                host.set_definition(queue);
                return Ok(host);
            }
            _ => host.close(assignment.err().unwrap_or(StoreError::Unavailable)),
        }
    }
    let (queue, term) = assignment?;
    let timeout_ms = messaging.context.config.amqp.consumer_timeout_ms;
    let host = Rc::new(Host::new(queue, part, term, messaging.hosts.next_id(), timeout_ms));
    messaging.hosts.running.borrow_mut().insert(part, Rc::downgrade(&host));
    messaging.hosts.mark_changed(part);
    messaging.hosts.loading_count.update(|count| count + 1);
    endpoint::spawn("host", run(Rc::clone(messaging), Rc::clone(&host))).detach();
    Ok(host)
}

/// Returns the queue and the term of a part, if this shard is to host it.
fn assignment<'a>(
    messaging: &Messaging,
    topology: &'a Topology,
    part: QueuePart,
) -> Result<(&'a Arc<QueueDefinition>, HostTerm), StoreError> {
    let queue = topology.queue_by_id(&Uuid(part.queue)).ok_or(StoreError::Deleted)?;
    let location = topology.host_of(part).filter(|location| location.address == messaging.context.address());
    Ok((queue, location.ok_or(StoreError::Unavailable)?.term))
}

/// Loads and serves a host. Afterwards, another one is started if this shard should still have one.
async fn run(messaging: Rc<Messaging>, host: Rc<Host>) {
    let (hosts, queue) = (&messaging.hosts, host.queue());
    let opened = Box::pin(load(&messaging, &host)).await;
    hosts.loading_count.update(|count| count - 1);
    hosts.may_start.notify_one();
    match opened {
        Ok(store) => {
            host.finish_loading();
            intents::resume(&messaging, &host, &store);
            dispatch::run(&messaging, &host, &*store).await;
        }
        Err(error) => host.close(error),
    }
    host.close(StoreError::Unavailable);
    let part = host.part;
    if hosts.running(part).is_some_and(|current| Rc::ptr_eq(&current, &host)) {
        hosts.running.borrow_mut().remove(&part);
        hosts.changed.borrow_mut().remove(&part);
        messaging.stats.forget_queue(part);
        if hosts.resting.borrow().contains(part) {
            hosts.revisit(Visitor::Reports, part);
        }
    }
    let reason = if host.state.borrow().is_deleting { Reason::Unused } else { Reason::Deleted };
    let messages = host.final_messages.get();
    drop(host);
    if assignment(&messaging, &messaging.topology(), part).is_ok() {
        reactor::sleep(HOST_RETRY_PAUSE_MAX).await;
        hosts.start_later(part);
    }
    // This comes last, because a deleted queue loses its partition before it leaves the topology.
    count_if_deleted(&messaging, &queue, reason, messages);
}

/// Opens and recovers the store of a host.
async fn load(messaging: &Rc<Messaging>, host: &Host) -> Result<Rc<dyn Store>, StoreError> {
    messaging.wait_for_move(host.part).await;
    let queue = host.queue();
    let store = store::open(messaging, Arc::clone(&queue), host.part.partition).await?;
    host.set_store(&store)?;
    if !Arc::ptr_eq(&queue, &host.queue()) {
        store.set_definition(host.queue());
    }
    if messaging.hosts.held_for_shutdown.borrow().is_some() {
        store.hold_forwards(true);
    }
    recovery::recover(messaging, host, &*store).await?;
    Rc::clone(&store).start(Rc::clone(messaging)).await;
    if host.is_closed() { Err(StoreError::Unavailable) } else { Ok(store) }
}

async fn follow_topology(messaging: Rc<Messaging>) {
    let mut previous = None::<Scanned>;
    loop {
        let topology = messaging.topology();
        let changed = previous.replace(Scanned::of(&topology)).and_then(|it| it.changed_queues(&topology));
        let checked = match changed {
            Some(ids) => scan_changed(&messaging, &topology, ids).await,
            None => scan_all(&messaging, &topology).await,
        };
        let scanned = Rc::downgrade(&topology);
        drop(topology);
        if checked > 0 {
            reactor::sleep((SCAN_PAUSE_PER_PART * checked).min(SCAN_PAUSE_MAX)).await;
        }
        if Rc::downgrade(&messaging.topology()).ptr_eq(&scanned) {
            messaging.topology_changed().await;
        }
    }
}

/// Checks the running hosts of some queues, and looks for missing ones. Returns the number of parts that were visited.
async fn scan_changed(messaging: &Rc<Messaging>, topology: &Topology, ids: BTreeSet<Uuid>) -> u32 {
    let mut visited = 0;
    for id in ids {
        let [first, last] = [0, i32::MAX].map(|partition| QueuePart { queue: id.0, partition });
        let running = messaging.hosts.running.borrow().range(first..=last).map(|(part, _)| *part).collect();
        visited += check_running(messaging, running).await;
        visited += topology.queue_by_id(&id).map_or(0, |queue| find_missing(messaging, topology, queue));
        reactor::yield_if_needed().await;
    }
    visited
}

/// Like [`scan_changed`], for all queues.
async fn scan_all(messaging: &Rc<Messaging>, topology: &Topology) -> u32 {
    let running = messaging.hosts.running.borrow().keys().copied().collect();
    let mut visited = check_running(messaging, running).await;
    for vhost in topology.image.messaging().vhosts() {
        let delay_queues = vhost.exchanges.values().filter_map(|exchange| exchange.delay_queue.as_ref());
        let rules = topology.image.messaging().rule_queues(vhost);
        for queue in topology.queues(vhost).chain(delay_queues).chain(rules) {
            visited += find_missing(messaging, topology, queue);
            reactor::yield_if_needed().await;
        }
    }
    visited
}

async fn check_running(messaging: &Rc<Messaging>, parts: Vec<QueuePart>) -> u32 {
    for part in &parts {
        // The call closes a host that no longer belongs here.
        let _ = host(messaging, *part);
        reactor::yield_if_needed().await;
    }
    parts.len() as u32
}

/// Schedules the start of the hosts that a queue should have on this shard, and returns the number of its parts.
fn find_missing(messaging: &Messaging, topology: &Topology, queue: &QueueDefinition) -> u32 {
    if queue.rule.is_some() && queue.kind == QueueType::Stream {
        return 0;
    }
    let parts = topology.parts_of(queue);
    let count = parts.len() as u32;
    for part in parts {
        if topology.host_of(part).is_some_and(|host| host.address == messaging.context.address()) {
            messaging.hosts.start_later(part);
        }
    }
    count
}

/// Starts the hosts that no request has needed, a limited number at a time.
async fn start_unstarted(messaging: Rc<Messaging>) {
    let hosts = &messaging.hosts;
    loop {
        while hosts.unstarted.borrow().is_empty() {
            hosts.may_start.notified().await;
        }
        if hosts.loading_count.get() >= HOSTS_LOADING_MAX {
            // The timeout keeps hosts that cannot load from stopping all others.
            let _ = reactor::timeout(HOST_RETRY_PAUSE_MAX, async {
                while hosts.loading_count.get() >= HOSTS_LOADING_MAX {
                    hosts.may_start.notified().await;
                }
            })
            .await;
        }
        let next = hosts.unstarted.borrow_mut().pop_first();
        if let Some(part) = next {
            // The part may have moved since the scan.
            let _ = host(&messaging, part);
        }
        reactor::yield_if_needed().await;
    }
}
