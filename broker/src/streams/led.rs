//! One leadership of a partition with followers: its mark, what each follower has, and what follows from that for clients.

use std::cell::{Cell, OnceCell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use reactor::planted::{Planted, planted};
use reactor::{Instant, Priority};
use storage::types::{LeaderEpoch, LogId, Offset};
use storage::{Log, ReadError, StorageError};
use tracing::warn;
use wire::kafka::record_batch::Batches;

use super::checking::Check;
use super::{Peer, Replica, Streams, leading};
use crate::control::commands::change_replicas::Asked;
use crate::limits::{REPLICAS_WAITED_FOR, UNREACHED_IN_SYNC};
use crate::replication::feed::Feed;
use crate::replication::in_sync::InSync;
use crate::replication::leader::{Leader, Synced};
use crate::replication::parting::Parting;
use crate::shard::lead::{Appends, Followers, Lead};
use crate::shard::partition::{Leadership, Partition, Role};

/// See [`Led::may_go_on_alone`].
const TAIL_READ_FOR: Duration = Duration::from_secs(10);
const TAIL_READ_BYTES: usize = 16 << 10;

/// See the module.
pub(super) struct Led {
    pub(super) partition: Rc<Partition>,
    pub(super) lead: Rc<Lead>,
    pub(super) rule: RefCell<Leader>,
    pub(super) copies: Vec<Rc<Copy>>,
    pub(super) preferred: Cell<LogId>,
    /// Its preferred replica is to lead now.
    pub(super) is_asked_to_yield: Cell<bool>,
    /// The replica that a move takes away next.
    pub(super) leaving: Cell<Option<LogId>>,
    /// Records that its followers lack, as the metric has them.
    pub(super) lag: Cell<u64>,
    /// Of a compacted partition: every replica has cleaned below it.
    pub(super) cleaned: Cell<Option<Offset>>,
    pub(super) copies_min: Cell<usize>,
    /// Earlier leaders may have told somebody that records below it are deleted.
    pub(super) first_start: Offset,
    /// An offset that the high watermark has not reached, and since when.
    pub(super) awaits: Cell<(Offset, Instant)>,
    /// The high watermark stands still since then, for a follower to reach it: behind a steady producer he never would.
    pub(super) waits_for_joiner: Cell<Option<Instant>>,
    /// Since when appends are held for a successor.
    pub(super) hands_over: Cell<Option<Instant>>,
    pub(super) began: Instant,
    pub(super) check: Cell<Check>,
    /// None until it is wanted: see [`Self::may_go_on_alone`].
    is_tail_sound: OnceCell<Rc<Cell<bool>>>,
    /// Neither of the two is tried before.
    pub(super) not_before: Cell<Instant>,
    /// When no other could have done better, for the last time.
    pub(super) excused_at: Cell<Option<Instant>>,
    /// When the others were too few to elect a leader, for the last time, and where the log ended then.
    pub(super) alone_until: Cell<Option<(Instant, Offset)>>,
}

/// A follower's replica, as its leader knows it.
pub(super) struct Copy {
    pub(super) log: LogId,
    pub(super) peer: Peer,
    pub(super) opening: Cell<u64>,
    pub(super) state: Cell<State>,
    /// It has synced the mark in this opening.
    pub(super) is_marked: Cell<bool>,
    /// What it has synced, since it had the mark.
    pub(super) end: Cell<Option<Offset>>,
    pub(super) start: Cell<Offset>,
    /// Its log is empty and may end inside a batch, with which it would begin anew: its start does not count yet.
    pub(super) may_go_back: Cell<bool>,
    /// The start and the high watermark that it was sent.
    pub(super) told: Cell<(Offset, Offset)>,
    /// An end of the leader's log that it has not reached, and since when.
    pub(super) chases: Cell<(Offset, Instant)>,
    /// The last of the leader's doubts that it was sent,
    pub(super) asked: Cell<u64>,
    /// and that it has answered.
    pub(super) confirmed: Cell<u64>,
    /// After a refusal.
    pub(super) pause: Cell<Duration>,
    /// A move brings it, and it has never been in sync.
    pub(super) is_growing: Cell<bool>,
    /// A move takes it away, now or later.
    pub(super) is_left: Cell<bool>,
    /// It has said that its files have failed, and nothing else since.
    pub(super) is_offline: Cell<bool>,
    /// Since when it is not being fed.
    pub(super) unfed_since: Cell<Option<Instant>>,
    pub(super) producers: RefCell<Producers>,
    /// Below it it has cleaned,
    pub(super) cleaned: Cell<Offset>,
    /// and what it was told of all in this opening.
    pub(super) told_cleaned: Cell<Option<Offset>>,
}

/// What a follower knows of producers. That follows from their batches, unless some were removed before it got them.
pub(super) enum Producers {
    Known,
    /// It gets the leader's when it has all that is committed, and does not join the set before.
    Owed,
    Sending(Offset, Box<dyn Iterator<Item = Vec<u8>>>),
    Sent,
}

/// How far an opening is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// It is opened when this time has come.
    Closed(Instant),
    Opening,
    Parted(Parting),
    Cutting,
    Feeding(Feed),
    Marking(Feed),
}

impl State {
    pub(super) fn has_feed(self) -> bool {
        matches!(self, Self::Feeding(_) | Self::Marking(_))
    }
}

/// A replica is told to lead. Appends wait until its mark is durable.
pub(super) fn begin(streams: &Rc<Streams>, replica: &Rc<Replica>, epoch: LeaderEpoch) {
    let start_min = replica.described.borrow().0.start_min;
    let lead = Rc::new(Lead {
        grown: Rc::clone(&streams.grown),
        appends: Cell::new(Appends::Held),
        is_hidden: Cell::new(replica.partition.log.start_offset() < start_min),
        is_settled: Cell::new(false),
        is_in_doubt: Cell::new(false),
        followers: Cell::new(Followers::Enough),
        start: Cell::new(Offset::ZERO),
        doubts: Cell::new(0),
        confirmed: Cell::new(0),
        overdue: Cell::new(0),
        was_late: Cell::new(false),
        close_behind: RefCell::default(),
        was_only_copy: replica
            .described
            .borrow()
            .0
            .replicas
            .iter()
            .all(|each| each.growing || each.log == replica.partition.log.id()),
        has_sent_readers: Cell::new(false),
    });
    replica.partition.set_lead(Rc::clone(&lead));
    streams.shard.metrics.leaderships.add(u64::from(epoch.0 > 0));
    let (streams, replica) = (Rc::clone(streams), Rc::clone(replica));
    let marking = async move {
        let give_way = || {
            let has_others =
                replica.described.borrow().0.in_sync().is_some_and(|set| set.members().len() > 1);
            if replica.is(Role::Leader, epoch) && has_others && replica.gives_way() {
                streams.ask_for(replica.partition.log.id(), Asked::Close(epoch));
            }
        };
        loop {
            let mut marking = pin!(mark(&replica, epoch, start_min));
            let marked = loop {
                if let Ok(marked) = reactor::timeout(REPLICAS_WAITED_FOR, marking.as_mut()).await {
                    break marked;
                }
                // Its disk hangs, and nobody tends a leadership without a mark.
                give_way();
            };
            if !replica.is(Role::Leader, epoch) {
                return;
            }
            lead.appends.set(if marked.is_ok() { Appends::Taken } else { Appends::Refused });
            replica.partition.lead_has_changed();
            match marked {
                Ok(mark) => return go_on(&streams, &replica, lead, (epoch, mark)),
                Err(error) if streams.shard.log_pace.allows() => {
                    warn!(partition = %replica.partition.log.name(), %error, "a replica cannot begin to lead");
                }
                Err(_) => {}
            }
            reactor::sleep(UNREACHED_IN_SYNC).await;
            give_way();
        }
    };
    reactor::spawn(Priority::Latency, "mark", marking).detach();
}

async fn mark(replica: &Replica, epoch: LeaderEpoch, start_min: Offset) -> Result<Offset, StorageError> {
    let (_turn, log) = (replica.turn.acquire(1).await, &replica.partition.log);
    if replica.is(Role::Leader, epoch) && log.start_offset() < start_min {
        log.delete_records(start_min.min(log.flushed_offset())).await?;
    }
    log.mark(epoch).await?.ok_or(StorageError::Fenced)
}

/// From the high watermark on, a little at a time: thousands of partitions may do this at once.
async fn has_damage_below(log: &Log, end: Offset) -> bool {
    let mut at = log.high_watermark().max(log.start_offset());
    while at < end {
        let bytes = match log.with_uncommitted().read(at, TAIL_READ_BYTES, end).await {
            Ok(read) => read.into_bytes().await.unwrap_or_default(),
            Err(error) => return matches!(error, ReadError::Storage(error) if error.is_damage()),
        };
        let last = Batches::new(bytes).map_while(Result::ok).last();
        at = last.map(|batch| Offset(batch.header.next_offset())).filter(|next| *next > at).unwrap_or(end);
        reactor::give_way().await;
    }
    false
}

fn go_on(streams: &Rc<Streams>, replica: &Replica, lead: Rc<Lead>, (epoch, mark): (LeaderEpoch, Offset)) {
    let (described, peers) = replica.described.borrow().clone();
    let (own, now, copies_min) = (replica.partition.log.id(), reactor::now(), replica.copies_min.get());
    let Some(set) = described.in_sync() else { unreachable!("a leader is in sync") };
    let copy = |(log, peer)| Copy {
        log,
        peer,
        opening: Cell::new(0),
        state: Cell::new(State::Closed(now)),
        is_marked: Cell::new(false),
        end: Cell::new(None),
        start: Cell::new(Offset::ZERO),
        may_go_back: Cell::new(false),
        told: Cell::new((Offset::ZERO, Offset::ZERO)),
        chases: Cell::new((mark, now)),
        asked: Cell::new(0),
        confirmed: Cell::new(0),
        pause: Cell::new(Duration::ZERO),
        is_growing: Cell::new(false),
        is_left: Cell::new(false),
        is_offline: Cell::new(false),
        unfed_since: Cell::new(None),
        producers: RefCell::new(Producers::Known),
        cleaned: Cell::new(Offset::ZERO),
        told_cleaned: Cell::new(None),
    };
    let others =
        described.replicas.iter().map(|replica| replica.log).zip(peers).filter(|(log, _)| *log != own);
    lead.is_hidden.set(false);
    let led = Rc::new(Led {
        partition: Rc::clone(&replica.partition),
        lead,
        rule: RefCell::new(Leader::new(own, (epoch, mark), set, copies_min)),
        copies: others.map(copy).map(Rc::new).collect(),
        preferred: Cell::new(own),
        is_asked_to_yield: Cell::new(false),
        leaving: Cell::new(None),
        lag: Cell::new(0),
        cleaned: Cell::new(None),
        copies_min: Cell::new(copies_min),
        first_start: replica.partition.log.start_offset(),
        awaits: Cell::new((mark, now)),
        waits_for_joiner: Cell::new(None),
        hands_over: Cell::new(None),
        began: now,
        check: Cell::new(Check::Needless),
        is_tail_sound: OnceCell::new(),
        not_before: Cell::new(now),
        excused_at: Cell::new(None),
        alone_until: Cell::new(None),
    });
    replica.led.replace(Some(Rc::clone(&led)));
    for copy in &led.copies {
        leading::stream_to(streams, copy.peer).add(&led, copy);
    }
    led.follow(replica);
    streams.hurry(own);
}

impl Led {
    /// Nothing may be done for it afterwards: its log may be cut.
    pub(super) fn is_current(&self) -> bool {
        self.partition.leadership() == (Leadership { role: Role::Leader, epoch: self.rule.borrow().epoch() })
    }

    /// The image has another set, move, or settings. Its replicas are those of its epoch.
    pub(super) fn follow(&self, replica: &Replica) {
        let described = replica.described.borrow().0.clone();
        self.preferred.set(described.replicas[0].log);
        self.leaving.set(described.leaving().map(|leaving| leaving.log));
        let stays_alone = described
            .moving
            .as_ref()
            .zip(described.leading())
            .is_some_and(|(moving, own)| moving.to == [own.node] && moving.from.contains(&own.node));
        if stays_alone == (self.check.get() == Check::Needless) {
            self.check.set(if stays_alone { Check::Owed } else { Check::Needless });
        }
        let is_asked = described.moving.as_ref().is_some_and(|moving| moving.from == moving.to);
        if !self.is_asked_to_yield.replace(is_asked) && is_asked {
            self.not_before.set(reactor::now());
        }
        for (copy, each) in
            self.copies.iter().filter_map(|copy| Some((copy, described.replica_on(copy.peer.0)?)))
        {
            copy.is_growing.set(each.growing);
            copy.is_left.set(described.is_left_by(each));
        }
        self.copies_min.set(replica.copies_min.get());
        self.rule.borrow_mut().set_copies_min(replica.copies_min.get());
        if let Some(set) = described.in_sync() {
            self.rule.borrow_mut().follow(&set);
        }
        self.advance();
    }

    /// That would commit what it may have alone. If that is damaged no follower could ever be fed again, though the last member has all
    /// that was acknowledged: so it is read first, for a while.
    pub(super) fn may_go_on_alone(&self) -> bool {
        let (partition, mark) = (Rc::clone(&self.partition), self.rule.borrow().mark());
        if self.lead.is_settled.get()
            || partition.log.high_watermark() >= mark
            || partition.config().unclean_leader_election
        {
            return true;
        }
        let is_sound = self.is_tail_sound.get_or_init(|| {
            let is_sound = Rc::new(Cell::new(false));
            let done = Rc::clone(&is_sound);
            let reading = async move {
                if reactor::timeout(TAIL_READ_FOR, has_damage_below(&partition.log, mark))
                    .await
                    .unwrap_or(false)
                {
                    warn!(partition = %partition.log.name(), "a leader whose newest records are damaged waits for another replica");
                    return partition.note_damage();
                }
                done.set(true);
            };
            reactor::spawn(Priority::Latency, "tail-check", reading).detach();
            is_sound
        });
        is_sound.get()
    }

    /// A follower that has the mark has synced so much.
    pub(super) fn synced(&self, copy: &Copy, end: Offset) {
        copy.end.set(copy.end.get().max(Some(end)));
        let newest_mark = self.rule.borrow().epoch();
        self.rule.borrow_mut().synced(copy.log, Synced { newest_mark, end });
        self.advance();
    }

    /// Moves the high watermark, and the start that counts, by all that is known.
    pub(super) fn advance(&self) {
        if !self.is_current() {
            return;
        }
        let (log, mut rule) = (&self.partition.log, self.rule.borrow_mut());
        if self.waits_for_joiner.get().is_none() {
            let newest_mark = rule.epoch();
            rule.synced(log.id(), Synced { newest_mark, end: log.flushed_offset() });
        }
        if let Some(committed) = rule.high_watermark() {
            self.lead.is_settled.set(true);
            if committed > log.high_watermark() {
                self.partition.advance_high_watermark(committed);
            }
        }
        let asked = || rule.request().and_then(|request| rule.set().changed(request.change));
        if self.lead.start.get() < log.start_offset() {
            let of_most = |set: &InSync| self.start_of(set, set.needed(self.copies_min.get()));
            let start = asked().iter().map(of_most).fold(of_most(rule.set()), Offset::min);
            let start = if planted(Planted::StartOfLeaderAlone) { log.start_offset() } else { start };
            if start > self.lead.start.get() {
                self.lead.start.set(start);
                self.partition.lead_has_changed();
            }
        }
        if self.lead.confirmed.get() < self.lead.doubts.get() {
            let of_most = |set: &InSync| {
                let count = set.needed(self.copies_min.get());
                self.reached(set, count, self.lead.doubts.get(), |copy| copy.confirmed.get()).unwrap_or(0)
            };
            let confirmed = asked().iter().map(of_most).fold(of_most(rule.set()), u64::min);
            if confirmed > self.lead.confirmed.get() {
                self.lead.confirmed.set(confirmed);
                self.partition.lead_has_changed();
            }
        }
    }

    /// Where so many members of a set start, or later.
    pub(super) fn start_of(&self, set: &InSync, count: usize) -> Offset {
        self.reached(set, count, self.partition.log.start_offset(), |copy| {
            if copy.may_go_back.get() { Offset::ZERO } else { copy.start.get() }
        })
        .unwrap_or(Offset::ZERO)
    }

    /// The most that so many members of a set have reached, if it has so many.
    fn reached<T: Ord>(&self, set: &InSync, count: usize, own: T, of: impl Fn(&Copy) -> T) -> Option<T> {
        let others = self.copies.iter().filter(|copy| set.has(copy.log)).map(|copy| of(copy));
        let mut all: Vec<T> = others.chain([own]).collect();
        all.sort_unstable();
        all.into_iter().nth_back(count - 1)
    }
}
