//! Bounds the memory of responses that their clients are not reading.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use broker_ledger::{Charge, Owner, Pool};
use broker_shard::budgets::log_rate_limiter::LogRateLimiter;
use reactor::metrics::Counter;
use reactor::{Instant, Shutdown, TcpStream};
use tracing::info;

use crate::limits;

/// Tracks responses that their clients are not reading, and closes connections when these use too much
/// memory.
///
/// Record data is not counted, because it is released and read again when the client is ready.
pub struct UnreadResponses {
    pool: Pool,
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
    charge: Charge,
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
            entry.charge.add(increase);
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
            self.tracker.closing_bytes.set(self.tracker.closing_bytes.get() - entry.charge.bytes() as u64);
        }
    }
}

impl UnreadResponses {
    /// Creates a tracker that charges the responses to `pool`.
    pub fn new(pool: Pool) -> UnreadResponses {
        UnreadResponses {
            pool,
            entries: RefCell::default(),
            exempt: Cell::new(None),
            closing_bytes: Cell::new(0),
            next_id: Cell::new(0),
            evicted: Counter::default(),
            log_limiter: LogRateLimiter::default(),
        }
    }

    /// Starts tracking a response that its client has stopped reading. If the pool overflows, connections
    /// that hold more than their fair share are closed.
    pub(super) fn track_stalled(
        self: &Rc<Self>,
        stream: &Rc<TcpStream>,
        peer: SocketAddr,
        owner: &Owner,
        bytes: usize,
    ) -> UnreadGuard {
        self.track(stream, peer, owner, bytes, None)
    }

    /// Starts tracking a response whose client has been reading until now. If the pool overflows, stalled
    /// connections are closed first.
    pub fn track_slow(
        self: &Rc<Self>,
        stream: &Rc<TcpStream>,
        peer: SocketAddr,
        owner: &Owner,
        bytes: usize,
    ) -> UnreadGuard {
        self.track(stream, peer, owner, bytes, Some(reactor::now()))
    }

    fn track(
        self: &Rc<Self>,
        stream: &Rc<TcpStream>,
        peer: SocketAddr,
        owner: &Owner,
        bytes: usize,
        last_progress: Option<Instant>,
    ) -> UnreadGuard {
        let id = self.next_id.replace(self.next_id.get() + 1);
        let charge = self.pool.force_charge(owner, bytes);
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

    /// Returns the pool to which the responses are charged.
    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Returns the number of connections that were closed to free memory.
    pub fn evicted_count(&self) -> u64 {
        self.evicted.get()
    }

    /// Returns whether the limit is exceeded. This check is cheap, whereas choosing the victims scans what
    /// may be tens of thousands of responses.
    fn is_full(&self) -> bool {
        let (used_bytes, limit_bytes) = (self.pool.used() as u64, self.pool.limit() as u64);
        let exempt_bytes = self.exempt.get().map_or(0, |(_, bytes)| bytes);
        used_bytes > limit_bytes + exempt_bytes + self.closing_bytes.get()
    }

    fn evict_if_full(&self) {
        if !self.is_full() {
            return;
        }
        let limit_bytes = self.pool.limit() as u64;
        let mut entries = self.entries.borrow_mut();
        let open = entries.iter().filter(|(_, entry)| !entry.closing);
        let open = open.map(|(id, entry)| Candidate {
            id: *id,
            address: entry.peer.ip(),
            bytes: entry.charge.bytes() as u64,
            last_progress: entry.last_progress,
        });
        let (exempt, victims) = choose_victims(open.collect(), limit_bytes);
        self.exempt.set(exempt);
        for id in victims {
            let Some(entry) = entries.get_mut(&id) else { continue };
            entry.closing = true;
            self.closing_bytes.set(self.closing_bytes.get() + entry.charge.bytes() as u64);
            self.evicted.add(1);
            if self.log_limiter.allows() {
                let held_bytes = entry.charge.bytes();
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
    use broker_ledger::Budget;
    use reactor::resource::MemoryPool;

    use super::*;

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
            let tracker = Rc::new(UnreadResponses::new(Pool::new(Budget::Unread, MemoryPool::new(1_000))));
            let large = tracker.track_stalled(&stream, address, &Owner::BROKER, 5_000);
            assert!(!tracker.is_full(), "the oversized response is exempt");
            let mut small: Vec<_> =
                (0..10).map(|_| tracker.track_stalled(&stream, address, &Owner::BROKER, 100)).collect();
            assert!(!tracker.is_full() && tracker.evicted_count() == 0);
            small.push(tracker.track_stalled(&stream, address, &Owner::BROKER, 100));
            assert!(tracker.evicted_count() > 0 && !tracker.is_full());
            let closed = tracker.evicted_count();
            small.push(tracker.track_stalled(&stream, address, &Owner::BROKER, 10));
            assert_eq!(tracker.evicted_count(), closed, "the previous eviction must have left some slack");
            drop((large, small));
            assert_eq!((tracker.pool.used(), tracker.closing_bytes.get()), (0, 0));
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
