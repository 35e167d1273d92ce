//! Replication at work on one shard: what it leads is pushed to the followers, what it follows is taken in. The rule is [`crate::replication`].
//!
//! One connection, a *stream*, goes from each leading shard to each shard that follows it ([`leading`], [`following`]; [`items`] is what they
//! say). A leader sends a commit's batches when that is sealed, so all disks work at once. [`led`] is one leadership; [`tending`] looks after
//! those that are not at rest, [`answering`] answers elections, and [`cleaning`] tells how far compaction has come. An idle partition costs nothing. Decision 0023.

mod answering;
pub mod calls;
mod checking;
mod cleaning;
mod cut_off;
mod failover;
mod feeding;
mod following;
mod items;
mod leading;
mod led;
mod tending;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use async_channel::Receiver;
use reactor::sync::{Notify, Semaphore};
use reactor::{Instant, Priority};
use storage::StorageError;
use storage::types::{LeaderEpoch, LogId, Offset, Timestamp};

use crate::cluster::{self, Followed};
use crate::config::BrokerConfig;
use crate::control::ControlClient;
use crate::control::commands::change_replicas::Asked;
use crate::ids::{NodeId, ShardId};
use crate::limits::{
    ABSTAINS_FOR, COPIES_BESIDE_DAMAGED, DAMAGED_GROUPS_WAIT, GIVES_WAY_AGAIN_AFTER_MAX,
    METADATA_CHECKED_EVERY, METADATA_TRUSTED_FOR, MOVE_PAUSE_MAX, REPLICAS_LOOKED_AT_EVERY,
};
use crate::metadata::image::{MetadataImage, Topic};
use crate::metadata::partition as described;
use crate::metadata::topic_name::{OFFSETS_TOPIC, is_coordinated};
use crate::shard::lead::{Damaged, Grown};
use crate::shard::partition::{Leadership, Partition, Role};
use crate::shard::shard::Shard;
use leading::Stream;
use led::Led;

/// A shard of another node.
type Peer = (NodeId, ShardId);

/// See the module.
pub struct Streams {
    shard: Rc<Shard>,
    cluster: cluster::Client,
    control: ControlClient,
    lag_max: Duration,
    leaders_return_after: Duration,
    /// Logs from this one on were made since the start.
    first_new_log: LogId,
    /// Those of partitions with several, by their logs.
    replicas: RefCell<BTreeMap<LogId, Rc<Replica>>>,
    outgoing: RefCell<BTreeMap<Peer, Rc<Stream>>>,
    grown: Rc<Grown>,
    damaged: Rc<Damaged>,
    /// Held while a piece of a replica is checked.
    checks: Semaphore,
    /// Leaders that are not at rest, and those of them that cannot wait for the next look.
    watched: RefCell<BTreeSet<LogId>>,
    urgent: RefCell<BTreeSet<LogId>>,
    tend: Notify,
    /// What leaders want of the controller.
    asked: RefCell<BTreeMap<LogId, Asked>>,
    ask: Notify,
    /// Members of sets without a leader.
    leaderless: RefCell<BTreeSet<LogId>>,
    answer: Notify,
    /// Numbers connections and openings.
    count: Cell<u64>,
    is_stopping: Cell<bool>,
    /// Those that are compacted.
    compacted: RefCell<BTreeSet<LogId>>,
    /// Replicas that are being moved get no more records before.
    moved_at: Cell<Instant>,
    /// Until when its metadata count as current, and who was the controller when that was asked last.
    trusted_until: Cell<Instant>,
    /// So that it knows the others' clocks before it first leads.
    ask_status: Notify,
    controller: Cell<Option<NodeId>>,
    recent: failover::Recent,
    cut_off: cut_off::CutOff,
    calls: calls::Calls,
}

/// One of this shard.
struct Replica {
    partition: Rc<Partition>,
    /// As the newest image has it, with the shard of each replica.
    described: RefCell<(described::Partition, Vec<Peer>)>,
    /// `min.insync.replicas`, or the number of replicas if that is less.
    copies_min: Cell<usize>,
    /// Of a coordinator.
    is_internal: bool,
    /// As it was last seen of its log.
    uncleanable_until: Cell<Option<Instant>>,
    /// One at a time: a cut, a mark, another start, and whoever says what the log has.
    turn: Semaphore,
    /// Whose items it takes: the connection, and the opening on that.
    opened: Cell<Option<(u64, u64, LeaderEpoch)>>,
    /// The last epoch in which it was told to lead.
    begun: Cell<Option<LeaderEpoch>>,
    /// Since when it knows that nobody leads.
    closed: Cell<Option<Instant>>,
    /// When it gave way last because it was unwell, and for how long it will not again.
    gave_way: Cell<Option<(Instant, Duration)>>,
    /// Below it a checkpoint has it compacted.
    cleaned: Cell<Offset>,
    /// From when its mark is durable.
    led: RefCell<Option<Rc<Led>>>,
}

impl Replica {
    fn is(&self, role: Role, epoch: LeaderEpoch) -> bool {
        self.partition.leadership() == (Leadership { role, epoch })
    }

    /// Whether it has just given way, or may now.
    fn gives_way(&self) -> bool {
        match self.gave_way.get() {
            Some((at, pause)) if at.elapsed() < pause => {}
            Some((at, pause)) if at.elapsed() >= 2 * pause + DAMAGED_GROUPS_WAIT => {
                self.gave_way.set(Some((reactor::now(), 2 * ABSTAINS_FOR)));
            }
            before => {
                let pause = 2 * before.map_or(ABSTAINS_FOR, |(_, pause)| pause);
                self.gave_way.set(Some((reactor::now(), pause.min(GIVES_WAY_AGAIN_AFTER_MAX))));
            }
        }
        self.gave_way_within(ABSTAINS_FOR / 2)
    }

    fn gave_way_within(&self, time: Duration) -> bool {
        self.gave_way.get().is_some_and(|(at, _)| at.elapsed() < time)
    }

    /// Waits until all that is staged is durable.
    async fn flush(&self) -> Result<(), StorageError> {
        self.flush_below(self.partition.log.end_offset()).await
    }

    async fn flush_below(&self, end: Offset) -> Result<(), StorageError> {
        self.partition.log.flushed_above(Offset(end.0 - 1)).await
    }
}

impl Streams {
    /// Begins to work on this reactor.
    pub fn start(
        shard: Rc<Shard>,
        config: &BrokerConfig,
        control: ControlClient,
        (cluster, followed): (cluster::Client, Receiver<Followed>),
    ) -> Rc<Self> {
        let streams = Rc::new(Self {
            first_new_log: shard.image().next_log(),
            shard,
            cluster,
            control,
            lag_max: Duration::from_millis(config.server.replica_lag_ms_max),
            leaders_return_after: Duration::from_secs(config.server.leaders_return_seconds),
            replicas: RefCell::default(),
            outgoing: RefCell::default(),
            grown: Rc::default(),
            damaged: Rc::default(),
            checks: Semaphore::new(1),
            watched: RefCell::default(),
            urgent: RefCell::default(),
            tend: Notify::new(),
            asked: RefCell::default(),
            ask: Notify::new(),
            leaderless: RefCell::default(),
            answer: Notify::new(),
            count: Cell::new(0),
            is_stopping: Cell::new(false),
            compacted: RefCell::default(),
            moved_at: Cell::new(reactor::now()),
            trusted_until: Cell::new(reactor::now()),
            ask_status: Notify::new(),
            controller: Cell::new(None),
            recent: failover::Recent::default(),
            cut_off: cut_off::CutOff::default(),
            calls: calls::Calls::default(),
        });
        streams.recent.note(streams.shard.image().version());
        reactor::spawn(Priority::Latency, "streams-accept", following::accept(Rc::clone(&streams), followed))
            .detach();
        reactor::spawn(Priority::Latency, "streams-offer", leading::offer(Rc::clone(&streams))).detach();
        reactor::spawn(Priority::Latency, "streams-tend", tending::tend(Rc::clone(&streams))).detach();
        reactor::spawn(Priority::Latency, "streams-ask", tending::ask(Rc::clone(&streams))).detach();
        reactor::spawn(Priority::Latency, "streams-answer", answering::run(Rc::clone(&streams))).detach();
        reactor::spawn(Priority::Background, "streams-cleaned", cleaning::run(Rc::clone(&streams))).detach();
        streams.shard.store.trust_settings_until((reactor::now(), Timestamp::NONE));
        reactor::spawn(Priority::Latency, "streams-trust", Rc::clone(&streams).trust_settings()).detach();
        streams
    }

    /// A node that was paused or is cut off may have missed that records are to be kept for longer. So retention and compaction go on only while it
    /// has a controller, and this shard uses what any node used a moment ago.
    async fn trust_settings(self: Rc<Self>) {
        let (mut newest, mut doubted) = (u64::MAX, None);
        loop {
            let (asked, asked_ms) = (reactor::now(), reactor::wall_clock_ms());
            let Some(status) = self.cluster.status().await else { return };
            if status.is_steady && self.shard.image().version() >= newest {
                self.trusted_until.set(asked + METADATA_TRUSTED_FOR);
                let until = Timestamp(asked_ms + METADATA_TRUSTED_FOR.as_millis() as i64);
                self.shard.store.trust_settings_until((self.trusted_until.get(), until));
            }
            self.controller.set(status.controller);
            self.shard.store.ages().set_behind_others(status.far_ahead_ms.saturating_neg());
            self.note_reached(&status).await;
            drop(std::mem::replace(
                &mut doubted,
                (!self.is_in_touch()).then(|| self.shard.metrics.metadata_doubted.enter()),
            ));
            newest = status.nodes.iter().map(|node| node.uses).max().unwrap_or(0);
            let _ = reactor::timeout(METADATA_CHECKED_EVERY, self.ask_status.notified()).await;
        }
    }

    /// Whether it would have heard of a change of metadata.
    pub fn is_in_touch(&self) -> bool {
        reactor::now() < self.trusted_until.get()
    }

    /// As of a moment ago.
    pub fn controller(&self) -> Option<NodeId> {
        self.controller.get().filter(|node| self.cluster.just_lost() != Some(*node))
    }

    /// So many bytes were sent to a replica that is being moved: `leader.replication.throttled.rate` is shared out among the shards.
    fn charge_move(&self, bytes: usize) {
        let Some(rate) = self.shard.running().network.leader_throttled_rate else { return };
        let takes = bytes as f64 * f64::from(self.shard.image().shards()) / rate.max(1) as f64;
        // It is looked at in steps, and makes up for the time between two.
        let owed =
            self.moved_at.get().since(reactor::now()) + Duration::from_secs_f64(takes).min(MOVE_PAUSE_MAX);
        let early = reactor::now().since(self.moved_at.get()).min(REPLICAS_LOOKED_AT_EVERY);
        self.moved_at.set(reactor::now() + owed.saturating_sub(early));
    }

    fn may_move(&self) -> bool {
        reactor::now() >= self.moved_at.get() || self.shard.running().network.leader_throttled_rate.is_none()
    }

    /// The way to the other nodes.
    pub fn cluster(&self) -> &cluster::Client {
        &self.cluster
    }

    /// A replica of this shard has its role and its settings as an image says, since this poll.
    pub fn follow(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        image: &MetadataImage,
        (topic, described): (&Topic, &described::Partition),
    ) {
        let (log, is_internal) = (partition.log.id(), is_coordinated(&topic.name));
        // With a broker's default of 2 and one copy left, no group could be loaded, and nobody would consume.
        let is_asked = *topic.name != *OFFSETS_TOPIC || topic.overrides.contains_key("min.insync.replicas");
        let copies_min = if is_asked { topic.config.min_insync_replicas.max(1) as usize } else { 1 }
            .min(described.copies());
        let known = self.replica(log);
        if described.is_alone() {
            return self.forget(log);
        }
        if partition.log.config().compaction.is_some() {
            self.compacted.borrow_mut().insert(log);
        }
        if known.as_ref().is_some_and(|known| {
            known.described.borrow().0 == *described && known.copies_min.get() == copies_min
        }) {
            return;
        }
        let now = (
            described.clone(),
            described
                .replicas
                .iter()
                .map(|replica| (replica.node, image.shard_of(replica)))
                .collect::<Vec<_>>(),
        );
        let replica = known.unwrap_or_else(|| {
            let (described, turn) = (RefCell::new(now.clone()), Semaphore::new(1));
            let (copies_min, opened, begun, closed, gave_way, cleaned, led) = Default::default();
            let replica = Rc::new(Replica {
                partition: Rc::clone(partition),
                described,
                copies_min,
                is_internal,
                uncleanable_until: Cell::new(None),
                turn,
                opened,
                begun,
                closed,
                gave_way,
                cleaned,
                led,
            });
            self.replicas.borrow_mut().insert(log, Rc::clone(&replica));
            partition.tell_damage_to(&self.damaged);
            replica
        });
        let (before, _) = replica.described.replace(now);
        if before.moving.is_some() && described.moving.is_none() && !replica.gave_way_within(ABSTAINS_FOR) {
            // It was the move that has brought the leadership back again and again.
            replica.gave_way.set(None);
        }
        replica.copies_min.set(copies_min);
        self.end_leading(&replica);
        let Leadership { role, epoch } = partition.leadership();
        let closed = replica
            .closed
            .replace(described.leader.is_none().then(|| replica.closed.get().unwrap_or_else(reactor::now)));
        if role == Role::Leader && replica.begun.replace(Some(epoch)) != Some(epoch) {
            self.shard.metrics.elections_us.add(closed.map_or(0, |at| at.elapsed().as_micros() as u64));
            led::begin(self, &replica, epoch);
        } else if let Some(led) = self.led(log) {
            led.follow(&replica);
            self.hurry(log);
        }
        if described.leader.is_none() && described.replicas.iter().any(|each| each.log == log && each.in_sync)
        {
            self.leaderless.borrow_mut().insert(log);
            self.answer.notify_one();
        } else {
            self.leaderless.borrow_mut().remove(&log);
        }
    }

    /// A replica has left this shard, or is the only one.
    pub fn forget(&self, log: LogId) {
        let replica = self.replicas.borrow_mut().remove(&log);
        self.compacted.borrow_mut().remove(&log);
        self.damaged.borrow_mut().remove(&log);
        replica.inspect(|replica| self.end_leading(replica));
    }

    /// The shard uses another image, in which other nodes may be live.
    pub fn has_new_image(&self) {
        if !self.is_in_touch() {
            self.ask_status.notify_one();
        }
        self.recent.note(self.shard.image().version());
        self.tend.notify_one();
    }

    /// The node stops: what it leads goes to others that have all of it, as far as that is soon done.
    pub async fn hand_over(&self) {
        self.is_stopping.set(true);
        tending::hand_over_all(self).await;
    }

    /// If its leadership is over.
    fn end_leading(&self, replica: &Replica) {
        let Some(led) = replica.led.borrow_mut().take_if(|led| !led.is_current()) else { return };
        self.shard.metrics.followers_lag.change(led.lag.take(), 0);
        for copy in &led.copies {
            self.stream(copy.peer).inspect(|stream| stream.remove(copy.log));
        }
    }

    fn replica(&self, log: LogId) -> Option<Rc<Replica>> {
        self.replicas.borrow().get(&log).cloned()
    }

    fn led(&self, log: LogId) -> Option<Rc<Led>> {
        self.replicas.borrow().get(&log)?.led.borrow().clone()
    }

    fn stream(&self, to: Peer) -> Option<Rc<Stream>> {
        self.outgoing.borrow().get(&to).cloned()
    }

    /// Its followers may have something to get.
    fn offer_all(&self, led: &Led) {
        for copy in led.copies.iter().filter(|copy| feeding::is_due(led, copy)) {
            self.stream(copy.peer).inspect(|stream| stream.offer(copy.log));
        }
    }

    /// A leader is not at rest.
    fn watch(&self, log: LogId) {
        let mut watched = self.watched.borrow_mut();
        if watched.insert(log) && watched.len() == 1 {
            self.tend.notify_one();
        }
    }

    /// It is to be looked at now.
    fn hurry(&self, log: LogId) {
        self.urgent.borrow_mut().insert(log);
        self.tend.notify_one();
    }

    /// Whether a follower is to be filled anew. One that only has damage goes on while it is needed.
    fn is_unfit(&self, replica: &Replica) -> bool {
        let log = &replica.partition.log;
        let has_others = || {
            let (image, described) = (self.shard.image(), replica.described.borrow());
            let others = described.0.replicas.iter().filter(|each| each.log != log.id() && each.in_sync);
            others.filter(|each| image.is_live(each.node)).count() >= COPIES_BESIDE_DAMAGED
        };
        (log.is_offline() && self.may_renew(log.id())) || (replica.partition.is_damaged() && has_others())
    }

    /// Not one that was made in this life: on a disk that fails, one would follow the other.
    fn may_renew(&self, log: LogId) -> bool {
        log < self.first_new_log
    }

    fn next_number(&self) -> u64 {
        self.count.set(self.count.get() + 1);
        self.count.get()
    }
}
