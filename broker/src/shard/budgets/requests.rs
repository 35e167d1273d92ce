//! Memory that requests in flight may hold on a shard.
//!
//! A frame is charged by its bytes. Those above [`limits::FRAME_LARGE_BYTES`] have memory of their own, and so have those up
//! to [`limits::FRAME_SMALL_BYTES`], so that light clients never wait for heavy ones. Up to [`limits::FRAME_LARGE_BYTES`] requests that
//! append have theirs, for they may wait for the disk, and so have those that may wait for the control plane; of small ones those of
//! clients that send little once more. Small frames are charged when they are whole, larger ones step by step as
//! they arrive ([`super::claims`]): a step is little while half is in use, and no more than has come. The end of the very largest
//! is in the memory of smaller ones, which then have what is apart for those who wait. Whoever cannot be served at
//! once waits and is not read meanwhile; addresses take turns, and at each of them it is first come, first served. The smallest of
//! those that may wait for others are charged until they are taken apart ([`crate::handlers::request::decode`]): nobody waits for them.
//!
//! While others wait, a frame that has begun must arrive by a step a second ([`limits::FRAME_STALL`]), and in less when frames
//! that exclude one another wait, for a queue of those that stand still would take a second each; the connections whose
//! frames have stood still for longest are closed until there is room for those who wait. A step is 64 KiB, or a 32nd of a frame
//! above 2 MiB: of 100 MB so much that a slow line may not do it, for others would wait for all of them as long as it takes. A slow
//! client is told from a hostile one by nothing else: without want of memory both may take their time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use reactor::metrics::{Count, Level, LevelGuard};
use reactor::{Instant, Shutdown, TcpStream};
use storage::Weight;
use tracing::info;
use wire::kafka::ApiKey;

use super::claims::{Claim, Claims};
use super::log_pace::LogPace;
use super::network::network;
use super::recent_bytes::{Sender, Senders};
use crate::limits::{self, Budgets};
use crate::metrics::BudgetSnapshot;

/// What a frame may be charged in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Of requests that append, up to [`limits::FRAME_SMALL_BYTES`], of those who send few of them.
    LightProduce,
    /// Of the others.
    SmallProduce,
    /// Of other requests up to that size.
    Small,
    /// Of those that tell what there is, and may have to wait for others that do.
    Admin,
    /// Of those that change it.
    Change,
    /// Of those that tell what there is, up to [`limits::FRAME_LARGE_BYTES`].
    MiddleAdmin,
    /// Of changes between these sizes.
    MiddleChange,
    /// Of those between them that wait for nobody.
    Middle,
    /// Of those between them that append, and ends of the largest.
    MiddleProduce,
    /// Of frames above [`limits::FRAME_LARGE_BYTES`].
    Large,
}

impl Kind {
    const ALL: [Kind; 10] = [
        Kind::LightProduce,
        Kind::SmallProduce,
        Kind::Small,
        Kind::Admin,
        Kind::Change,
        Kind::MiddleAdmin,
        Kind::MiddleChange,
        Kind::Middle,
        Kind::MiddleProduce,
        Kind::Large,
    ];
}

/// A request by what it may wait for while it holds memory. Each kind has its own, so that nobody waits for what he does not need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Of {
    /// One that appends, and waits for the disk.
    Append,
    /// One that tells what there is, and may have to wait for others that do.
    Admin,
    /// One that changes what there is, and waits for the control plane.
    Change,
    /// Any other.
    Other,
}

impl From<ApiKey> for Of {
    fn from(key: ApiKey) -> Of {
        match key {
            ApiKey::Produce | ApiKey::OffsetCommit | ApiKey::LeaveGroup => Of::Append,
            // The last three wait for the log or for other members, and give up before what they hold.
            ApiKey::Fetch
            | ApiKey::ListOffsets
            | ApiKey::Heartbeat
            | ApiKey::ApiVersions
            | ApiKey::OffsetForLeaderEpoch
            | ApiKey::ConsumerGroupHeartbeat
            | ApiKey::JoinGroup
            | ApiKey::SyncGroup => Of::Other,
            ApiKey::CreateTopics
            | ApiKey::DeleteTopics
            | ApiKey::CreatePartitions
            | ApiKey::AlterConfigs
            | ApiKey::IncrementalAlterConfigs
            | ApiKey::AlterUserScramCredentials
            | ApiKey::CreateAcls
            | ApiKey::DeleteAcls
            | ApiKey::ElectLeaders
            | ApiKey::AlterPartitionReassignments
            | ApiKey::AlterClientQuotas => Of::Change,
            _ => Of::Admin,
        }
    }
}

/// The request memory of one shard.
pub struct RequestBudget {
    /// By [`Kind`].
    kinds: [Rc<Claims>; Kind::ALL.len()],
    /// When connections that stand still were looked for, by [`Kind`]: one look serves all who wait.
    looked: [Cell<Option<Instant>>; Kind::ALL.len()],
    waiters: Level,
    open: Level,
    /// Those of whom the rest of a frame is awaited that holds memory: so many fit into it, however many are connected.
    readers: RefCell<BTreeMap<u64, Rc<Reader>>>,
    next_reader: Cell<u64>,
    senders: Senders,
    evicted: Count,
    log_pace: LogPace,
}

/// One connection as the budget sees it.
struct Reader {
    stream: Rc<TcpStream>,
    peer: SocketAddr,
    /// Since when a step of a frame is awaited from the client; `None` when the client is not waited for.
    awaited: Cell<Option<Instant>>,
    /// What the frame that is being read holds, by [`Kind`].
    held: [Cell<u64>; Kind::ALL.len()],
    closing: Cell<bool>,
    /// It is among [`RequestBudget::readers`].
    listed: Cell<bool>,
}

/// A connection's part in the budget, given up on drop.
pub struct Share {
    budget: Rc<RequestBudget>,
    id: u64,
    reader: Rc<Reader>,
    /// Of requests that append.
    sender: Rc<Sender>,
}

impl Drop for Share {
    fn drop(&mut self) {
        self.end();
        self.budget.senders.disconnect(network(self.reader.peer.ip()));
    }
}

/// What a frame is charged with until it is dropped.
#[derive(Default)]
pub struct Charge {
    claim: Option<(Kind, Claim)>,
    /// The end of a frame that is larger than what there is for its kind, in the memory of smaller ones.
    end: Option<Claim>,
    /// What the frame's sender is.
    pub weight: Weight,
    /// Of records: what their sender has produced of late.
    pub sender: Option<Rc<Sender>>,
}

impl Charge {
    /// Whether nothing is charged.
    pub fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    /// Whether others wait for memory of its kinds.
    pub fn is_wanted(&self) -> bool {
        self.claim.iter().map(|(_, claim)| claim).chain(&self.end).any(Claim::is_wanted)
    }

    /// Bytes of the frame that may have arrived.
    pub fn bytes(&self) -> usize {
        let claims = self.claim.iter().map(|(_, claim)| claim).chain(&self.end);
        claims.map(|claim| claim.holds() as usize).sum()
    }
}

impl RequestBudget {
    /// Nothing is held. `frame_bytes_max` is `socket.request.max.bytes`: one such frame has room.
    pub fn new(budgets: &Budgets, frame_bytes_max: u64) -> RequestBudget {
        let total = |kind: Kind| match kind {
            Kind::LightProduce => budgets.light_produce_bytes,
            Kind::SmallProduce => budgets.small_produce_bytes,
            Kind::Small => budgets.small_bytes,
            Kind::Admin => budgets.admin_bytes,
            Kind::Change => budgets.change_bytes,
            Kind::MiddleAdmin => budgets.middle_admin_bytes,
            Kind::MiddleChange => budgets.middle_change_bytes,
            Kind::Middle => budgets.middle_bytes,
            Kind::MiddleProduce => budgets.middle_produce_bytes,
            Kind::Large => budgets.large_bytes_beside(frame_bytes_max),
        };
        let claims = |kind: Kind| match kind {
            Kind::LightProduce | Kind::SmallProduce | Kind::Small | Kind::Admin | Kind::Change => {
                let apart = total(kind) / limits::SMALL_APART_ONE_IN;
                Claims::new(total(kind) - apart, apart)
            }
            Kind::MiddleAdmin | Kind::MiddleChange | Kind::Middle => {
                Claims::new(total(kind), limits::MIDDLE_APART_BYTES)
            }
            Kind::MiddleProduce => Claims::new(total(kind), limits::MIDDLE_PRODUCE_APART_BYTES),
            Kind::Large => Claims::new(total(kind), 0),
        };
        RequestBudget {
            kinds: Kind::ALL.map(claims),
            looked: Default::default(),
            waiters: Level::default(),
            open: Level::default(),
            readers: RefCell::default(),
            next_reader: Cell::new(0),
            senders: Senders::default(),
            evicted: Count::default(),
            log_pace: LogPace::default(),
        }
    }

    /// A share for one connection.
    pub fn share(self: &Rc<Self>, stream: Rc<TcpStream>, peer: SocketAddr) -> Share {
        let id = self.next_reader.get();
        self.next_reader.set(id + 1);
        let reader = Rc::new(Reader {
            stream,
            peer,
            awaited: Cell::new(None),
            held: Default::default(),
            closing: Cell::new(false),
            listed: Cell::new(false),
        });
        let sender = Rc::new(self.senders.connect(network(peer.ip())));
        Share { budget: self.clone(), id, reader, sender }
    }

    /// Counts a connection until the result is dropped: when nothing is held for it any more.
    pub fn open(&self) -> LevelGuard<'_> {
        self.open.enter()
    }

    /// Connections that are counted.
    pub fn connections(&self) -> usize {
        self.open.get() as usize
    }

    /// How much of it is in use.
    pub fn snapshot(&self) -> BudgetSnapshot {
        let all = self.kinds.iter().map(|kind| kind.used_of());
        let (used_bytes, limit_bytes) = all.fold((0, 0), |sum, kind| (sum.0 + kind.0, sum.1 + kind.1));
        BudgetSnapshot { limit_bytes, used_bytes, waiters: self.waiters.get(), evicted: self.evicted.get() }
    }

    fn of(&self, kind: Kind) -> &Rc<Claims> {
        &self.kinds[kind as usize]
    }

    /// Closes connections whose frames stand still, those that have for longest first, until those who wait for this
    /// kind have room.
    fn evict(&self, kind: Kind) {
        let now = reactor::now();
        let looked = &self.looked[kind as usize];
        if looked.get().is_some_and(|looked| now.since(looked) < limits::FRAME_STALL_LOOK / 2) {
            return;
        }
        looked.set(Some(now));
        let stall = self.of(kind).stall();
        let readers = self.readers.borrow();
        let still = |reader: &Rc<Reader>| {
            let since = reader.awaited.get().filter(|since| now.since(*since) >= stall)?;
            let held_bytes = reader.held[kind as usize].get();
            (held_bytes > 0).then(|| (since, held_bytes, reader.clone()))
        };
        let mut still: Vec<_> = readers.values().filter_map(still).collect();
        still.sort_unstable_by_key(|(since, ..)| *since);
        let mut missing = self.of(kind).missing();
        for (_, held_bytes, reader) in still {
            if missing == 0 {
                return;
            }
            missing = missing.saturating_sub(held_bytes);
            if !reader.closing.replace(true) {
                self.evicted.add(1);
                if self.log_pace.allows() {
                    info!(peer = %reader.peer, held_bytes, "connection closed: its request stood still while others waited for memory");
                }
                // Its task ends with the stream and gives back what it holds.
                let _ = reader.stream.shutdown(Shutdown::Both);
            }
        }
    }
}

impl Share {
    /// Waits until a frame of `len` bytes may be read, or its first step. The client is not waited for meanwhile.
    pub async fn begin(&self, len: usize, of: Of) -> Charge {
        self.pause();
        let weight = match of {
            Of::Append => self.sender.weigh(len),
            Of::Admin | Of::Change | Of::Other => Weight::Light,
        };
        let sender = (of == Of::Append).then(|| self.sender.clone());
        let kind = match (len, of) {
            (0..=limits::FRAME_SMALL_BYTES, Of::Append) if weight == Weight::Light => Kind::LightProduce,
            (0..=limits::FRAME_SMALL_BYTES, Of::Append) => Kind::SmallProduce,
            (limits::FRAME_TINY_BYTES..=limits::FRAME_SMALL_BYTES, Of::Admin) => Kind::Admin,
            (limits::FRAME_TINY_BYTES..=limits::FRAME_SMALL_BYTES, Of::Change) => Kind::Change,
            (0..=limits::FRAME_SMALL_BYTES, _) => Kind::Small,
            (0..=limits::FRAME_LARGE_BYTES, Of::Admin) => Kind::MiddleAdmin,
            (0..=limits::FRAME_LARGE_BYTES, Of::Change) => Kind::MiddleChange,
            (0..=limits::FRAME_LARGE_BYTES, Of::Other) => Kind::Middle,
            (0..=limits::FRAME_LARGE_BYTES, Of::Append) => Kind::MiddleProduce,
            _ => Kind::Large,
        };
        let len = len.min(self.budget.of(kind).total() as usize);
        let first = if len <= limits::FRAME_SMALL_BYTES { len } else { self.step(kind, 0, len) };
        Charge { claim: Some((kind, self.claim(kind, len, first).await)), end: None, weight, sender }
    }

    /// Waits until a frame of `len` bytes, of which `have` are there, may go on; answers for how many bytes, none when all of it is
    /// there. The client is not waited for before [`receives`](Self::receives).
    pub async fn go_on(&self, charge: &mut Charge, have: usize, len: usize) -> usize {
        self.pause();
        while charge.bytes() < len && charge.bytes() <= have {
            let (kind, claim) = match (&mut charge.claim, &mut charge.end) {
                (_, Some(end)) => (Kind::MiddleProduce, end),
                (Some((kind, claim)), None) if claim.lacks() > 0 => (*kind, claim),
                _ => {
                    let left = len - charge.bytes();
                    let first = self.step(Kind::MiddleProduce, have, left);
                    charge.end = Some(self.claim(Kind::MiddleProduce, left, first).await);
                    continue;
                }
            };
            let step = self.step(kind, have, len).min(claim.lacks() as usize) as u64;
            if !claim.try_go_on(step) {
                let _waiting = self.budget.waiters.enter();
                claim.go_on(step, self.reader.peer, || self.budget.evict(kind)).await;
            }
            self.hold(kind, claim);
        }
        // While others wait, it is seen sooner whether this one goes on.
        let most = if self.is_contended() { large_step(len) } else { limits::FRAME_RECEIVE_BYTES };
        (charge.bytes() - have).min(most)
    }

    /// Memory of a kind for `len` bytes, of which `first` are charged now.
    async fn claim(&self, kind: Kind, len: usize, first: usize) -> Claim {
        let (claims, len, first) = (self.budget.of(kind), len as u64, first as u64);
        let claim = if let Some(claim) = claims.try_begin(len, first) {
            claim
        } else {
            let _waiting = self.budget.waiters.enter();
            claims.begin(len, first, self.reader.peer, || self.budget.evict(kind)).await
        };
        self.hold(kind, &claim);
        claim
    }

    fn hold(&self, kind: Kind, claim: &Claim) {
        self.reader.held[kind as usize].set(claim.holds());
    }

    /// What a frame is charged with at a time.
    fn step(&self, kind: Kind, have: usize, len: usize) -> usize {
        let claims = self.budget.of(kind);
        if claims.free() >= claims.total() / 2 {
            let ahead = if kind == Kind::Large { have.min(limits::FRAME_AHEAD_BYTES) } else { 0 };
            limits::FRAME_RECEIVE_BYTES.max(ahead).min(len)
        } else {
            have.clamp(limits::FRAME_SMALL_BYTES, large_step(len)).min(len)
        }
    }

    fn is_contended(&self) -> bool {
        self.budget.waiters.get() > 0
    }

    /// Whether there is memory for all of a frame as soon as it comes, and for what others have announced.
    pub fn has_room_for_all(&self, charge: &Charge) -> bool {
        charge.claim.as_ref().is_none_or(|(kind, _)| self.budget.of(*kind).has_room_for_all())
    }

    /// The next step is received from now on: what it lacks is the client's to send.
    pub fn receives(&self) {
        self.receives_again(Duration::ZERO);
    }

    /// The same in the middle of a step for which the client was waited for so long already.
    pub fn receives_again(&self, waited: Duration) {
        let since = reactor::now().as_ns().saturating_sub(waited.as_nanos() as u64);
        self.reader.awaited.set(Some(Instant::from_ns(since)));
        if !self.reader.listed.replace(true) {
            self.budget.readers.borrow_mut().insert(self.id, self.reader.clone());
        }
    }

    /// The frame is there, or will never be: what it was charged with is no longer this connection's to give back.
    pub fn end(&self) {
        self.pause();
        for held in &self.reader.held {
            held.set(0);
        }
        if self.reader.listed.replace(false) {
            self.budget.readers.borrow_mut().remove(&self.id);
        }
    }

    /// The client is not waited for any more. For how long it was.
    pub fn pause(&self) -> Duration {
        self.reader.awaited.take().map_or(Duration::ZERO, Instant::elapsed)
    }
}

/// By how much a frame must go on within [`limits::FRAME_STALL`] while others wait.
fn large_step(len: usize) -> usize {
    limits::FRAME_STEP_BYTES.max(len / limits::FRAME_LARGE_STEPS)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn fetches_and_heartbeats_are_read_while_others_wait_for_the_disk_or_the_control_plane() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let test = move || async move {
            let stream = Rc::new(TcpStream::connect(address).await.unwrap());
            let budget = Rc::new(RequestBudget::new(&Budgets::default(), 1 << 20));
            let share = budget.share(stream, address);
            let read = |key: ApiKey| share.begin(limits::FRAME_SMALL_BYTES, key.into()).now_or_never();
            let mut held = Vec::new();
            for key in [ApiKey::OffsetCommit, ApiKey::LeaveGroup, ApiKey::CreateTopics] {
                held.extend(std::iter::from_fn(|| read(key)));
            }
            assert!(!held.is_empty());
            assert!(read(ApiKey::Fetch).is_some() && read(ApiKey::Heartbeat).is_some());
            assert!(read(ApiKey::Metadata).is_some(), "changes wait for the control plane, it does not");
            let read = |key: ApiKey| share.begin(limits::FRAME_LARGE_BYTES, key.into()).now_or_never();
            for key in [ApiKey::DeleteTopics, ApiKey::DescribeConfigs] {
                assert!(read(key).is_some(), "none of its kind is at work");
                held.extend(std::iter::from_fn(|| read(key)));
            }
            assert!(read(ApiKey::Produce).is_some());
            held.extend(std::iter::from_fn(|| read(ApiKey::Produce)));
            assert!(read(ApiKey::Fetch).is_some() && read(ApiKey::SyncGroup).is_some());
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn who_waits_for_memory_goes_over_those_who_hold_some_and_not_over_all_who_are_connected() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let test = move || async move {
            let stream = Rc::new(TcpStream::connect(address).await.unwrap());
            let budget = Rc::new(RequestBudget::new(&Budgets::default(), 1 << 20));
            let shares: Vec<_> = (0..100).map(|_| budget.share(stream.clone(), address)).collect();
            let looked_at = || budget.readers.borrow().len();
            assert_eq!(looked_at(), 0);
            for share in &shares[..2] {
                let charge = share.begin(limits::FRAME_LARGE_BYTES, Of::Append).now_or_never();
                assert!(charge.is_some());
                share.receives();
            }
            assert_eq!(looked_at(), 2);
            shares[0].end();
            assert_eq!(looked_at(), 1);
            drop(shares);
            assert_eq!(looked_at(), 0);
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn whoever_holds_all_that_he_can_get_leaves_room_for_one_request_of_another_address() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let test = move || async move {
            let stream = Rc::new(TcpStream::connect(address).await.unwrap());
            let budget = Rc::new(RequestBudget::new(&Budgets::default(), 1 << 20));
            let of = |host| budget.share(stream.clone(), SocketAddr::from(([10, 0, 0, host], 9)));
            let (greedy, other) = (of(1), of(2));
            let sizes = |kind| [(kind, limits::FRAME_LARGE_BYTES), (kind, limits::FRAME_SMALL_BYTES)];
            for (kind, len) in [Of::Append, Of::Admin, Of::Change, Of::Other].into_iter().flat_map(sizes) {
                let read = |share: &Share| share.begin(len, kind).now_or_never();
                let held: Vec<Charge> = std::iter::from_fn(|| read(&greedy)).collect();
                assert!(held.len() > 1, "{kind:?}");
                assert!(read(&other).is_some(), "{kind:?}: {} of one address hold all", held.len());
            }
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn beside_the_largest_request_there_is_room_for_those_of_others() {
        const LARGEST: usize = 100 << 20;
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let test = move || async move {
            let stream = Rc::new(TcpStream::connect(address).await.unwrap());
            let budget = Rc::new(RequestBudget::new(&Budgets::default(), LARGEST as u64));
            let of = |host| budget.share(stream.clone(), SocketAddr::from(([10, 0, 0, host], 9)));
            let largest = of(1);
            let mut charge = largest.begin(LARGEST, Of::Append).now_or_never().unwrap();
            while charge.bytes() < LARGEST {
                let have = charge.bytes();
                largest.go_on(&mut charge, have, LARGEST).now_or_never().expect("all of it has room");
            }
            for host in [2, 3, 4] {
                let other = of(host);
                let frame = other.begin(limits::FRAME_LARGE_BYTES, Of::Append).now_or_never();
                assert_eq!(frame.expect("it waits for nobody").bytes(), limits::FRAME_LARGE_BYTES);
            }
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
