//! The sessions of one partition, as a state machine without I/O.
//!
//! Every durable change is a [`Record`], which is applied at once and added to the *journal*, a buffer that the
//! caller writes to the log. An *urgent* record must be committed before the caller sends any later reply, notice,
//! relay or will. A *deferred* record, such as an acknowledgement, is harmless to lose and waits for the next write.
//!
//! | module | purpose |
//! |---|---|
//! | `records`, `apply`, `snapshot` | the log format, its replay, and snapshots |
//! | `commands` | applies the commands of gateways exactly once |
//! | `broadcasts` | lets other commands pass publications with many recipients |
//! | `lifecycle` | connections, takeovers, wills and session expiry |
//! | `will_copies` | the wills that queues, rules or the retained store have yet to store |
//! | `delivery`, `sending` | matching and queuing, and sending with flow control |
//! | `queue`, `messages` | the queue of a session, and the messages that queues share |
//! | `backlog`, `spill`, `fetch` | the limits on backlogs, and their moves between memory and the log |
//! | `stream` | the notices for a gateway |
//! | `relays`, `membership`, `groups` | messages between coordinators, and shared subscriptions |
//! | `fencing` | revokes connections, and rejects their late publications |
//! | `access` | the permissions of owners, and their shares of the memory |
//! | `abandoned` | the limit on session expiry |
//! | `interest` | the keys that other nodes route by |
//! | `restore` | notices that the log comes from a backup |
//! | `listing`, `attention` | descriptions for administrators, and the sessions that need attention |
//! | `invariants` | the checks of debug builds |

mod abandoned;
mod access;
mod apply;
mod attention;
mod backlog;
mod broadcasts;
mod commands;
mod delivery;
mod fencing;
mod fetch;
mod filter_map;
mod groups;
mod interest;
mod invariants;
mod lifecycle;
mod listing;
mod membership;
mod messages;
mod queue;
pub(crate) mod records;
mod relays;
mod restore;
mod sending;
mod snapshot;
mod spill;
mod stream;
#[cfg(test)]
mod tests;
mod will_copies;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use broker_ledger::{Ledger, Tally};
use broker_messaging::publish::fences::{Fences, Generation};
use broker_metadata::access::Incarnation;

use self::access::{Access, SessionMemory};
use self::backlog::Backlog;
use self::broadcasts::Broadcasts;
use self::delivery::SubscriptionOptions;
pub(crate) use self::fetch::PayloadSource;
use self::filter_map::FilterMap;
pub(crate) use self::listing::{FoundSession, SessionQuery};
use self::membership::Groups;
use self::messages::Messages;
use self::queue::Queue;
use self::records::{DueWill, Presence, Progress, Record, SessionMetadata};
use self::relays::Relays;
pub(crate) use self::snapshot::Cursor;
pub(crate) use self::spill::{Bodies, Draft, Spill};
use self::stream::Stream;
use self::will_copies::WillCopies;
use crate::filter::FilterIndex;
use crate::limits::{
    BATCH_BYTES, Budgets, DEFERRED_DEQUEUE_BYTES_MAX, DEFERRED_RECORDS_MAX, PAGE_REF_BYTES, WORK_PER_STEP,
};
use crate::protocol::{ChannelId, ConnectionId, PartitionSet, Room, SessionId, SessionName};
use crate::{Counters, Publication, SessionKey, Subscription, Usage};

/// The state of one session coordinator.
pub(crate) struct State {
    partition: i32,
    /// The number of partitions of the topic, which the caller sets before it applies a record.
    pub(crate) partition_count: i32,
    /// The ID of the topic in which the log was written. It is `None` while the log is empty.
    topic: Option<[u8; 16]>,
    /// The limits, which the caller keeps current.
    pub(crate) budgets: Budgets,
    ledger: Rc<Ledger>,
    counters: Rc<Counters>,
    sessions: BTreeMap<SessionId, Box<Session>>,
    by_key: BTreeMap<SessionName, SessionId>,
    next_session: SessionId,
    /// The subscriptions that are not shared.
    filters: FilterIndex<SessionId, SubscriptionOptions>,
    subscription_count: usize,
    memory: SessionMemory,
    messages: Messages,
    pub(crate) backlog: Backlog,
    gateways: BTreeMap<ChannelId, GatewayState>,
    groups: Groups,
    /// Returns the partitions that may have members for a publication, and have yet to announce them to this one.
    pub(crate) find_unannounced: Box<dyn Fn(&Publication) -> PartitionSet>,
    relays: Relays,
    fences: Fences,
    /// The generation of the stamps that this coordinator issues.
    generation: Generation,
    /// The state knows which commands were applied, if they were first sent in this leader epoch or later.
    known_since_epoch: i32,
    /// See [`Record::Handover`].
    handed_over_since: Option<i32>,
    wills: BTreeMap<u64, (DueWill, Tally)>,
    /// The keys of the sessions that have an entry in `wills`. A key has at most one entry, because its client cannot
    /// reconnect while a will is due.
    keys_with_due_will: BTreeSet<SessionName>,
    pub(crate) will_copies: WillCopies,
    /// The permissions, which the caller keeps current.
    pub(crate) access: Arc<dyn Access>,
    /// The value of `mqtt.session.expiry.max.seconds`, which the caller keeps current.
    pub(crate) expiry_max_s: Option<u32>,
    /// The offline sessions by [`SessionMetadata::deadline_ms`].
    deadlines: BTreeSet<(i64, SessionId)>,
    /// The offline sessions that are not retired, by the time of their disconnection.
    offline: BTreeSet<(i64, SessionId)>,
    /// The sessions that have had queued messages since their last sweep. The periodic passes visit no others.
    backlogged: BTreeSet<SessionId>,
    /// The session at which the next sweep starts.
    sweep_from: SessionId,
    /// A session that has lost queued messages since the caller last took this value.
    pub(crate) overflowed: Option<Arc<SessionKey>>,
    pub(crate) journal: Journal,
    step: Step,
    watch: attention::Watch,
}

/// The records that have been applied and have yet to be written.
#[derive(Default)]
pub(crate) struct Journal {
    pub(crate) records: Vec<Record>,
    pub(crate) bytes: usize,
    /// The total size of the queue entries that the `Dequeue` records remove.
    dequeued_bytes: usize,
    /// Whether the records must be written now: output depends on them, the journal has reached a limit, or a flush
    /// was requested.
    pub(crate) is_urgent: bool,
}

/// The work between two chances for the caller to yield.
#[derive(Default)]
struct Step {
    now_ms: i64,
    /// Whether publications that must be stored are rejected.
    rejects_storage: bool,
    disk: Room,
    /// Whether the current command has added to something that is short of room.
    has_used_reserve: bool,
    work: usize,
    /// The client in the stamp of the publication that is being routed, if it has one.
    publisher: Option<u64>,
}

struct Session {
    metadata: SessionMetadata,
    /// Which of the successive users with the owner's name has created the session.
    incarnation: Incarnation,
    subscriptions: FilterMap<SubscriptionOptions>,
    queue: Queue,
    /// The memory of `metadata` and `subscriptions`, in the account of the session's user.
    memory: Tally,
    /// The same for the resident entries of `queue`. A message that several queues share counts in full for each.
    backlog: Tally,
    /// The packet identifiers of the client's QoS 2 publications that await their PUBREL.
    reserved: BTreeSet<u16>,
    /// The number of reads of retained messages that the connection has in progress.
    retained_reads: u32,
    /// The hashes of the topics for which a newer retained message was delivered during those reads.
    superseded: BTreeSet<u64>,
}

#[derive(Default)]
struct GatewayState {
    progress: Progress,
    connections: BTreeMap<ConnectionId, SessionId>,
    silent_ticks: u32,
    broadcasts: Broadcasts,
    stream: Stream,
}

impl State {
    pub(crate) fn new(
        partition: i32,
        budgets: Budgets,
        ledger: Rc<Ledger>,
        counters: Rc<Counters>,
        access: Arc<dyn Access>,
    ) -> Self {
        Self {
            partition,
            partition_count: 1,
            topic: None,
            budgets,
            ledger,
            counters,
            sessions: BTreeMap::new(),
            by_key: BTreeMap::new(),
            next_session: SessionId::default(),
            filters: FilterIndex::default(),
            subscription_count: 0,
            memory: SessionMemory::default(),
            access,
            keys_with_due_will: BTreeSet::new(),
            messages: Messages::default(),
            backlog: Backlog::default(),
            gateways: BTreeMap::new(),
            groups: Groups::new(partition),
            find_unannounced: Box::new(|_| PartitionSet::EMPTY),
            relays: Relays::default(),
            fences: Fences::default(),
            generation: Generation::default(),
            known_since_epoch: 0,
            handed_over_since: None,
            wills: BTreeMap::new(),
            will_copies: WillCopies::default(),
            expiry_max_s: None,
            deadlines: BTreeSet::new(),
            offline: BTreeSet::new(),
            backlogged: BTreeSet::new(),
            sweep_from: SessionId::default(),
            overflowed: None,
            journal: Journal::default(),
            step: Step::default(),
            watch: attention::Watch::default(),
        }
    }

    /// Sets the wall clock time and the state of the disk for the following calls, and renews their work budget.
    pub(crate) fn begin_step(&mut self, now_ms: i64, disk: Room) {
        self.check_invariants();
        self.backlog.now_ms = now_ms;
        self.backlog.free_page_refs = self.free_index_bytes() / PAGE_REF_BYTES;
        self.step = Step { now_ms, rejects_storage: self.is_out_of_room(disk), disk, ..Step::default() };
    }

    /// Prepares a replayed state for requests. Sends are not logged, so this assumes that the previous coordinator
    /// sent each connected session as many messages as it could.
    pub(crate) fn finish_load(&mut self) {
        for Session { metadata, queue, .. } in self.sessions.values_mut().map(Box::as_mut) {
            if let Presence::Online { .. } = metadata.presence {
                queue.assume_prefetch_sent();
                queue.progressed_at_ms = self.step.now_ms;
            }
        }
        self.relays.end = self.relays.end.max(self.first_unused_number());
    }

    /// Returns whether urgent records, notices or paging are waiting. New relays and wills come with urgent records.
    pub(crate) fn has_output(&self) -> bool {
        self.journal.is_urgent
            || self.gateways.values().any(|gateway| !gateway.stream.is_empty())
            || self.needs_spill()
            || self.needs_fetch()
    }

    /// Returns the bytes that count against the budgets for sessions, backlogs and relays.
    pub(crate) fn memory_bytes(&self) -> [usize; 3] {
        [self.memory.total + self.fences.bytes(), self.messages.bytes(), self.relays.bytes]
    }

    pub(crate) fn usage(&self) -> Usage {
        Usage {
            sessions: self.sessions.len(),
            subscriptions: self.subscription_count,
            queued_messages: self.messages.entries + self.messages.paged_entries,
            queued_bytes: self.backlog_bytes().map(|(_, bytes)| bytes).sum(),
            paged_messages: self.messages.paged_entries,
            waiting_wills: self.will_copies.count(),
            stalled_lanes: self.relays.stalled.iter().count(),
            nearly_full_sessions: self.backlog.near_limit.len(),
            bytes: self.memory_bytes().iter().sum(),
        }
    }

    /// Makes a change that must be committed before any later output.
    fn record(&mut self, record: Record) {
        self.record_deferred(record);
        self.journal.is_urgent = true;
    }

    /// Makes a change that a failover may undo.
    fn record_deferred(&mut self, record: Record) {
        if let Record::Dequeue(id, sequence) = &record
            && let Some(entry) = self.sessions.get(id).and_then(|session| session.queue.get(*sequence))
        {
            self.journal.dequeued_bytes += entry.bytes as usize;
        }
        self.apply(&record);
        self.journal.push(record);
        self.step.work += 1;
    }

    fn is_step_over(&self) -> bool {
        self.step.work >= WORK_PER_STEP || self.journal.is_full()
    }
}

impl Journal {
    /// Returns whether the journal must be written before the next step.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES
    }

    /// Requests a write, even if all records are deferred.
    pub(crate) fn flush(&mut self) {
        self.is_urgent = !self.records.is_empty();
    }

    fn push(&mut self, record: Record) {
        self.bytes += record.bytes();
        self.records.push(record);
        self.is_urgent |= self.records.len() >= DEFERRED_RECORDS_MAX
            || self.dequeued_bytes >= DEFERRED_DEQUEUE_BYTES_MAX
            || self.is_full();
    }
}

impl Session {
    fn subscriptions(&self) -> impl Iterator<Item = Subscription> {
        self.subscriptions.iter().map(|(filter, subscribed)| subscribed.to_subscription(filter))
    }
}
