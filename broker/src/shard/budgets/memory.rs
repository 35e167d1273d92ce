//! What a shard holds for its clients, in bytes and by kind.
//!
//! Every byte that a client can make the shard hold is charged to an account from its first owner to its last: a request in
//! the [budget of requests](crate::shard::budgets::requests) until it is answered, or until it waits; one that waits, with what it still holds,
//! as *parked*; what it was taken apart into as *work*; an answer that its client does not read as *answers*; what a fetch
//! session remembers as *sessions*. Charging is an addition to a cell.
//!
//! Who waits and who has a session holds it for as long as he likes: no more than a [fair share](storage::Shares), so that there is
//! room for others.
//!
//! **Nobody waits for one another for ever.** There are two accounts that are waited for, and they are taken in one order: the
//! request's, then that of work. Who has the later one never asks for the earlier one, and both are given back before anything
//! is waited for but the disk, the control plane and other shards, which need none of them. Parked requests, answers and sessions are never waited for: when there is no room, the
//! request is answered at once, connections that hold more than a fair share of unread answers are closed, or there is no
//! session. Requests that may wait for the disk have accounts of their own, and so have those that may wait for the control plane:
//! fetches and heartbeats wait for neither.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use reactor::metrics::Count;
use reactor::{Instant, Shutdown, TcpStream};
use storage::{Origin, Shares};
use tracing::info;

use super::log_pace::LogPace;
use super::part_lists::PartLists;
use super::requests::Of;
use crate::limits::{self, Budgets};
use crate::metrics::MemoryUse;
use storage::fair_turns::{FairTurn, FairTurns};

/// Bytes held for one purpose, and for whom.
pub struct Account {
    kind: &'static str,
    shares: Shares,
}

impl Account {
    fn new(kind: &'static str, limit_bytes: u64) -> Rc<Account> {
        Rc::new(Account { kind, shares: Shares::new(limit_bytes as usize) })
    }

    /// Charges bytes until the result is dropped; `None` when that would be above the limit, or above what `origin` may hold.
    pub fn hold(self: &Rc<Self>, origin: Origin, bytes: usize) -> Option<Held> {
        let mut held = self.hold_anyway(0);
        held.origin = origin;
        held.change(bytes).then_some(held)
    }

    /// The same for what only makes a request quicker: it leaves as much again to those who need it.
    pub fn hold_spare(self: &Rc<Self>, origin: Origin, bytes: usize) -> Option<Held> {
        self.shares.allow(origin, 2 * bytes, self.shares.limit()).then(|| self.hold(origin, bytes))?
    }

    /// Charges bytes to nobody, whatever the limit says.
    pub fn hold_anyway(self: &Rc<Self>, bytes: usize) -> Held {
        self.shares.take(Origin::UNKNOWN, bytes);
        Held { account: self.clone(), origin: Origin::UNKNOWN, bytes }
    }

    /// What is held, and the limit.
    pub fn copy(&self) -> MemoryUse {
        let (used_bytes, limit_bytes) = (self.shares.used() as u64, self.shares.limit() as u64);
        MemoryUse { kind: self.kind, used_bytes, limit_bytes }
    }
}

/// Bytes charged to an account until this is dropped.
pub struct Held {
    account: Rc<Account>,
    origin: Origin,
    bytes: usize,
}

impl Held {
    /// Charges another number of bytes instead; false, and nothing changes, when there is no room for it.
    pub fn change(&mut self, bytes: usize) -> bool {
        let shares = &self.account.shares;
        let more = bytes.saturating_sub(self.bytes);
        if more > 0 && !shares.allow(self.origin, more, shares.limit()) {
            return false;
        }
        shares.take(self.origin, more);
        shares.give_back(self.origin, self.bytes.saturating_sub(bytes));
        self.bytes = bytes;
        true
    }

    /// Both as one, of one origin.
    fn join(&mut self, mut other: Held) {
        self.bytes += std::mem::take(&mut other.bytes);
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.account.shares.give_back(self.origin, self.bytes);
    }
}

/// What requests are taken apart into, and what handlers make of that. A request of many small parts may become forty times
/// as large: it begins when there is room for what it may become. Clients take turns, by how much they had of late and for how long.
pub struct Work {
    kind: &'static str,
    /// Of light work and of heavy work.
    bytes: [Rc<FairTurns>; 2],
}

impl Work {
    fn new(kind: &'static str, limit_bytes: [u64; 2]) -> Work {
        Work { kind, bytes: limit_bytes.map(|bytes| FairTurns::new(bytes as usize)) }
    }

    /// Waits until there is room for so much work of a client; one that is larger than the limit is at work alone.
    pub async fn begin(&self, origin: Origin, bytes: usize) -> FairTurn {
        self.bytes[usize::from(bytes >= limits::WORK_HEAVY_BYTES)].take_many_awaited(origin, bytes).await
    }

    fn copy(&self) -> MemoryUse {
        let sum = |count: fn(&FairTurns) -> usize| self.bytes.iter().map(|bytes| count(bytes)).sum::<usize>();
        let (free, limit) = (sum(FairTurns::free), sum(FairTurns::total));
        MemoryUse { kind: self.kind, used_bytes: (limit - free) as u64, limit_bytes: limit as u64 }
    }
}

/// The accounts of a shard.
pub struct Memory {
    /// Of requests that wait for time, or for what others do.
    pub parked: Rc<Account>,
    /// Of produces that wait for followers alone.
    pub replicating: Rc<Account>,
    /// Of fetch sessions.
    pub sessions: Rc<Account>,
    /// Of what was read and is not sent yet.
    pub reads: PartLists,
    /// Of answers that are not read.
    pub answers: Rc<Unread>,
    /// Of requests that append.
    pub produce_work: Work,
    /// Of those that tell what there is.
    pub admin_work: Work,
    /// Of those that change it, and wait for the control plane.
    pub change_work: Work,
    /// Of all others.
    pub work: Work,
}

impl Memory {
    /// Nothing is held.
    pub fn new(budgets: &Budgets) -> Memory {
        Memory {
            parked: Account::new("parked", budgets.parked_bytes),
            replicating: Account::new("replicating", limits::REPLICATING_BYTES_MAX.get()),
            sessions: Account::new("sessions", budgets.session_bytes),
            reads: PartLists::new(budgets.read_bytes),
            answers: Rc::new(Unread::new(budgets.answer_bytes)),
            produce_work: Work::new("produce_work", budgets.produce_work_bytes),
            admin_work: Work::new("admin_work", budgets.admin_work_bytes),
            change_work: Work::new("change_work", budgets.change_work_bytes),
            work: Work::new("work", budgets.work_bytes),
        }
    }

    /// Where the work of such requests is counted.
    pub fn work_of(&self, kind: Of) -> &Work {
        match kind {
            Of::Append => &self.produce_work,
            Of::Admin => &self.admin_work,
            Of::Change => &self.change_work,
            Of::Other => &self.work,
        }
    }

    /// All accounts but that of requests.
    pub fn copy(&self) -> [MemoryUse; 9] {
        [
            self.parked.copy(),
            self.replicating.copy(),
            self.work.copy(),
            self.produce_work.copy(),
            self.admin_work.copy(),
            self.change_work.copy(),
            self.reads.copy(),
            self.answers.account.copy(),
            self.sessions.copy(),
        ]
    }
}

/// Answers that their clients do not take. Records are not among them: they are read again when they can be sent.
pub struct Unread {
    account: Rc<Account>,
    /// By the order in which they were left.
    answers: RefCell<BTreeMap<u64, Left>>,
    /// The one that stays however large it is, as it was found when all were gone through, and its bytes.
    spared: Cell<Option<(u64, u64)>>,
    /// Bytes of those that are being closed.
    closing_bytes: Cell<u64>,
    next: Cell<u64>,
    closed: Count,
    log_pace: LogPace,
}

struct Left {
    stream: Rc<TcpStream>,
    peer: SocketAddr,
    held: Held,
    /// Of them, those of what waits behind it.
    behind_bytes: usize,
    /// When the client took bytes of it last, since it was left.
    taken: Option<Instant>,
    closing: bool,
}

/// What is asked of an answer before it is decided who is closed.
#[derive(Clone, Copy)]
struct Candidate {
    number: u64,
    address: IpAddr,
    bytes: u64,
    taken: Option<Instant>,
}

/// An answer that is counted as unread until this is dropped.
pub struct UnreadAnswer {
    all: Rc<Unread>,
    number: u64,
}

impl UnreadAnswer {
    /// So many bytes wait behind it. They do not get fewer before it has gone.
    pub fn keeps_behind(&self, bytes: usize) {
        {
            let mut answers = self.all.answers.borrow_mut();
            let Some(left) = answers.get_mut(&self.number).filter(|left| left.behind_bytes < bytes) else {
                return;
            };
            let more = bytes - left.behind_bytes;
            left.held.join(self.all.account.hold_anyway(more));
            left.behind_bytes = bytes;
            if left.closing {
                self.all.closing_bytes.set(self.all.closing_bytes.get() + more as u64);
            }
        }
        self.all.make_room();
    }

    /// The client has taken bytes of it.
    pub fn taken(&self) {
        if let Some(left) = self.all.answers.borrow_mut().get_mut(&self.number) {
            left.taken = Some(reactor::now());
        }
    }
}

impl Drop for UnreadAnswer {
    fn drop(&mut self) {
        let left = self.all.answers.borrow_mut().remove(&self.number);
        if self.all.spared.get().is_some_and(|(spared, _)| spared == self.number) {
            self.all.spared.set(None);
        }
        if let Some(left) = left.filter(|left| left.closing) {
            self.all.closing_bytes.set(self.all.closing_bytes.get() - left.held.bytes as u64);
        }
    }
}

impl Unread {
    fn new(limit_bytes: u64) -> Unread {
        Unread {
            account: Account::new("answers", limit_bytes),
            answers: RefCell::default(),
            spared: Cell::new(None),
            closing_bytes: Cell::new(0),
            next: Cell::new(0),
            closed: Count::default(),
            log_pace: LogPace::default(),
        }
    }

    /// Counts an answer that a client does not take. When it is one too many, some are closed that hold more than a fair share.
    pub fn leave(self: &Rc<Self>, stream: &Rc<TcpStream>, peer: SocketAddr, bytes: usize) -> UnreadAnswer {
        self.count(stream, peer, bytes, None)
    }

    /// The same for one that its client may yet take: until now it did.
    pub fn take_slowly(
        self: &Rc<Self>,
        stream: &Rc<TcpStream>,
        peer: SocketAddr,
        bytes: usize,
    ) -> UnreadAnswer {
        self.count(stream, peer, bytes, Some(reactor::now()))
    }

    fn count(
        self: &Rc<Self>,
        stream: &Rc<TcpStream>,
        peer: SocketAddr,
        bytes: usize,
        taken: Option<Instant>,
    ) -> UnreadAnswer {
        let number = self.next.replace(self.next.get() + 1);
        let held = self.account.hold_anyway(bytes);
        let left = Left { stream: stream.clone(), peer, held, behind_bytes: 0, taken, closing: false };
        self.answers.borrow_mut().insert(number, left);
        self.make_room();
        UnreadAnswer { all: self.clone(), number }
    }

    /// Connections closed for others to have room.
    pub fn closed(&self) -> u64 {
        self.closed.get()
    }

    /// Whether there are too many. To see which, all are gone through, and there may be tens of thousands.
    fn is_full(&self) -> bool {
        let MemoryUse { used_bytes, limit_bytes, .. } = self.account.copy();
        let spared_bytes = self.spared.get().map_or(0, |(_, bytes)| bytes);
        used_bytes > limit_bytes + spared_bytes + self.closing_bytes.get()
    }

    fn make_room(&self) {
        if !self.is_full() {
            return;
        }
        let limit_bytes = self.account.copy().limit_bytes;
        let mut answers = self.answers.borrow_mut();
        let open = answers.iter().filter(|(_, left)| !left.closing);
        let open = open.map(|(number, left)| Candidate {
            number: *number,
            address: left.peer.ip(),
            bytes: left.held.bytes as u64,
            taken: left.taken,
        });
        let (spared, closed) = too_many(open.collect(), limit_bytes);
        self.spared.set(spared);
        for number in closed {
            let Some(left) = answers.get_mut(&number) else { continue };
            left.closing = true;
            self.closing_bytes.set(self.closing_bytes.get() + left.held.bytes as u64);
            self.closed.add(1);
            if self.log_pace.allows() {
                let held_bytes = left.held.bytes;
                info!(peer = %left.peer, held_bytes, "connection closed: its answer was left unread while others waited for memory");
            }
            // Its task ends with the stream and gives back what it holds.
            let _ = left.stream.shutdown(Shutdown::Both);
        }
    }
}

/// Which answers must go so that the others fit with a little room, given in the order in which they were left. Only those go that
/// hold more than a fair share, which is one for each address, cut in equal parts for its answers: first those of which nothing was taken, then those of which nothing was taken for longest. The last of
/// them stays and is not counted, so that an answer larger than the limit can be read: it and its bytes are answered first.
fn too_many(mut open: Vec<Candidate>, limit_bytes: u64) -> (Option<(u64, u64)>, Vec<u64>) {
    let all_bytes: u64 = open.iter().map(|answer| answer.bytes).sum();
    let mut of_address = BTreeMap::<IpAddr, u64>::new();
    for answer in &open {
        *of_address.entry(answer.address).or_default() += 1;
    }
    let address_bytes = limit_bytes / (of_address.len() as u64).max(1);
    open.retain(|answer| answer.bytes > address_bytes / of_address[&answer.address]);
    open.sort_by_key(|answer| answer.taken);
    let spared = open.pop().map(|answer| (answer.number, answer.bytes));
    let mut left_bytes = all_bytes - spared.map_or(0, |(_, bytes)| bytes);
    let mut chosen = Vec::new();
    if left_bytes > limit_bytes {
        for answer in open {
            if left_bytes <= limit_bytes - limit_bytes / limits::UNREAD_ROOM_MADE_ONE_IN {
                break;
            }
            left_bytes -= answer.bytes;
            chosen.push(answer.number);
        }
    }
    assert!(left_bytes <= limit_bytes, "those within a fair share fit together");
    (spared, chosen)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use wire::kafka::ApiKey;

    use super::*;

    #[test]
    fn fetches_do_not_wait_for_the_work_of_those_who_wait_for_the_disk_or_the_control_plane() {
        let memory = Memory::new(&Budgets::default());
        let begin = |key: ApiKey| memory.work_of(key.into()).begin(Origin::UNKNOWN, 100_000).now_or_never();
        let mut held = Vec::new();
        for key in [ApiKey::OffsetCommit, ApiKey::CreateTopics, ApiKey::Metadata] {
            assert!(begin(key).is_some(), "those before it are of another kind");
            held.extend(std::iter::from_fn(|| begin(key)));
        }
        assert!(!held.is_empty() && begin(ApiKey::Fetch).is_some());
    }

    #[test]
    fn work_of_one_client_does_not_wait_for_all_that_another_has_asked_for() {
        let work = Work::new("test", [1_000, 1_000]);
        let of = |address| Origin::new([address, address, address]);
        let held = work.begin(of(1), 600).now_or_never().unwrap();
        let mut crowd: Vec<_> = (0..50).map(|_| Box::pin(work.begin(of(1), 600))).collect();
        assert!(crowd.iter_mut().all(|one| one.as_mut().now_or_never().is_none()));
        let mut other = Box::pin(work.begin(of(2), 600));
        assert!(other.as_mut().now_or_never().is_none());
        drop(held);
        assert!(crowd.iter_mut().all(|one| one.as_mut().now_or_never().is_none()));
        let other = other.now_or_never().unwrap();
        assert_eq!(work.copy().used_bytes, 600);
        drop(other);
    }

    #[test]
    fn what_is_held_is_counted_until_it_is_dropped_and_never_above_the_limit() {
        let account = Account::new("test", 100);
        let mut first = account.hold(Origin::UNKNOWN, 60).unwrap();
        assert!(account.hold(Origin::UNKNOWN, 41).is_none() && !first.change(101));
        let second = account.hold(Origin::UNKNOWN, 40).unwrap();
        assert_eq!(account.copy().used_bytes, 100);
        assert!(first.change(10) && first.change(50));
        assert_eq!(account.copy().used_bytes, 90);
        drop((first, second));
        assert_eq!(account.copy().used_bytes, 0);
    }

    #[test]
    fn one_who_holds_much_leaves_room_for_others() {
        let account = Account::new("test", 1_000);
        let of = |connection| Origin::new([connection, connection, connection]);
        let held: Vec<_> = std::iter::from_fn(|| account.hold(of(1), 10)).collect();
        assert_eq!(held.len(), 50);
        assert!(account.hold(of(2), 200).is_some());
        drop(held);
        assert_eq!(account.copy().used_bytes, 0);
    }

    fn answer(number: u64, bytes: u64, taken_ns: Option<u64>) -> Candidate {
        Candidate { number, address: [127, 0, 0, 1].into(), bytes, taken: taken_ns.map(Instant::from_ns) }
    }

    #[test]
    fn who_holds_little_is_never_closed_for_those_who_hold_much() {
        let honest = answer(0, 1, None);
        let hostile = (1..=5).map(|number| answer(number, 30, None));
        let open: Vec<Candidate> = std::iter::once(honest).chain(hostile).collect();
        assert_eq!(too_many(open, 100), (Some((5, 30)), vec![1]), "121 bytes beside the one that stays");
    }

    #[test]
    fn many_connections_give_an_address_no_larger_share() {
        let honest = |number| Candidate { address: [127, 0, 0, 2].into(), ..answer(number, 20, None) };
        let open = (0..2).map(honest).chain((2..50).map(|number| answer(number, 2, None)));
        let closed = too_many(open.collect(), 100).1;
        assert!(!closed.is_empty() && closed.iter().all(|number| *number >= 2), "{closed:?}");
    }

    #[test]
    fn an_answer_above_the_limit_may_be_read_and_those_that_nobody_reads_go_first() {
        assert_eq!(too_many(vec![answer(0, 250, None)], 100), (Some((0, 250)), Vec::new()));
        let reads = answer(0, 250, Some(7));
        let open = vec![reads, answer(1, 60, None), answer(2, 60, None)];
        assert_eq!(too_many(open, 100).1, [1]);
        let open = vec![reads, answer(1, 250, Some(8)), answer(2, 250, None)];
        assert_eq!(too_many(open, 100).1, [2, 0], "the one that took bytes last stays");
    }

    #[test]
    fn all_answers_are_gone_through_once_when_one_is_too_large_and_not_for_each_that_comes() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let test = move || async move {
            let stream = Rc::new(TcpStream::connect(address).await.unwrap());
            let all = Rc::new(Unread::new(1_000));
            let large = all.leave(&stream, address, 5_000);
            assert!(!all.is_full(), "it may be read");
            let mut small: Vec<_> = (0..10).map(|_| all.leave(&stream, address, 100)).collect();
            assert!(!all.is_full() && all.closed() == 0);
            small.push(all.leave(&stream, address, 100));
            assert!(all.closed() > 0 && !all.is_full());
            let closed = all.closed();
            small.push(all.leave(&stream, address, 10));
            assert_eq!(all.closed(), closed, "there is some room now");
            drop((large, small));
            assert_eq!((all.account.copy().used_bytes, all.closing_bytes.get()), (0, 0));
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
