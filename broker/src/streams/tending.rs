//! Looking after leaders that are not at rest: who leaves their sets and who comes, what their clients are told, and when another is to lead.
//!
//! Whatever is asked of the controller is asked again until the image says so. Time decides only when something is asked for; whether that is
//! safe, the [rule](crate::replication::leader) does.

use std::ops::Bound;
use std::rc::Rc;
use std::time::Duration;

use reactor::planted::{Planted, planted};
use reactor::{Instant, Pace};
use storage::types::{LogId, Offset};
use tracing::warn;

use super::checking::{self, Check};
use super::leading::Stream;
use super::led::{Copy, Led, Producers, State};
use super::{Streams, feeding};
use crate::control::command::Mode;
use crate::control::commands::change_replicas::{Asked, ChangeReplicas};
use crate::limits::{
    COPIES_BESIDE_DAMAGED, EXCUSED_MAX, FENCED_IN_SYNC, HANDED_OVER_AGAIN_AFTER, HELD_MAX,
    PARTITIONS_A_CHANGE, PARTITIONS_STEP, REPLICAS_LOOKED_AT_EVERY, REPLICAS_WAITED_FOR, STOP_FEEDS_FOR,
    STOP_STEP, STREAM_SILENCE, UNCLEAN_AFTER, UNREACHED_IN_SYNC,
};
use crate::replication::in_sync::Change;
use crate::replication::leader::{Leader, Wait};
use crate::shard::lead::{Appends, Followers};

/// For as long as the shard lives.
pub(super) async fn tend(streams: Rc<Streams>) {
    let mut looked = reactor::now();
    loop {
        let waits = streams.outgoing.borrow().values().any(|stream| stream.waits_since.get().is_some());
        if streams.watched.borrow().is_empty() && !waits {
            streams.tend.notified().await;
        } else {
            let _ = reactor::timeout(
                REPLICAS_LOOKED_AT_EVERY.saturating_sub(looked.elapsed()),
                streams.tend.notified(),
            )
            .await;
        }
        look_at_streams(&streams).await;
        let mut logs = streams.urgent.take();
        if looked.elapsed() >= REPLICAS_LOOKED_AT_EVERY {
            looked = reactor::now();
            logs.append(&mut streams.watched.take());
        }
        let mut pace = Pace::every(PARTITIONS_STEP);
        for log in logs {
            if let Some(led) = streams.led(log).filter(|led| !look_at(&streams, led)) {
                checking::before_move(&streams, &led);
                streams.watched.borrow_mut().insert(log);
            }
            pace.step().await;
        }
    }
}

async fn look_at_streams(streams: &Streams) {
    let all: Vec<_> =
        streams.outgoing.borrow().iter().map(|((node, _), stream)| (*node, Rc::clone(stream))).collect();
    for (node, stream) in all {
        let is_fenced = !streams.shard.image().is_live(node);
        let is_silent = stream.waits_since.get().is_some_and(|since| since.elapsed() >= STREAM_SILENCE);
        let is_anew = stream.life.get() != streams.shard.image().life_of(node);
        if is_fenced || is_silent || (is_anew && !planted(Planted::StreamOutlivesNode)) {
            stream.give_up.notify_all();
        }
        if is_fenced != stream.fenced_since.get().is_some() {
            stream.fenced_since.set(is_fenced.then(reactor::now));
            stream.for_each(|led, _| streams.hurry(led.partition.log.id())).await;
        }
    }
}

/// A follower, as it is now.
struct Seen<'a> {
    copy: &'a Copy,
    is_member: bool,
    stream: Option<Rc<Stream>>,
    fenced_for: Option<Duration>,
    open_for: Option<Duration>,
    /// It is being fed, and has the mark.
    is_fed: bool,
    behind_for: Duration,
}

impl Seen<'_> {
    /// Also before its mark, and behind what its stream carries for others: a stream that stood still would have been given up.
    fn gets_on(&self) -> bool {
        match self.copy.state.get() {
            _ if self.fenced_for.is_some() || self.read_hangs_for(REPLICAS_WAITED_FOR) => false,
            State::Closed(_) => false,
            State::Feeding(_) => true,
            _ => self.open_for > Some(STREAM_SILENCE + REPLICAS_LOOKED_AT_EVERY),
        }
    }

    fn is_starting(&self) -> bool {
        self.stream.as_deref().is_some_and(Stream::is_starting)
    }

    /// One of this node, for its stream.
    fn read_hangs_for(&self, time: Duration) -> bool {
        self.stream.as_deref().is_some_and(|stream| stream.read_hangs_for(time))
    }

    fn is_close_behind(&self) -> bool {
        self.is_fed && self.behind_for < UNREACHED_IN_SYNC
    }
}

/// Since when something has not reached an offset; from now on `next` if it has.
fn behind_for(chases: &std::cell::Cell<(Offset, Instant)>, has: Option<Offset>, next: Offset) -> Duration {
    if has >= Some(chases.get().0) {
        chases.set((next, reactor::now()));
    }
    chases.get().1.elapsed()
}

/// About, for the metric: of one that has not come to the mark, what it was sent.
fn has(led: &Led, copy: &Copy) -> Offset {
    let sent = if let State::Feeding(feed) = copy.state.get() { Some(feed.next()) } else { None };
    copy.end.get().or(sent).unwrap_or(led.rule.borrow().mark()).max(led.partition.log.start_offset())
}

/// Those to whom something is due are offered to their streams.
fn see_all<'a>(streams: &Streams, led: &'a Led) -> Vec<Seen<'a>> {
    let (log, now) = (&led.partition.log, reactor::now());
    let end = log.end_offset();
    let see = |copy: &'_ Rc<Copy>| {
        let stream = streams.stream(copy.peer);
        let is_due = match copy.state.get() {
            State::Closed(until) => until <= now,
            _ => copy.told.get().0 < log.start_offset() || copy.told.get().1 < log.high_watermark(),
        };
        let is_due = is_due || (copy.is_growing.get() && feeding::is_due(led, copy));
        stream.as_ref().filter(|_| is_due).inspect(|stream| stream.offer(copy.log));
        let since = |at: Option<Instant>| at.map(|at| now.since(at));
        stream
            .map_or((None, None), |stream| (since(stream.fenced_since.get()), since(stream.open_since.get())))
    };
    let mut all = Vec::with_capacity(led.copies.len());
    for copy in &led.copies {
        let (fenced_for, open_for) = see(copy);
        let is_fed =
            matches!(copy.state.get(), State::Feeding(_)) && copy.is_marked.get() && fenced_for.is_none();
        let (is_member, behind_for) =
            (led.rule.borrow().set().has(copy.log), behind_for(&copy.chases, copy.end.get(), end));
        // One that only refuses lacks nothing while nobody writes.
        copy.unfed_since.set(copy.unfed_since.get().or(Some(now)).filter(|_| !is_fed));
        let unfed_for = copy.unfed_since.get().map_or(Duration::ZERO, |since| now.since(since));
        let behind_for = if unfed_for >= streams.lag_max { unfed_for } else { behind_for };
        let stream = streams.stream(copy.peer);
        all.push(Seen { copy, is_member, stream, fenced_for, open_for, is_fed, behind_for });
    }
    all
}

/// Whether it is at rest.
fn look_at(streams: &Streams, led: &Led) -> bool {
    let log = &led.partition.log;
    let end = log.end_offset();
    let all = see_all(streams, led);
    let committed = led.rule.borrow().high_watermark();
    // For anything more: followers that are far behind and go on are no reason to give way.
    let next = committed.map_or(end, |committed| Offset(committed.0 + 1).min(end));
    let stands_for = behind_for(&led.awaits, committed, next);
    let followers = followers(led, &all, stands_for);
    let in_doubt =
        streams.replica(log.id()).is_some_and(|own| streams.may_be_replaced(&own.described.borrow().0));
    if (led.lead.followers.replace(followers), led.lead.is_in_doubt.replace(in_doubt))
        != (followers, in_doubt)
    {
        led.partition.lead_has_changed();
    }
    let lag = led.copies.iter().map(|copy| (end.0 - has(led, copy).0).max(0) as u64).sum();
    streams.shard.metrics.followers_lag.change(led.lag.replace(lag), lag);
    let close_behind = all.iter().filter(|seen| seen.is_member && seen.is_close_behind());
    led.lead.close_behind.replace(close_behind.map(|seen| seen.copy.peer.0).collect());
    change_set(streams, led, &all, stands_for);
    hand_over(streams, led, &all);
    go_on_uncleanly(streams, led, &all);
    let has_all = |seen: &Seen<'_>| {
        seen.is_member
            && seen.is_fed
            && seen.copy.end.get() == Some(end)
            && seen.copy.told.get().1 == end
            && seen.copy.start.get() >= log.start_offset()
    };
    let is_plain = led.rule.borrow().request().is_none()
        && led.hands_over.get().is_none()
        && led.waits_for_joiner.get().is_none();
    is_plain
        && led.preferred.get() == log.id()
        && led.leaving.get().is_none()
        && led.rule.borrow().set().members().len() == 1 + all.len()
        && !led.partition.is_damaged()
        && committed == Some(end)
        && followers == Followers::Enough
        && !log.is_offline()
        && all.iter().all(has_all)
}

fn followers(led: &Led, all: &[Seen<'_>], stands_for: Duration) -> Followers {
    let (log, rule) = (&led.partition.log, led.rule.borrow());
    let count = |so: fn(&Seen<'_>) -> bool| 1 + all.iter().filter(|seen| seen.is_member && so(seen)).count();
    // One batch may take that long to get to them.
    let is_on_its_way = 1 + all.iter().filter(|seen| seen.is_member && seen.gets_on()).count()
        >= rule.set().needed(led.copies_min.get())
        && rule.high_watermark().is_none_or(|committed| committed < log.flushed_offset());
    if count(|seen| seen.fenced_for.is_none()) < led.copies_min.get() {
        Followers::TooFew
    } else if stands_for >= REPLICAS_WAITED_FOR && !is_on_its_way {
        Followers::Silent
    } else {
        Followers::Enough
    }
}

fn change_set(streams: &Streams, led: &Led, all: &[Seen<'_>], stands_for: Duration) {
    let (set, leaves) =
        (led.rule.borrow().set().clone(), |seen: &Seen<'_>| led.leaving.get() == Some(seen.copy.log));
    let members = set.members().len();
    let is_given_up =
        |log: &LogId| *log != led.partition.log.id() && all.iter().all(|seen| seen.copy.log != *log);
    // Who reaches none of several that are up is likely the one to blame, and has the time to give way before he goes on alone.
    let is_unreached = |seen: &Seen<'_>| {
        seen.fenced_for.is_none() && !seen.is_fed && seen.open_for <= Some(STREAM_SILENCE + UNREACHED_IN_SYNC)
    };
    let is_to_blame = members > 2 && all.iter().filter(|seen| seen.is_member).all(is_unreached);
    let patience =
        UNREACHED_IN_SYNC + if is_to_blame { REPLICAS_WAITED_FOR + STREAM_SILENCE } else { Duration::ZERO };
    let goes = |seen: &&Seen<'_>| {
        // Of two both are needed.
        let is_gone = seen.fenced_for.is_some_and(|fenced_for| fenced_for >= FENCED_IN_SYNC || members == 2);
        let hinders = stands_for.min(seen.behind_for) >= patience && !seen.is_fed;
        seen.is_member
            && (is_gone
                || hinders
                || (seen.behind_for >= streams.lag_max && !is_to_blame)
                || (leaves(seen) && (members > 2 || is_checked(led)))
                || seen.copy.is_offline.get())
            && (members > 2 || (led.may_go_on_alone() && !is_needed(streams, led, seen.copy)))
    };
    let mut going: Vec<&Seen<'_>> = all.iter().filter(goes).collect();
    going.sort_by_key(|seen| seen.copy.end.get());
    let knows_producers = |seen: &Seen<'_>| matches!(*seen.copy.producers.borrow(), Producers::Known);
    let coming = all
        .iter()
        .filter(|seen| !seen.is_member && seen.is_close_behind() && knows_producers(seen) && !leaves(seen));
    let going =
        set.members().iter().copied().filter(is_given_up).chain(going.iter().map(|seen| seen.copy.log));
    let mut is_close = false;
    for change in going.map(Change::Out).chain(coming.map(|seen| Change::In(seen.copy.log))) {
        let lost = if let Change::Out(log) = change { Some(log).filter(is_given_up) } else { None };
        // As with records: who is asked in an election must know what was deleted.
        let knows_start = led.rule.borrow().set().changed(change).is_some_and(|new| {
            let needed = new.needed(lost.map_or(led.copies_min.get(), |_| 1)).min(new.members().len());
            led.start_of(&new, needed) >= led.lead.start.get().max(led.first_start)
        });
        let ask = |rule: &mut Leader| match lost {
            Some(lost) => rule.ask_without(lost),
            None => rule.ask(change),
        };
        is_close |= knows_start
            && ask(&mut led.rule.borrow_mut()) == Err(Wait::Behind)
            && matches!(change, Change::In(_));
    }
    let now = reactor::now();
    match led.waits_for_joiner.get() {
        Some(since) if !is_close || now.since(since) >= REPLICAS_LOOKED_AT_EVERY / 2 => {
            led.waits_for_joiner.set(None);
            led.not_before.set(now + UNREACHED_IN_SYNC);
            led.advance();
        }
        None if is_close && now >= led.not_before.get() => led.waits_for_joiner.set(Some(now)),
        _ => {}
    }
    if let Some(request) = led.rule.borrow().request() {
        streams.ask_for(led.partition.log.id(), Asked::Set(request));
    }
}

/// Whether it is known if this replica is sound, as far as a move must know.
fn is_checked(led: &Led) -> bool {
    matches!(led.check.get(), Check::Needless | Check::Passed) || led.partition.keeps_damage()
}

/// Whether the last other member stays because it may have what this replica cannot read: outside the set any move deletes it.
/// A coordinator that has not loaded serves nobody, and so gains nothing by going on alone.
fn is_needed(streams: &Streams, led: &Led, last: &Copy) -> bool {
    let (own, is_left) = (&led.partition, last.is_left.get());
    let is_loading = !own.is_loaded()
        && streams.replica(own.log.id()).is_some_and(|replica| replica.is_internal)
        && (is_left || !planted(Planted::AloneBeforeLoad));
    if own.keeps_damage() {
        (is_loading || is_left) && !own.config().unclean_leader_election && !planted(Planted::MoveDropsSound)
    } else {
        is_loading
    }
}

/// Whether giving way would only cut what `acks=1` has left here: this replica has done its part and reaches the others, and the members
/// among them are too few to commit without it.
fn gains_nothing(led: &Led, all: &[Seen<'_>]) -> bool {
    let live = || all.iter().filter(|seen| seen.fenced_for.is_none());
    let is_overdue = led.awaits.get().1.elapsed() >= EXCUSED_MAX && !planted(Planted::ExcusedForGood);
    // All its streams are given up again and again; another leader might get more into the set.
    let may_be_the_link = is_overdue
        && live()
            .all(|seen| !seen.is_starting() && seen.open_for <= Some(STREAM_SILENCE + UNREACHED_IN_SYNC));
    led.rule.borrow().high_watermark().is_none_or(|committed| committed < led.partition.log.flushed_offset())
        && live().filter(|seen| seen.is_member || may_be_the_link).count() < led.copies_min.get()
        && live().all(|seen| seen.stream.as_ref().is_some_and(|stream| stream.is_reached.get()))
        && !live().any(|seen| seen.read_hangs_for(EXCUSED_MAX))
        && !planted(Planted::GivesWayToStalled)
}

/// Whether the members that have started are too few to elect a leader.
fn is_alone(led: &Led, all: &[Seen<'_>]) -> bool {
    all.iter().filter(|seen| seen.is_member && seen.fenced_for.is_none() && !seen.is_starting()).count()
        < led.rule.borrow().set().answers_needed()
}

/// Whether the high watermark has long stood still in a time in which another might have done better. One that has just come back has
/// had no time to be fed.
fn is_in_the_way(led: &Led, all: &[Seen<'_>], is_alone: bool) -> bool {
    let followers = led.lead.followers.get();
    let are_away = (followers == Followers::TooFew || is_alone) && !planted(Planted::GivesWayToReturned);
    if are_away || (followers == Followers::Silent && gains_nothing(led, all)) {
        led.excused_at.set(Some(reactor::now()));
    }
    followers == Followers::Silent
        && led.excused_at.get().is_none_or(|at| at.elapsed() >= REPLICAS_WAITED_FOR)
}

/// Whether members that have come back are about to get what `acks=1` has left here meanwhile.
fn owes_returned(streams: &Streams, led: &Led, all: &[Seen<'_>]) -> bool {
    led.alone_until.get().is_some_and(|(at, end)| {
        !has_passed_on(all, end)
            && at.elapsed() < if is_feeding(led) { streams.lag_max } else { REPLICAS_WAITED_FOR }
            && !planted(Planted::DamagedLeavesReturned)
    })
}

fn has_passed_on(all: &[Seen<'_>], end: Offset) -> bool {
    all.iter().any(|seen| seen.is_member && seen.fenced_for.is_none() && seen.copy.end.get() >= Some(end))
}

/// Whether it is full or damaged, and has passed on what it can: it will not answer the election, so what `acks=1` has left here alone is cut.
fn is_unfit(streams: &Streams, led: &Led, all: &[Seen<'_>]) -> bool {
    // A move that leaves it alone would bring it back, and its check would begin anew.
    let is_full = streams.shard.store.is_full() && led.check.get() == Check::Needless;
    (is_full && (has_passed_on(all, led.partition.log.flushed_offset()) || planted(Planted::FullLeavesUnfed)))
        || (led.partition.keeps_damage() && !owes_returned(streams, led, all))
}

/// A damaged replica beside which there are enough sound ones.
fn to_renew(streams: &Streams, led: &Led, all: &[Seen<'_>]) -> Option<LogId> {
    let is_damaged = led.partition.is_damaged();
    if led.lead.close_behind.borrow().len() + usize::from(!is_damaged) < COPIES_BESIDE_DAMAGED {
        None
    } else if is_damaged {
        (!owes_returned(streams, led, all)).then(|| led.partition.log.id())
    } else {
        all.iter()
            .find(|seen| seen.copy.is_offline.get() && seen.fenced_for.is_none())
            .map(|seen| seen.copy.log)
    }
}

/// To the preferred leader when that has long been back, or is asked for; to any member when this replica leaves, stops, or is unwell.
/// Appends are held until the
/// successor has all, so that the election chooses him and `acks=1` loses nothing. If no closing comes it goes on: an election is safe at any time.
fn hand_over(streams: &Streams, led: &Led, all: &[Seen<'_>]) {
    let (log, now, epoch) = (&led.partition.log, reactor::now(), led.rule.borrow().epoch());
    let members = || all.iter().filter(|seen| seen.is_member && seen.fenced_for.is_none());
    // This replica will not answer.
    let others_can = members().count() >= led.rule.borrow().set().answers_needed();
    if others_can && (streams.shard.store.is_poisoned() || log.is_offline()) {
        return streams.ask_for(log.id(), Asked::Close(epoch));
    }
    let is_alone = is_alone(led, all);
    if is_alone {
        led.alone_until.set(Some((now, log.flushed_offset())));
    }
    if let Some(damaged) = to_renew(streams, led, all) {
        if streams.shard.log_pace.allows() {
            warn!(partition = %log.name(), log = %damaged, "a damaged replica is given up, and filled anew");
        }
        return streams.ask_for(log.id(), Asked::Renew(epoch, damaged));
    }
    let is_unwell = is_in_the_way(led, all, is_alone) || is_unfit(streams, led, all);
    if others_can && is_unwell && streams.replica(log.id()).is_some_and(|replica| replica.gives_way()) {
        return streams.ask_for(log.id(), Asked::Close(epoch));
    }
    let succeeds = |seen: &&Seen<'_>| {
        // Also since this leadership began: he may have handed over to it, or have lost the election.
        let steady_for = seen.open_for.unwrap_or_default().min(now.since(led.began));
        let is_back = if led.leaving.get() == Some(log.id()) {
            !seen.copy.is_left.get()
        } else {
            seen.copy.log == led.preferred.get()
                && (steady_for >= streams.leaders_return_after || led.is_asked_to_yield.get())
        };
        if streams.is_stopping.get() {
            others_can
                && seen.copy.state.get().has_feed()
                && (seen.is_fed || !planted(Planted::StopsBeforeMark))
        } else {
            seen.is_fed && is_back
        }
    };
    let set_appends = |appends| {
        led.lead.appends.set(appends);
        led.partition.lead_has_changed();
    };
    match led.hands_over.get() {
        None if members().any(|seen| succeeds(&seen))
            && (now >= led.not_before.get() || streams.is_stopping.get()) =>
        {
            led.hands_over.set(Some(now));
            set_appends(Appends::Held);
        }
        // What one that stops took now would stay with it.
        Some(since)
            if now.since(since) >= HELD_MAX
                && (!streams.is_stopping.get()
                    || (planted(Planted::StoppingTakesAgain) && !is_feeding(led))) =>
        {
            led.hands_over.set(None);
            led.not_before.set(now + HANDED_OVER_AGAIN_AFTER);
            set_appends(Appends::Taken);
        }
        _ => {}
    }
    if led.hands_over.get().is_some()
        && members().filter(succeeds).any(|seen| seen.copy.end.get() == Some(log.end_offset()))
    {
        streams.ask_for(log.id(), Asked::Close(epoch));
    }
}

/// Where the topic allows a loss: damage keeps its members from the mark, so the set cannot change, and they are too few to elect another.
fn go_on_uncleanly(streams: &Streams, led: &Led, all: &[Seen<'_>]) {
    let (log, rule) = (&led.partition.log, led.rule.borrow());
    let live = || all.iter().filter(|seen| seen.is_member && seen.fenced_for.is_none()).count();
    if led.partition.keeps_damage()
        && led.partition.config().unclean_leader_election
        && led.copies_min.get() == 1
        && rule.high_watermark().is_none()
        && rule.set().members().len() > 1
        && live() < rule.set().answers_needed()
        && led.began.elapsed() >= UNCLEAN_AFTER
        && !planted(Planted::DamagedWaitsForGood)
    {
        if streams.shard.log_pace.allows() {
            warn!(partition = %log.name(), "a damaged replica goes on alone: records are lost");
        }
        streams.ask_for(log.id(), Asked::Alone(rule.epoch()));
    }
}

/// Until others lead what they can, but not for long.
pub(super) async fn hand_over_all(streams: &Streams) {
    let (began, mut handed) = (reactor::now(), Vec::new());
    let (mut last, mut pace) = (Bound::Unbounded, Pace::every(PARTITIONS_STEP));
    loop {
        let next = streams.replicas.borrow().range((last, Bound::Unbounded)).next().map(|(log, _)| *log);
        let Some(log) = next else { break };
        last = Bound::Excluded(log);
        if let Some(led) = streams.led(log) {
            look_at(streams, &led);
            handed.extend(led.hands_over.get().map(|_| led));
        }
        pace.step().await;
    }
    let mut fed_until = began;
    while let Some(led) = handed.last() {
        if is_feeding(led) {
            fed_until = reactor::now();
        }
        let is_open = led.is_current() || streams.leaderless.borrow().contains(&led.partition.log.id());
        if is_open && fed_until.elapsed() < 2 * HELD_MAX && began.elapsed() < STOP_FEEDS_FOR {
            reactor::sleep(STOP_STEP).await;
        } else {
            handed.pop();
        }
    }
}

/// Whether it has records that no member has, and one is getting them: `acks=1` would lose these.
fn is_feeding(led: &Led) -> bool {
    let members = || led.copies.iter().filter(|copy| led.rule.borrow().set().has(copy.log));
    led.is_current()
        && members().all(|copy| copy.end.get() < Some(led.partition.log.flushed_offset()))
        && members().any(|copy| copy.state.get().has_feed())
}

impl Streams {
    pub(super) fn ask_for(&self, log: LogId, asked: Asked) {
        self.asked.borrow_mut().insert(log, asked);
        self.ask.notify_one();
    }
}

/// Brings what leaders want to the control thread, all that has come meanwhile at once.
pub(super) async fn ask(streams: Rc<Streams>) {
    loop {
        let some: Vec<_> = std::iter::from_fn(|| streams.asked.borrow_mut().pop_first())
            .take(PARTITIONS_A_CHANGE.count())
            .collect();
        if some.is_empty() {
            streams.ask.notified().await;
        } else if streams.control.propose(vec![ChangeReplicas(some)], Mode::Apply).await.is_err() {
            return;
        }
    }
}
