//! Accounts for the memory that a shard holds on behalf of clients.
//!
//! Every byte that a client can make the shard hold is charged to an account for its whole lifetime. Charging
//! is a single addition to a `Cell`.
//!
//! - A request frame is charged to the [request budget](crate::budgets::requests) until the request
//!   completes or parks.
//! - The state of a parked request is charged to `parked`.
//! - The decoded request and the handler's intermediate data are charged to [`WorkingMemory`].
//! - A response that its client does not read is charged to [`UnreadResponses`].
//! - Fetch session state is charged to `sessions`.
//!
//! Clients can keep parked requests and sessions indefinitely, so each client is limited to a [fair
//! share](storage::Shares) of those accounts.
//!
//! # Deadlock freedom
//!
//! Tasks wait for only two accounts, always in the same order: first the request budget, then working memory.
//! Both are released before a request waits for anything other than the disk, the control plane or another
//! shard, none of which needs them.
//!
//! Tasks never wait for the other accounts. When one of them is full, the request completes immediately
//! instead of parking, connections with more than their share of unread responses are closed, or no fetch
//! session is created.
//!
//! Requests that may wait for the disk have their own accounts, as do requests that may wait for the control
//! plane. Fetches and heartbeats never wait behind either.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use broker_model::metrics::MemoryUse;
use reactor::metrics::Counter;
use reactor::resource::{ClientKey, ClientUsage};
use reactor::resource::{FairPermit, FairSemaphore};
use reactor::{Instant, Shutdown, TcpStream};
use tracing::info;

use super::log_rate_limiter::LogRateLimiter;
use super::part_lists::PartLists;
use super::requests::RequestClass;
use crate::limits::{self, Budgets};

/// A bounded amount of memory for one purpose, with usage tracked per client.
pub struct MemoryAccount {
    kind: &'static str,
    usage: ClientUsage,
}

impl MemoryAccount {
    fn new(kind: &'static str, limit_bytes: u64) -> Rc<MemoryAccount> {
        Rc::new(MemoryAccount { kind, usage: ClientUsage::new(limit_bytes as usize) })
    }

    /// Charges `bytes` until the result is dropped. Returns `None` if that would exceed the account's limit
    /// or the client's share.
    pub fn try_charge(self: &Rc<Self>, origin: ClientKey, bytes: usize) -> Option<MemoryCharge> {
        let mut charge = self.force_charge(0);
        charge.origin = origin;
        charge.try_resize(bytes).then_some(charge)
    }

    /// Like [`Self::try_charge`], for optional memory that only speeds up a request. Succeeds only if twice
    /// the amount is available, so that requests which depend on the account are not crowded out.
    pub fn try_charge_optional(self: &Rc<Self>, origin: ClientKey, bytes: usize) -> Option<MemoryCharge> {
        self.usage.allows(origin, 2 * bytes, self.usage.limit()).then(|| self.try_charge(origin, bytes))?
    }

    /// Charges `bytes` regardless of the limit, without attributing them to a client.
    pub fn force_charge(self: &Rc<Self>, bytes: usize) -> MemoryCharge {
        self.usage.charge(ClientKey::UNKNOWN, bytes);
        MemoryCharge { account: self.clone(), origin: ClientKey::UNKNOWN, bytes }
    }

    /// Returns the current usage and the limit.
    pub fn snapshot(&self) -> MemoryUse {
        let (used_bytes, limit_bytes) = (self.usage.used() as u64, self.usage.limit() as u64);
        MemoryUse { kind: self.kind, used_bytes, limit_bytes }
    }
}

/// Bytes charged to a [`MemoryAccount`]. They are released on drop.
pub struct MemoryCharge {
    account: Rc<MemoryAccount>,
    origin: ClientKey,
    bytes: usize,
}

impl MemoryCharge {
    /// Changes the charge to `bytes`. Returns `false`, leaving the charge unchanged, if the increase does not
    /// fit.
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        let usage = &self.account.usage;
        let increase = bytes.saturating_sub(self.bytes);
        if increase > 0 && !usage.allows(self.origin, increase, usage.limit()) {
            return false;
        }
        usage.charge(self.origin, increase);
        usage.release(self.origin, self.bytes.saturating_sub(bytes));
        self.bytes = bytes;
        true
    }

    /// Absorbs `other`, which must belong to the same account and client.
    fn merge(&mut self, mut other: MemoryCharge) {
        self.bytes += std::mem::take(&mut other.bytes);
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.account.usage.release(self.origin, self.bytes);
    }
}

/// The memory for decoded requests and the data that handlers derive from them.
///
/// A request with many small elements can expand fortyfold, so it starts only once its worst-case size is
/// reserved. Clients are queued fairly, by how much they reserved recently and for how long.
pub struct WorkingMemory {
    kind: &'static str,
    /// Separate byte budgets for light (index 0) and heavy (index 1) requests.
    bytes: [Rc<FairSemaphore>; 2],
}

impl WorkingMemory {
    fn new(kind: &'static str, limit_bytes: [u64; 2]) -> WorkingMemory {
        WorkingMemory { kind, bytes: limit_bytes.map(|bytes| FairSemaphore::new(bytes as usize)) }
    }

    /// Waits until `bytes` can be reserved for a client. A request that exceeds the limit reserves the whole
    /// budget and runs alone.
    pub async fn reserve(&self, origin: ClientKey, bytes: usize) -> FairPermit {
        self.bytes[usize::from(bytes >= limits::WORK_HEAVY_BYTES)].acquire_many_awaited(origin, bytes).await
    }

    fn snapshot(&self) -> MemoryUse {
        let sum =
            |count: fn(&FairSemaphore) -> usize| self.bytes.iter().map(|bytes| count(bytes)).sum::<usize>();
        let (free, limit) = (sum(FairSemaphore::available), sum(FairSemaphore::total));
        MemoryUse { kind: self.kind, used_bytes: (limit - free) as u64, limit_bytes: limit as u64 }
    }
}

/// All memory accounts of a shard, except for the request budget.
pub struct ShardMemory {
    /// The state of requests that are waiting for a timeout or for other clients.
    pub parked: Rc<MemoryAccount>,
    /// The state of produce requests that are only waiting for followers.
    pub replicating: Rc<MemoryAccount>,
    /// Fetch session state.
    pub sessions: Rc<MemoryAccount>,
    /// The part lists of records that have been read but not sent yet.
    pub reads: PartLists,
    /// Responses that their clients are not reading.
    pub unread: Rc<UnreadResponses>,
    /// Working memory for requests that append to a log.
    pub produce_work: WorkingMemory,
    /// Working memory for read-only admin requests.
    pub admin_work: WorkingMemory,
    /// Working memory for metadata mutations, which wait for the control plane.
    pub mutation_work: WorkingMemory,
    /// Working memory for all other requests.
    pub work: WorkingMemory,
}

impl ShardMemory {
    /// Creates empty accounts with the given limits.
    pub fn new(budgets: &Budgets) -> ShardMemory {
        ShardMemory {
            parked: MemoryAccount::new("parked", budgets.parked_bytes),
            replicating: MemoryAccount::new("replicating", limits::REPLICATING_BYTES_MAX.get()),
            sessions: MemoryAccount::new("sessions", budgets.session_bytes),
            reads: PartLists::new(budgets.read_bytes),
            unread: Rc::new(UnreadResponses::new(budgets.unread_bytes)),
            produce_work: WorkingMemory::new("produce_work", budgets.produce_work_bytes),
            admin_work: WorkingMemory::new("admin_work", budgets.admin_work_bytes),
            mutation_work: WorkingMemory::new("change_work", budgets.mutation_work_bytes),
            work: WorkingMemory::new("work", budgets.work_bytes),
        }
    }

    /// Returns the working memory for requests of the given class.
    pub fn work_for(&self, class: RequestClass) -> &WorkingMemory {
        match class {
            RequestClass::Append => &self.produce_work,
            RequestClass::Admin => &self.admin_work,
            RequestClass::Mutation => &self.mutation_work,
            RequestClass::Other => &self.work,
        }
    }

    /// Returns the usage of every account.
    pub fn snapshot(&self) -> [MemoryUse; 9] {
        [
            self.parked.snapshot(),
            self.replicating.snapshot(),
            self.work.snapshot(),
            self.produce_work.snapshot(),
            self.admin_work.snapshot(),
            self.mutation_work.snapshot(),
            self.reads.snapshot(),
            self.unread.account.snapshot(),
            self.sessions.snapshot(),
        ]
    }
}

/// Tracks responses that their clients are not reading, and closes connections when these use too much
/// memory.
///
/// Record data is not counted, because it is released and read again when the client is ready.
pub struct UnreadResponses {
    account: Rc<MemoryAccount>,
    /// The tracked responses, keyed by an ID that increases with time.
    entries: RefCell<BTreeMap<u64, UnreadEntry>>,
    /// The ID and size of the one response that is exempt from the limit, as chosen by the last eviction
    /// scan.
    exempt: Cell<Option<(u64, u64)>>,
    /// The bytes held by connections that are already being closed.
    closing_bytes: Cell<u64>,
    next_id: Cell<u64>,
    evicted: Counter,
    log_limiter: LogRateLimiter,
}

struct UnreadEntry {
    stream: Rc<TcpStream>,
    peer: SocketAddr,
    charge: MemoryCharge,
    /// The part of the charge that is for requests queued behind the response.
    queued_bytes: usize,
    /// When the client last read part of the response. `None` if it has read nothing since tracking began.
    last_progress: Option<Instant>,
    closing: bool,
}

/// The properties of an unread response that determine whether its connection is evicted.
#[derive(Clone, Copy)]
struct Candidate {
    id: u64,
    address: IpAddr,
    bytes: u64,
    last_progress: Option<Instant>,
}

/// Counts a response as unread until dropped.
pub struct UnreadGuard {
    tracker: Rc<UnreadResponses>,
    id: u64,
}

impl UnreadGuard {
    /// Records that requests queued behind this response hold `bytes`. The amount never shrinks while the
    /// response is pending.
    pub fn set_queued_bytes(&self, bytes: usize) {
        {
            let mut entries = self.tracker.entries.borrow_mut();
            let Some(entry) = entries.get_mut(&self.id).filter(|entry| entry.queued_bytes < bytes) else {
                return;
            };
            let increase = bytes - entry.queued_bytes;
            entry.charge.merge(self.tracker.account.force_charge(increase));
            entry.queued_bytes = bytes;
            if entry.closing {
                self.tracker.closing_bytes.set(self.tracker.closing_bytes.get() + increase as u64);
            }
        }
        self.tracker.evict_if_full();
    }

    /// Records that the client has read part of the response.
    pub fn record_progress(&self) {
        if let Some(entry) = self.tracker.entries.borrow_mut().get_mut(&self.id) {
            entry.last_progress = Some(reactor::now());
        }
    }
}

impl Drop for UnreadGuard {
    fn drop(&mut self) {
        let entry = self.tracker.entries.borrow_mut().remove(&self.id);
        if self.tracker.exempt.get().is_some_and(|(exempt, _)| exempt == self.id) {
            self.tracker.exempt.set(None);
        }
        if let Some(entry) = entry.filter(|entry| entry.closing) {
            self.tracker.closing_bytes.set(self.tracker.closing_bytes.get() - entry.charge.bytes as u64);
        }
    }
}

impl UnreadResponses {
    fn new(limit_bytes: u64) -> UnreadResponses {
        UnreadResponses {
            account: MemoryAccount::new("answers", limit_bytes),
            entries: RefCell::default(),
            exempt: Cell::new(None),
            closing_bytes: Cell::new(0),
            next_id: Cell::new(0),
            evicted: Counter::default(),
            log_limiter: LogRateLimiter::default(),
        }
    }

    /// Starts tracking a response that its client has stopped reading. If the account overflows, connections
    /// that hold more than their fair share are closed.
    pub fn track_stalled(
        self: &Rc<Self>,
        stream: &Rc<TcpStream>,
        peer: SocketAddr,
        bytes: usize,
    ) -> UnreadGuard {
        self.track(stream, peer, bytes, None)
    }

    /// Like [`Self::track_stalled`], for a response whose client has been reading until now.
    pub fn track_slow(
        self: &Rc<Self>,
        stream: &Rc<TcpStream>,
        peer: SocketAddr,
        bytes: usize,
    ) -> UnreadGuard {
        self.track(stream, peer, bytes, Some(reactor::now()))
    }

    fn track(
        self: &Rc<Self>,
        stream: &Rc<TcpStream>,
        peer: SocketAddr,
        bytes: usize,
        last_progress: Option<Instant>,
    ) -> UnreadGuard {
        let id = self.next_id.replace(self.next_id.get() + 1);
        let charge = self.account.force_charge(bytes);
        let entry = UnreadEntry {
            stream: stream.clone(),
            peer,
            charge,
            queued_bytes: 0,
            last_progress,
            closing: false,
        };
        self.entries.borrow_mut().insert(id, entry);
        self.evict_if_full();
        UnreadGuard { tracker: self.clone(), id }
    }

    /// Returns the number of connections that were closed to free memory.
    pub fn evicted_count(&self) -> u64 {
        self.evicted.get()
    }

    /// Returns whether the limit is exceeded. This check is cheap, whereas choosing the victims scans what
    /// may be tens of thousands of responses.
    fn is_full(&self) -> bool {
        let MemoryUse { used_bytes, limit_bytes, .. } = self.account.snapshot();
        let exempt_bytes = self.exempt.get().map_or(0, |(_, bytes)| bytes);
        used_bytes > limit_bytes + exempt_bytes + self.closing_bytes.get()
    }

    fn evict_if_full(&self) {
        if !self.is_full() {
            return;
        }
        let limit_bytes = self.account.snapshot().limit_bytes;
        let mut entries = self.entries.borrow_mut();
        let open = entries.iter().filter(|(_, entry)| !entry.closing);
        let open = open.map(|(id, entry)| Candidate {
            id: *id,
            address: entry.peer.ip(),
            bytes: entry.charge.bytes as u64,
            last_progress: entry.last_progress,
        });
        let (exempt, victims) = choose_victims(open.collect(), limit_bytes);
        self.exempt.set(exempt);
        for id in victims {
            let Some(entry) = entries.get_mut(&id) else { continue };
            entry.closing = true;
            self.closing_bytes.set(self.closing_bytes.get() + entry.charge.bytes as u64);
            self.evicted.add(1);
            if self.log_limiter.allows() {
                let held_bytes = entry.charge.bytes;
                info!(peer = %entry.peer, held_bytes, "closed connection to free memory: client is not reading its response");
            }
            // The connection's task sees the shutdown, exits and releases the memory.
            let _ = entry.stream.shutdown(Shutdown::Both);
        }
    }
}

/// Chooses the responses to evict so that the rest fit within `limit_bytes` with some slack. `open` must be
/// in tracking order.
///
/// The limit is divided equally among addresses, and each address's part equally among its responses. Only
/// responses above that fair share are evicted: first those that were never read, then those that have been
/// idle longest. The last candidate is exempt and not counted, so that a response larger than the limit can
/// still be delivered.
///
/// Returns the ID and size of the exempt response, and the IDs of the victims.
fn choose_victims(mut open: Vec<Candidate>, limit_bytes: u64) -> (Option<(u64, u64)>, Vec<u64>) {
    let total_bytes: u64 = open.iter().map(|response| response.bytes).sum();
    let mut count_by_address = BTreeMap::<IpAddr, u64>::new();
    for response in &open {
        *count_by_address.entry(response.address).or_default() += 1;
    }
    let address_bytes = limit_bytes / (count_by_address.len() as u64).max(1);
    open.retain(|response| response.bytes > address_bytes / count_by_address[&response.address]);
    open.sort_by_key(|response| response.last_progress);
    let exempt = open.pop().map(|response| (response.id, response.bytes));
    let mut remaining_bytes = total_bytes - exempt.map_or(0, |(_, bytes)| bytes);
    let mut victims = Vec::new();
    if remaining_bytes > limit_bytes {
        for response in open {
            if remaining_bytes <= limit_bytes - limit_bytes / limits::UNREAD_EVICTION_SLACK_DIVISOR {
                break;
            }
            remaining_bytes -= response.bytes;
            victims.push(response.id);
        }
    }
    assert!(remaining_bytes <= limit_bytes, "responses within their fair share always fit together");
    (exempt, victims)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use wire::kafka::ApiKey;

    use super::*;

    #[test]
    fn fetch_does_not_wait_for_working_memory_of_other_classes() {
        let memory = ShardMemory::new(&Budgets::default());
        let reserve =
            |key: ApiKey| memory.work_for(key.into()).reserve(ClientKey::UNKNOWN, 100_000).now_or_never();
        let mut held = Vec::new();
        for key in [ApiKey::OffsetCommit, ApiKey::CreateTopics, ApiKey::Metadata] {
            assert!(reserve(key).is_some(), "each class has its own working memory");
            held.extend(std::iter::from_fn(|| reserve(key)));
        }
        assert!(!held.is_empty() && reserve(ApiKey::Fetch).is_some());
    }

    #[test]
    fn working_memory_is_shared_fairly_between_clients() {
        let work = WorkingMemory::new("test", [1_000, 1_000]);
        let client = |address| ClientKey::new([address, address, address]);
        let held = work.reserve(client(1), 600).now_or_never().unwrap();
        let mut backlog: Vec<_> = (0..50).map(|_| Box::pin(work.reserve(client(1), 600))).collect();
        assert!(backlog.iter_mut().all(|waiter| waiter.as_mut().now_or_never().is_none()));
        let mut other = Box::pin(work.reserve(client(2), 600));
        assert!(other.as_mut().now_or_never().is_none());
        drop(held);
        assert!(backlog.iter_mut().all(|waiter| waiter.as_mut().now_or_never().is_none()));
        let other = other.now_or_never().unwrap();
        assert_eq!(work.snapshot().used_bytes, 600);
        drop(other);
    }

    #[test]
    fn charges_respect_limit_and_are_released_on_drop() {
        let account = MemoryAccount::new("test", 100);
        let mut first = account.try_charge(ClientKey::UNKNOWN, 60).unwrap();
        assert!(account.try_charge(ClientKey::UNKNOWN, 41).is_none() && !first.try_resize(101));
        let second = account.try_charge(ClientKey::UNKNOWN, 40).unwrap();
        assert_eq!(account.snapshot().used_bytes, 100);
        assert!(first.try_resize(10) && first.try_resize(50));
        assert_eq!(account.snapshot().used_bytes, 90);
        drop((first, second));
        assert_eq!(account.snapshot().used_bytes, 0);
    }

    #[test]
    fn one_client_cannot_fill_an_account() {
        let account = MemoryAccount::new("test", 1_000);
        let client = |connection| ClientKey::new([connection, connection, connection]);
        let held: Vec<_> = std::iter::from_fn(|| account.try_charge(client(1), 10)).collect();
        assert_eq!(held.len(), 50);
        assert!(account.try_charge(client(2), 200).is_some());
        drop(held);
        assert_eq!(account.snapshot().used_bytes, 0);
    }

    fn candidate(id: u64, bytes: u64, progress_ns: Option<u64>) -> Candidate {
        Candidate {
            id,
            address: [127, 0, 0, 1].into(),
            bytes,
            last_progress: progress_ns.map(Instant::from_ns),
        }
    }

    #[test]
    fn response_within_fair_share_is_never_evicted() {
        let honest = candidate(0, 1, None);
        let hostile = (1..=5).map(|id| candidate(id, 30, None));
        let open: Vec<Candidate> = std::iter::once(honest).chain(hostile).collect();
        assert_eq!(
            choose_victims(open, 100),
            (Some((5, 30)), vec![1]),
            "121 bytes remain besides the exempt response"
        );
    }

    #[test]
    fn fair_share_is_per_address_not_per_connection() {
        let honest = |id| Candidate { address: [127, 0, 0, 2].into(), ..candidate(id, 20, None) };
        let open = (0..2).map(honest).chain((2..50).map(|id| candidate(id, 2, None)));
        let closed = choose_victims(open.collect(), 100).1;
        assert!(!closed.is_empty() && closed.iter().all(|id| *id >= 2), "{closed:?}");
    }

    #[test]
    fn oversized_response_is_exempt_and_never_read_responses_are_evicted_first() {
        assert_eq!(choose_victims(vec![candidate(0, 250, None)], 100), (Some((0, 250)), Vec::new()));
        let reading = candidate(0, 250, Some(7));
        let open = vec![reading, candidate(1, 60, None), candidate(2, 60, None)];
        assert_eq!(choose_victims(open, 100).1, [1]);
        let open = vec![reading, candidate(1, 250, Some(8)), candidate(2, 250, None)];
        assert_eq!(choose_victims(open, 100).1, [2, 0], "the most recently read response is exempt");
    }

    #[test]
    fn oversized_response_does_not_cause_a_scan_per_new_response() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let test = move || async move {
            let stream = Rc::new(TcpStream::connect(address).await.unwrap());
            let tracker = Rc::new(UnreadResponses::new(1_000));
            let large = tracker.track_stalled(&stream, address, 5_000);
            assert!(!tracker.is_full(), "the oversized response is exempt");
            let mut small: Vec<_> = (0..10).map(|_| tracker.track_stalled(&stream, address, 100)).collect();
            assert!(!tracker.is_full() && tracker.evicted_count() == 0);
            small.push(tracker.track_stalled(&stream, address, 100));
            assert!(tracker.evicted_count() > 0 && !tracker.is_full());
            let closed = tracker.evicted_count();
            small.push(tracker.track_stalled(&stream, address, 10));
            assert_eq!(tracker.evicted_count(), closed, "the previous eviction must have left some slack");
            drop((large, small));
            assert_eq!((tracker.account.snapshot().used_bytes, tracker.closing_bytes.get()), (0, 0));
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
