//! The connections of one shard: counted, and closed when idle or stuck inside a frame.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use reactor::sync::Notify;
use reactor::{Instant, Pace, Shutdown, TcpStream};
use tracing::info;
use wire::kafka::describe_cluster::DescribedConnection;

use crate::config::listener::ListenerId;
use crate::handlers::context::{Need, Presence};
use crate::handlers::{Context, Peer};
use crate::limits;
use crate::metrics::Closed;
use crate::session::Session;
use crate::shard::budgets::network::network;

/// What there is of the next frame of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NextFrame {
    /// Nothing that is known.
    None,
    /// It has begun, and the client has to go on.
    Arrives,
    /// It has begun, and waits for its turn or for memory.
    Waits,
}

/// What the sweep needs to know of a connection.
pub struct Activity {
    stream: Rc<TcpStream>,
    peer: Rc<Peer>,
    last: Cell<Instant>,
    /// Bytes that had been received and sent when the sweep looked last: a connection on which they move is not idle.
    moved_bytes: Cell<u64>,
    /// An answer is being sent: then the kernel knows better what moves.
    sending: Cell<bool>,
    next_frame: Cell<NextFrame>,
    /// Requests that were read and not yet answered: such a connection is not idle.
    in_flight: Cell<usize>,
    /// A handshake or a login is under way, the first or one that renews it.
    logs_in: Cell<bool>,
    /// It has asked for nothing but versions so far.
    is_new: Cell<bool>,
    /// It was told to end.
    closing: Cell<bool>,
    closes: Notify,
}

impl Activity {
    /// Bytes of a frame are arriving.
    pub fn frame_started(&self) {
        self.last.set(reactor::now());
        self.next_frame.set(NextFrame::Arrives);
    }

    /// A frame has begun, and the client does not keep it from going on.
    pub fn frame_waits(&self) {
        self.next_frame.set(NextFrame::Waits);
    }

    /// Who is connected.
    pub fn peer(&self) -> &Rc<Peer> {
        &self.peer
    }

    /// A whole frame has arrived.
    pub fn frame_read(&self, asks_versions: bool) {
        self.is_new.set(self.is_new.get() && asks_versions);
        self.next_frame.set(NextFrame::None);
        self.in_flight.set(self.in_flight.get() + 1);
    }

    /// A request was answered, or needs no answer.
    pub fn answered(&self) {
        self.last.set(reactor::now());
        self.in_flight.set(self.in_flight.get().saturating_sub(1));
    }

    /// Whether an answer is being sent from now on.
    pub fn set_sending(&self, on: bool) {
        self.sending.set(on);
    }

    /// Requests that were read and not yet answered.
    pub fn in_flight(&self) -> usize {
        self.in_flight.get()
    }

    /// Its client logs in again, until [`Connections::note_known`].
    pub fn renews_login(&self) {
        self.logs_in.set(true);
    }

    fn stop_reading(&self) {
        self.peer.presence.leave();
        let _ = self.stream.shutdown(Shutdown::Read);
        // franz-go takes an orderly end before its first answer for a mistake of its settings, and tries no other node.
        if self.is_new.get() {
            let _ = self.stream.reset();
        }
    }

    /// Ends it; its task sees that by itself. False: it was told so before.
    fn close(&self) -> bool {
        let _ = self.stream.shutdown(Shutdown::Both);
        self.closes.notify_all();
        !self.closing.replace(true)
    }

    /// For what waits elsewhere than at the socket: the descriptor of who is told to end is counted on.
    pub async fn unless_closed<T>(&self, work: impl Future<Output = T> + Unpin) -> Option<T> {
        let closed = async {
            while !self.closing.get() {
                self.closes.notified().await;
            }
        };
        if let Either::Left((done, _)) = select(work, pin!(closed)).await { Some(done) } else { None }
    }

    /// Waits until the client has all that was sent, or is told to end. A socket that is closed takes back what it still holds as soon
    /// as the client says more.
    pub async fn delivered(&self) {
        self.sending.set(true);
        while !self.closing.get() && self.stream.unacknowledged_bytes() > 0 {
            reactor::sleep(limits::STOP_STEP).await;
        }
        self.sending.set(false);
    }

    /// For how long no byte has moved, as far as was looked.
    fn silent(&self, now: Instant) -> Duration {
        let under_way = if self.sending.get() { self.stream.unacknowledged_bytes() } else { 0 };
        let moved_bytes = self.stream.moved_bytes().wrapping_sub(under_way);
        if self.moved_bytes.replace(moved_bytes) != moved_bytes {
            self.last.set(now);
        }
        now.since(self.last.get())
    }
}

/// Memory that was given back to the kernel, as much as could be.
#[derive(Clone, Copy)]
struct Given {
    bytes: usize,
    at: Instant,
    /// When that is tried again.
    again_after: Duration,
}

/// All open connections of a shard.
#[derive(Default)]
pub struct Connections {
    open: RefCell<BTreeMap<u64, Rc<Activity>>>,
    /// Those whose handshake or login is not over.
    strangers: RefCell<BTreeSet<u64>>,
    /// The same, each behind its [`network`].
    strangers_by_network: RefCell<BTreeSet<(u64, u64)>>,
    /// When a stranger of an address has last gone as one, by [`network`].
    failed: RefCell<BTreeMap<u64, Instant>>,
    /// How many each address has, by [`network`].
    of_networks: RefCell<BTreeMap<u64, usize>>,
    /// How many may still connect although few descriptors are left: as many were closed for them.
    room: Cell<usize>,
    /// When other shards were asked to make some.
    asked: Cell<Option<Instant>>,
    next: Cell<u64>,
    /// How many there were at most since memory was given back.
    most: Cell<usize>,
    /// When the memory of many that had gone was given back last.
    given: Cell<Option<Given>>,
    stopping: Cell<bool>,
}

/// Membership in [`Connections`], given up on drop.
pub struct Registered {
    all: Rc<Connections>,
    id: u64,
    /// What the connection reports.
    pub activity: Rc<Activity>,
}

impl Drop for Registered {
    fn drop(&mut self) {
        self.all.open.borrow_mut().remove(&self.id);
        self.all.note_gone(&self.activity.peer);
        let network = network(self.activity.peer.address().ip());
        let mut of_networks = self.all.of_networks.borrow_mut();
        if let Some(count) = of_networks.get_mut(&network) {
            *count -= 1;
            if *count == 0 {
                of_networks.remove(&network);
            }
        }
    }
}

impl Connections {
    /// Adds a connection from an address, by a listener, until the returned guard is dropped.
    pub fn register(
        self: &Rc<Self>,
        stream: Rc<TcpStream>,
        (address, listener): (SocketAddr, ListenerId),
    ) -> Registered {
        let id = self.next.get();
        self.next.set(id + 1);
        let activity = Rc::new(Activity {
            stream,
            peer: Rc::new(Peer {
                served_until: Cell::new(None),
                is_of_producer: Cell::new(false),
                opened: reactor::now(),
                connection: id,
                client_id: OnceCell::new(),
                presence: Presence::default(),
                session: RefCell::new(Session::new(listener, address)),
            }),
            last: Cell::new(reactor::now()),
            moved_bytes: Cell::new(0),
            sending: Cell::new(false),
            next_frame: Cell::new(NextFrame::None),
            in_flight: Cell::new(0),
            logs_in: Cell::new(true),
            is_new: Cell::new(true),
            closing: Cell::new(false),
            closes: Notify::new(),
        });
        let mut open = self.open.borrow_mut();
        open.insert(id, activity.clone());
        self.most.set(self.most.get().max(open.len()));
        drop(open);
        *self.of_networks.borrow_mut().entry(network(address.ip())).or_default() += 1;
        Registered { all: self.clone(), id, activity }
    }

    /// Its client has yet to show who he is.
    pub fn note_stranger(&self, peer: &Peer) {
        self.strangers.borrow_mut().insert(peer.connection);
        self.strangers_by_network.borrow_mut().insert((network(peer.address().ip()), peer.connection));
    }

    /// He has.
    pub fn note_known(&self, activity: &Activity) {
        self.forget_stranger(&activity.peer);
        activity.logs_in.set(false);
        if self.is_stopping() {
            activity.stop_reading();
        }
    }

    fn forget_stranger(&self, peer: &Peer) {
        self.strangers.borrow_mut().remove(&peer.connection);
        self.strangers_by_network.borrow_mut().remove(&(network(peer.address().ip()), peer.connection));
    }

    fn note_gone(&self, peer: &Peer) {
        if self.strangers.borrow().contains(&peer.connection) {
            let mut failed = self.failed.borrow_mut();
            if failed.len() >= limits::FAILED_ADDRESSES_MAX {
                failed.clear();
            }
            failed.insert(network(peer.address().ip()), reactor::now());
        }
        self.forget_stranger(peer);
    }

    fn has_failed(&self, address: SocketAddr) -> bool {
        self.failed.borrow().get(&network(address.ip())).is_some_and(|at| at.elapsed() < limits::LOGIN_WITHIN)
    }

    /// Whether somebody of this address has yet to, or has just gone without.
    pub fn doubts(&self, address: SocketAddr) -> bool {
        let network = network(address.ip());
        self.has_failed(address)
            || self.strangers_by_network.borrow().range((network, 0)..=(network, u64::MAX)).next().is_some()
    }

    /// Whether a crowd of it has yet to.
    pub fn has_crowd_of_strangers(&self, address: SocketAddr) -> bool {
        let (network, all) = (network(address.ip().to_canonical()), self.strangers_by_network.borrow());
        all.range((network, 0)..=(network, u64::MAX)).nth(limits::STRANGERS_A_CROWD).is_some()
    }

    /// Closes the older half of the strangers, as far as they give way to this need. Gives how many.
    pub async fn close_strangers(&self, need: Need, mut closed: impl FnMut(&Activity)) -> usize {
        let most = self.strangers.borrow().len().div_ceil(2).min(limits::CLOSED_FOR_OTHERS_MAX);
        for count in 0..most {
            let Some(oldest) = self.next_stranger(need) else {
                return count;
            };
            self.note_gone(&oldest.peer);
            if oldest.close() {
                closed(&oldest);
            }
            reactor::give_way().await;
        }
        most
    }

    /// The oldest; first of the address of the newest, if that has a crowd of them: who connects fastest would else push all others out.
    fn next_stranger(&self, need: Need) -> Option<Rc<Activity>> {
        let (open, all, by_network) =
            (self.open.borrow(), self.strangers.borrow(), self.strangers_by_network.borrow());
        let newest = network(open.get(all.last()?)?.peer.address().ip());
        let mut its = by_network.range((newest, 0)..=(newest, u64::MAX)).map(|(_, id)| id);
        let of_crowd = its.next().filter(|_| its.nth(limits::STRANGERS_A_CROWD).is_some());
        let mut oldest = of_crowd.into_iter().chain(all.first()).filter_map(|id| open.get(id));
        let gives_way = |peer: &Peer| match need {
            Need::Descriptor => true,
            Need::Place if self.has_failed(peer.address()) => true,
            Need::Place => peer.opened.elapsed() >= limits::STRANGER_GIVES_WAY_AFTER,
        };
        oldest.find(|one| gives_way(&one.peer)).cloned()
    }

    /// How many are open.
    pub fn count(&self) -> usize {
        self.open.borrow().len()
    }

    /// No further request is read from any connection; what was read is answered. Logins go on: see [`Self::finish_logins`].
    pub fn stop_reading(&self) {
        self.stopping.set(true);
        for activity in self.open.borrow().values().filter(|activity| !activity.logs_in.get()) {
            activity.stop_reading();
        }
    }

    /// Gives the logins that are under way [`limits::STOP_LOGINS_WITHIN`], and ends the rest. Some clients take one that is cut off
    /// for a wrong password, and try no other node.
    pub async fn finish_logins(&self) {
        let began = reactor::now();
        let logins: Vec<_> = self
            .open
            .borrow()
            .values()
            .filter(|activity| activity.logs_in.get())
            .map(Rc::downgrade)
            .collect();
        for login in logins {
            let under_way = || login.upgrade().filter(|activity| activity.logs_in.get());
            while under_way().is_some() && began.elapsed() < limits::STOP_LOGINS_WITHIN {
                reactor::sleep(limits::STOP_STEP).await;
            }
            let Some(late) = under_way() else { continue };
            late.stop_reading();
            // Who renews his login may still be taking an answer.
            if self.strangers.borrow().contains(&late.peer.connection) {
                late.close();
            }
        }
    }

    /// Whether requests are no longer read.
    pub fn is_stopping(&self) -> bool {
        self.stopping.get()
    }

    /// Whether any client still waits for an answer, or takes one.
    pub fn any_served(&self) -> bool {
        let (open, now) = (self.open.borrow(), reactor::now());
        let takes_answer = |activity: &&Rc<Activity>| {
            // Its writer may be done, and its reader not waiting for the delivery yet.
            activity.set_sending(activity.sending.get() || activity.stream.unacknowledged_bytes() > 0);
            activity.sending.get() && activity.silent(now) < limits::STOP_UNREAD_MAX
        };
        // All are looked at: the silence of each counts from the first look.
        open.values().any(|activity| activity.in_flight() > 0)
            || open.values().filter(takes_answer).count() > 0
    }

    /// Shuts every connection down; their tasks end by themselves.
    pub fn close_all(&self) {
        for activity in self.open.borrow().values() {
            activity.close();
        }
    }

    /// The first connection from this number on.
    fn from(&self, id: u64) -> Option<(u64, Rc<Activity>)> {
        self.open.borrow().range(id..).next().map(|(id, activity)| (*id, activity.clone()))
    }

    /// From now on handlers can tell of them.
    pub fn show_in(self: &Rc<Self>, context: &Context) {
        let (all, config) = (Rc::clone(self), context.config.clone());
        let _ = context.next_connection.set(Box::new(move |from| {
            let (id, activity) = all.from(from)?;
            let session = activity.peer.session.borrow();
            let user = session.principal.user().filter(|_| !all.strangers.borrow().contains(&id));
            let described = DescribedConnection {
                address: session.address.to_string().into(),
                listener: config.listeners[session.listener.0].name.as_str().into(),
                user: user.unwrap_or_default().into(),
                client_id: activity.peer.client_id.get().map_or("", |id| id).into(),
                age_ms: activity.peer.opened.elapsed().as_millis() as i64,
                idle_ms: activity.last.get().elapsed().as_millis() as i64,
                moved_bytes: activity.stream.moved_bytes() as i64,
            };
            Some((id, described))
        }));
    }

    /// Closes connections on which nothing moved for `idle_max`, or for a minute inside a frame, unless it is the broker that lets the
    /// client wait. `closed` is told of each, why, and for how long it was silent.
    async fn close_idle(&self, idle_max: Duration, mut closed: impl FnMut(&Activity, Closed, Duration)) {
        let (mut next, mut pace) = (0, Pace::every(limits::CONNECTIONS_STEP));
        while let Some((id, activity)) = self.from(next) {
            next = id + 1;
            pace.step().await;
            let silent = activity.silent(reactor::now());
            let next_frame = activity.next_frame.get();
            let stuck = next_frame == NextFrame::Arrives
                && silent >= Duration::from_secs(limits::FRAME_PROGRESS_SECONDS);
            // A client that does not read its answer is waited for, whatever it has sent since.
            let waits = next_frame == NextFrame::Waits && !activity.sending.get();
            let is_served = activity.in_flight() > 0 || waits;
            // Until its task has seen the end it is found again.
            if (stuck || (silent >= idle_max && !is_served)) && activity.close() {
                closed(&activity, if stuck { Closed::Stuck } else { Closed::Idle }, silent);
            }
        }
    }

    /// Gives the memory of those that have gone back to the kernel if they were many: else the next ones have it. And some times more, less
    /// and less often: members of groups, which lie between what is free, go when their sessions have timed out.
    async fn give_back_memory(&self, context: &Context) {
        let gone = self.most.get().saturating_sub(self.count());
        let (bytes, next_after) = match self.given.get() {
            _ if gone >= limits::CONNECTIONS_GONE_MANY => {
                self.most.set(self.count());
                let shards = context.lane.shards() as usize;
                let each = limits::CONNECTION_BYTES + shards * limits::CONNECTION_SHARD_BYTES;
                (gone * each, limits::MEMORY_GIVEN_AGAIN_AFTER)
            }
            Some(given) if given.at.elapsed() >= given.again_after => (given.bytes, 3 * given.again_after),
            _ => return,
        };
        let given = Given { bytes, at: reactor::now(), again_after: next_after };
        self.given.set((next_after <= limits::MEMORY_GIVEN_AGAIN_MAX).then_some(given));
        let mut next = 0;
        while let Some(partition) = context.shard.partition_at(next) {
            next += 1;
            // Little ones, but they lie between what is free, and few of its pages could go.
            partition.log.forget_ended_watches().await;
            reactor::give_way().await;
        }
        reactor::give_back_free_memory(bytes).await;
    }

    /// Few descriptors are left: whether one more may connect all the same. For that the address that has the most connections here
    /// loses some, those that were silent for longest, if it has `crowd` of them: else the descriptors are elsewhere.
    pub async fn has_room_for_more(&self, crowd: usize, closed: impl FnMut(&Activity)) -> bool {
        if self.room.get() == 0 {
            let made = self.close_for_others(crowd, closed).await;
            self.room.set(made);
        }
        self.room.get() > 0
    }

    /// One more has connected. It counts against the room that was made whatever its descriptor: those that were closed had low
    /// ones.
    pub fn takes_room(&self) {
        self.room.set(self.room.get().saturating_sub(1));
    }

    /// There was no descriptor at all: whatever room was made is gone.
    pub fn has_no_room(&self) {
        self.room.set(0);
    }

    /// Whether other shards may be asked to close connections of a crowd. Each goes over all of its addresses for that.
    pub fn may_ask_others(&self) -> bool {
        let now = reactor::now();
        let may = self.asked.get().is_none_or(|asked| now.since(asked) >= limits::ROOM_ASKED_EVERY);
        if may {
            self.asked.set(Some(now));
        }
        may
    }

    /// They have closed so many for those who connect here.
    pub fn has_room_elsewhere(&self, made: usize) {
        self.room.set(self.room.get() + made);
    }

    /// Closes connections of the address that has the most here, if it has `crowd` of them, or if it is clear without that where the
    /// descriptors are: in the connections of many addresses. Gives how many.
    pub async fn close_for_others(&self, crowd: usize, mut closed: impl FnMut(&Activity)) -> usize {
        // Many strangers go before anybody who is known, from however many addresses they come.
        if self.strangers.borrow().len() > self.count() / limits::CROWD_FROM_ONE_IN as usize + 1 {
            return self.close_strangers(Need::Descriptor, closed).await;
        }
        let most = self.of_networks.borrow().iter().max_by_key(|(_, count)| **count).map(|(a, b)| (*a, *b));
        let are_here = self.count() >= crowd.saturating_mul(limits::CROWDS_HERE_FROM);
        let crowd = if are_here { crowd.min(2) } else { crowd };
        let Some((most, _)) = most.filter(|(_, count)| *count >= crowd) else { return 0 };
        let (mut found, mut next, mut pace) = (Vec::new(), 0, Pace::every(limits::CONNECTIONS_STEP));
        while let Some((id, activity)) = self.from(next) {
            next = id + 1;
            if most == network(activity.peer.address().ip()) && !activity.closing.get() {
                let is_at_work = activity.in_flight() > 0 || activity.sending.get();
                found.push((is_at_work, activity.last.get(), id));
            }
            pace.step().await;
        }
        let count = found.len().div_ceil(2).min(limits::CLOSED_FOR_OTHERS_MAX);
        if count < found.len() {
            found.select_nth_unstable(count);
            found.truncate(count);
        }
        for (_, _, id) in found {
            let activity = self.open.borrow().get(&id).cloned();
            if let Some(activity) = activity.filter(|activity| activity.close()) {
                closed(&activity);
            }
            pace.step().await;
        }
        count
    }
}

/// Looks for idle connections from time to time: one is closed when it was silent for half as long again, or 5 s longer than it
/// may be. Then gives back what those have left that are gone. Never ends.
pub async fn sweep(context: Rc<Context>, connections: Rc<Connections>, idle_max: Duration) {
    let every = (idle_max / 2).clamp(limits::IDLE_SWEEP_MIN, limits::IDLE_SWEEP_MAX);
    loop {
        reactor::sleep(every).await;
        let shard = &context.shard;
        let closed = |activity: &Activity, why: Closed, silent: Duration| {
            shard.metrics.closed(why);
            if shard.log_pace.allows() {
                let stuck = matches!(why, Closed::Stuck);
                info!(peer = %activity.peer.address(), silent_s = silent.as_secs(), stuck, "idle connection closed");
            }
        };
        connections.close_idle(idle_max, closed).await;
        connections.give_back_memory(&context).await;
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use reactor::Priority;

    use super::*;

    /// Connections of these addresses, each with a number of its own, over one stream.
    async fn open(addresses: impl Iterator<Item = [u8; 4]>) -> (Rc<Connections>, Vec<Registered>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = Rc::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        let all = Rc::new(Connections::default());
        let from = |address| (SocketAddr::from((address, 9)), ListenerId(0));
        let open = addresses.map(|address| all.register(stream.clone(), from(address))).collect();
        (all, open)
    }

    #[test]
    fn very_many_that_are_due_together_are_closed_with_rests() {
        const COUNT: usize = 100_000;
        let test = || async {
            let (all, _open) = open(std::iter::repeat_n([10, 0, 0, 1], COUNT)).await;
            let (turns, ended) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(false)));
            let others = {
                let (turns, ended) = (turns.clone(), ended.clone());
                async move {
                    while !ended.get() {
                        turns.set(turns.get() + 1);
                        reactor::yield_now().await;
                    }
                }
            };
            let others = reactor::spawn(Priority::Latency, "others", others);
            let mut closed = 0;
            all.close_idle(Duration::ZERO, |_, _, _| closed += 1).await;
            ended.set(true);
            others.await;
            assert_eq!(closed, COUNT);
            assert!(turns.get() > 5, "others had {} turns", turns.get());
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn who_is_not_received_from_is_neither_idle_nor_stuck() {
        let test = || async {
            let (all, open) = open(std::iter::once([10, 0, 0, 1])).await;
            let activity = &open[0].activity;
            activity.frame_started();
            activity.frame_waits();
            all.close_idle(Duration::ZERO, |_, _, _| panic!("it waits for the broker")).await;
            activity.frame_started();
            let closed = Cell::new(0);
            all.close_idle(Duration::ZERO, |_, _, _| closed.set(closed.get() + 1)).await;
            assert_eq!(closed.get(), 1);
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn many_addresses_cannot_have_all_descriptors_by_staying_small() {
        let test = || async {
            let (all, _open) = open((0..36).map(|number| [10, 0, 0, number % 12])).await;
            assert!(!all.has_room_for_more(10, |_| {}).await, "most descriptors are elsewhere");
            assert!(all.has_room_for_more(9, |_| {}).await);
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn the_address_with_the_most_loses_those_that_were_silent_for_longest() {
        let test = || async {
            let addresses = (0..30).map(|number| [10, 0, 0, if number % 3 == 0 { 1 } else { 2 }]);
            let (all, open) = open(addresses).await;
            reactor::sleep(Duration::from_millis(2)).await;
            for registered in open.iter().take(15) {
                registered.activity.answered();
            }
            open[29].activity.frame_read(false);
            let closed = RefCell::new(Vec::new());
            let told = |activity: &Activity| closed.borrow_mut().push(activity.peer.connection);
            assert!(!all.has_room_for_more(21, told).await, "nobody has so many");
            assert!(all.has_room_for_more(20, told).await);
            closed.borrow_mut().sort_unstable();
            assert_eq!(*closed.borrow(), [1, 16, 17, 19, 20, 22, 23, 25, 26, 28]);
            let others = |_: &Activity| panic!("there is room for as many as were closed");
            for _ in 1..10 {
                all.takes_room();
                assert!(all.has_room_for_more(1, others).await);
            }
            all.takes_room();
            let more = Cell::new(0);
            assert!(all.has_room_for_more(1, |_: &Activity| more.set(more.get() + 1)).await);
            assert!(more.get() > 0, "who came had descriptors of those that were closed");
            drop(open);
            assert!(all.of_networks.borrow().is_empty());
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
