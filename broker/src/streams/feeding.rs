//! One opening of one follower, from the leader's side: what it is sent next, and what its replies mean.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use reactor::planted::{Planted, planted};
use storage::ReadError;
use storage::types::{LeaderEpoch, Offset};
use tracing::warn;
use wire::kafka::batch_rewriter::hole;
use wire::kafka::record_batch::{Batch, Batches};

use super::Streams;
use super::items::{Down, Item, Order, Reply};
use super::led::{Copy, Led, Producers, State};
use crate::cluster::frame::malformed;
use crate::limits::{
    REPLICAS_LOOKED_AT_EVERY, STREAM_COLD_BYTES, STREAM_FRAME_BYTES, STREAM_FRAME_ITEMS,
    STREAM_PRODUCERS_BYTES, STREAM_SILENCE,
};
use crate::replication::feed::{Due, Feed};
use crate::replication::in_sync::Change;
use crate::replication::parting::{History, Parting, part};

/// One that is being filled.
#[derive(Default)]
pub(super) struct Frame {
    pub(super) head: Down,
    pub(super) body: Vec<Bytes>,
    pub(super) bytes: usize,
}

/// What a follower is yet to get.
pub(super) enum Left {
    Nothing,
    More,
    /// What is not in memory.
    Cold,
}

impl Frame {
    pub(super) fn is_full(&self) -> bool {
        self.bytes >= STREAM_FRAME_BYTES.count() || self.head.items.len() >= STREAM_FRAME_ITEMS.count()
    }

    fn order(&mut self, copy: &Copy, said: Order) {
        self.head.items.push(Item { log: copy.log.0, opening: copy.opening.get(), said });
    }

    /// Those from where `feed` is up to `end`.
    fn batches(&mut self, streams: &Streams, copy: &Copy, mut feed: Feed, parts: Vec<Bytes>, end: Offset) {
        let bytes: usize = parts.iter().map(Bytes::len).sum();
        self.order(copy, Order::Batches(bytes as u32));
        self.bytes += bytes;
        streams.shard.metrics.replicated_bytes.add(bytes as u64);
        if copy.is_growing.get() {
            streams.charge_move(bytes);
        }
        self.body.extend(parts);
        feed.sent(&Due::Records(feed.next()..end));
        copy.state.set(State::Feeding(feed));
    }
}

fn due(led: &Led, feed: Feed) -> Option<Due> {
    feed.due(led.rule.borrow().mark(), led.partition.log.sealed_offset())
}

/// Whether a follower that is being fed lacks records or news that cannot wait, or is to be asked who leads.
pub(super) fn is_due(led: &Led, copy: &Copy) -> bool {
    let State::Feeding(feed) = copy.state.get() else { return false };
    due(led, feed).is_some()
        || copy.told.get().0 < led.partition.log.start_offset()
        || copy.asked.get() < led.lead.doubts.get()
        || copy.told_cleaned.get() != led.cleaned.get()
        || (led.lead.has_sent_readers.get() && copy.told.get().1 < led.partition.log.high_watermark())
}

/// Puts into a frame what a follower can get at once.
pub(super) fn add(streams: &Streams, led: &Led, copy: &Copy, frame: &mut Frame) -> Left {
    let (order, state) = match copy.state.get() {
        State::Closed(until) if until <= reactor::now() => {
            copy.opening.set(streams.next_number());
            copy.is_marked.set(false);
            (Order::Open(led.rule.borrow().epoch().0), State::Opening)
        }
        State::Parted(Parting::Cut(at)) => (Order::Cut(at.0), State::Cutting),
        State::Parted(Parting::Begin(at)) => (Order::Begin(at.0), State::Cutting),
        State::Parted(Parting::Older(_)) => unreachable!("a follower tells of all its epochs"),
        State::Feeding(feed) => return feed_live(streams, (led, copy), feed, frame),
        State::Closed(_) | State::Opening | State::Cutting | State::Marking(_) => return Left::Nothing,
    };
    frame.order(copy, order);
    copy.state.set(state);
    Left::Nothing
}

fn feed_live(streams: &Streams, (led, copy): (&Led, &Copy), mut feed: Feed, frame: &mut Frame) -> Left {
    let log = &led.partition.log;
    let (mut left, mut next) = (Left::Nothing, feed.next());
    if copy.asked.replace(led.lead.doubts.get()) < led.lead.doubts.get() {
        frame.order(copy, Order::Confirm(copy.asked.get()));
    }
    // Before any batch: one whose disk is full refuses that, and all behind it.
    if copy.told.get().0 < log.start_offset() {
        tell_bounds(led, copy, next, frame);
    }
    match due(led, feed) {
        Some(Due::Mark) => {
            frame.order(copy, Order::Mark);
            feed.sent(&Due::Mark);
            copy.state.set(State::Marking(feed));
            return Left::Nothing;
        }
        // Its leader is not at rest, and offers it again.
        Some(Due::Records(_)) if copy.is_growing.get() && !streams.may_move() => {}
        Some(Due::Records(offsets)) => match log.sealed_batches(
            next,
            STREAM_FRAME_BYTES.count().saturating_sub(frame.bytes),
            offsets.end,
        ) {
            Some((parts, end)) => {
                frame.batches(streams, copy, feed, parts, end);
                (left, next) = (Left::More, end);
            }
            None => left = Left::Cold,
        },
        None => {}
    }
    tell_bounds(led, copy, next, frame);
    if let Some(cleaned) =
        led.cleaned.get().filter(|cleaned| copy.told_cleaned.replace(Some(*cleaned)) != Some(*cleaned))
    {
        frame.order(copy, Order::Cleaned(cleaned.0));
    }
    if next >= log.high_watermark() && add_producers(led, copy, frame) { Left::More } else { left }
}

/// The start and the high watermark, as far as they are news, and not beyond what it was sent.
fn tell_bounds(led: &Led, copy: &Copy, next: Offset, frame: &mut Frame) {
    let log = &led.partition.log;
    let ((start, committed), now) = (copy.told.get(), (log.start_offset(), log.high_watermark().min(next)));
    let start_is_due = start < now.0 && now.0 <= next;
    if start_is_due {
        frame.order(copy, Order::Start(now.0.0));
    }
    if committed < now.1 {
        frame.order(copy, Order::Committed(now.1.0));
    }
    copy.told.set((if start_is_due { now.0 } else { start }, committed.max(now.1)));
}

/// The next part of what a follower is owed of them; whether there is more.
fn add_producers(led: &Led, copy: &Copy, frame: &mut Frame) -> bool {
    let mut producers = copy.producers.borrow_mut();
    if matches!(*producers, Producers::Owed) && copy.is_marked.get() {
        let (at, parts) = led.partition.log.producer_parts(STREAM_PRODUCERS_BYTES.count());
        *producers = Producers::Sending(at, Box::new(parts));
    }
    let Producers::Sending(at, parts) = &mut *producers else { return false };
    let Some(part) = parts.next() else {
        frame.order(copy, Order::Record);
        *producers = Producers::Sent;
        return false;
    };
    frame.order(copy, Order::Producers(part.len() as u32, at.0));
    frame.bytes += part.len();
    frame.body.push(part.into());
    true
}

/// It has missed batches, or may have.
fn owe_producers(led: &Led, copy: &Copy) {
    if led.partition.log.producer_count() > 0 && !planted(Planted::FilledWithoutProducers) {
        copy.producers.replace(Producers::Owed);
    }
}

/// Records from segments, for a follower as it was then.
pub(super) struct ColdRead {
    opening: u64,
    feed: Feed,
    offsets: Range<Offset>,
    bytes: Bytes,
}

/// What it is due next, unless that is nothing any more or cannot be read.
pub(super) async fn read_cold(streams: &Streams, led: &Led, copy: &Copy) -> Option<ColdRead> {
    let (State::Feeding(feed), opening, log) = (copy.state.get(), copy.opening.get(), &led.partition.log)
    else {
        return None;
    };
    let Due::Records(offsets) = due(led, feed).filter(|_| !copy.is_growing.get() || streams.may_move())?
    else {
        return None;
    };
    // A batch of many commits may have left memory before it is durable.
    if offsets.start >= log.flushed_offset() {
        if let Ok(Err(_)) = reactor::timeout(REPLICAS_LOOKED_AT_EVERY, log.flushed_above(offsets.start)).await
        {
            close(streams, led, copy);
        }
        return None;
    }
    // A follower may have begun with the batch in which the start lies.
    let from = offsets.start.max(log.start_offset());
    let error = match log.with_uncommitted().read(from, STREAM_COLD_BYTES.count(), offsets.end).await {
        Ok(read) => match read.into_bytes().await {
            Ok(bytes) => return Some(ColdRead { opening, feed, offsets, bytes }),
            Err(error) => {
                if storage::is_lost(&error) {
                    led.partition.note_damage();
                }
                Some(error.to_string())
            }
        },
        Err(ReadError::Storage(error)) => {
            if error.is_damage() {
                led.partition.note_damage_below(Offset(from.0 + 1));
            }
            Some(error.to_string())
        }
        // Retention was faster.
        Err(ReadError::OffsetOutOfRange { .. } | ReadError::Gone) => None,
    };
    if is_still(led, copy, (opening, feed)) {
        if let Some(error) = error.filter(|_| streams.shard.log_pace.allows()) {
            warn!(partition = %log.name(), %error, "records cannot be read for a follower");
        }
        close(streams, led, copy);
    }
    None
}

fn is_still(led: &Led, copy: &Copy, (opening, feed): (u64, Feed)) -> bool {
    led.is_current() && (copy.opening.get(), copy.state.get()) == (opening, State::Feeding(feed))
}

/// Puts them into a frame, if they are still what the follower lacks. They begin with the batch that has the first of their offsets.
pub(super) fn add_cold(
    streams: &Streams,
    (led, copy): (&Led, &Copy),
    ColdRead { opening, feed, offsets, bytes }: ColdRead,
    frame: &mut Frame,
) {
    if !is_still(led, copy, (opening, feed)) {
        return;
    }
    let mut whole: Vec<Batch> = Batches::new(bytes.clone()).map_while(Result::ok).collect();
    let damaged = first_damaged(&whole, offsets.start, |at| led.partition.log.epoch_at(at));
    if damaged.is_some() || (whole.is_empty() && !bytes.is_empty()) {
        if streams.shard.log_pace.allows() {
            let error = format!(
                "the batch at offset {} is damaged",
                damaged.map_or(offsets.start.0, |batch| batch.header.base_offset)
            );
            warn!(partition = %led.partition.log.name(), %error, "records cannot be read for a follower");
        }
        led.partition.note_damage();
        return close(streams, led, copy);
    }
    whole.retain(|batch| batch.header.next_offset() <= offsets.end.0);
    if whole.iter().any(|batch| batch.header.is_hole()) {
        owe_producers(led, copy);
    }
    let Some((first, last)) = whole.first().zip(whole.last()) else { return close(streams, led, copy) };
    let (first, end, length) =
        (first.header, Offset(last.header.next_offset()), whole.iter().map(|batch| batch.bytes.len()).sum());
    if first.base_offset > offsets.start.0
        || (first.is_hole() && offsets.start < led.partition.log.start_offset())
    {
        // Retention was faster. Below the start compaction waits for no replica, and may have taken a marker that this one lacks.
        close(streams, led, copy);
    } else if first.base_offset == offsets.start.0 {
        frame.batches(streams, copy, feed, vec![bytes.slice(..length)], end);
    } else if first.is_hole() {
        // Compaction has joined what the follower has with what it lacks.
        let rest = hole(
            offsets.start.0,
            (first.last_offset() - offsets.start.0) as i32,
            first.partition_leader_epoch,
        );
        frame.batches(
            streams,
            copy,
            feed,
            vec![Bytes::copy_from_slice(&rest), bytes.slice(first.size..length)],
            end,
        );
    } else if copy.start.get() == offsets.start {
        // Only an empty log ends inside a batch: it has begun at a start that lies there.
        copy.state.set(State::Parted(Parting::Begin(Offset(first.base_offset))));
    } else {
        close(streams, led, copy);
    }
}

/// Of batches that were read from an offset on, in a log with this history. No checksum covers their offsets and epochs.
fn first_damaged(
    all: &[Batch],
    from: Offset,
    epoch_at: impl Fn(Offset) -> Option<LeaderEpoch>,
) -> Option<&Batch> {
    let mut next = None;
    all.iter().find(|Batch { header, bytes }| {
        let follows = next.map_or(header.next_offset() > from.0, |next| next == header.base_offset);
        // A hole may have none.
        let has_epoch = !header.is_hole() || header.partition_leader_epoch >= 0;
        let fits = !has_epoch
            || epoch_at(Offset(header.base_offset))
                .is_none_or(|epoch| epoch.0 == header.partition_leader_epoch);
        next = Some(header.next_offset());
        !follows || !fits || header.verify_crc(bytes).is_err()
    })
}

/// It is opened again after a pause, which grows while that is in vain.
fn close(streams: &Streams, led: &Led, copy: &Copy) {
    copy.state.set(State::Closed(reactor::now() + copy.pause.get()));
    streams.shard.metrics.replication_refusals.add(1);
    copy.pause.set((2 * copy.pause.get()).clamp(REPLICAS_LOOKED_AT_EVERY, STREAM_SILENCE));
    streams.watch(led.partition.log.id());
}

/// A reply in the current opening; whether there may be more to send.
///
/// # Errors
/// No follower says so.
pub(super) fn hear(streams: &Streams, led: &Led, copy: &Copy, reply: Reply) -> io::Result<bool> {
    let own_end = led.partition.log.end_offset().0;
    match (reply, copy.state.get()) {
        (_, State::Closed(_)) => return Ok(false),
        (Reply::Have { start, end, epochs }, State::Opening) => {
            match parting(led, copy, (start, end), &epochs)? {
                Parting::Cut(at)
                    if at.0 == end
                        && (epochs.last().is_none_or(|(_, begin)| *begin < end)
                            || planted(Planted::UnknownEpochStays)) =>
                {
                    feed_from(led, copy, (start, end));
                }
                parting => copy.state.set(State::Parted(parting)),
            }
        }
        (Reply::Ends { start, end }, State::Cutting) if (0..=end).contains(&start) && end <= own_end => {
            feed_from(led, copy, (start, end));
        }
        (Reply::Marked(end), State::Marking(feed)) if end == feed.next().0 => {
            copy.state.set(State::Feeding(feed));
            copy.is_marked.set(true);
            synced(streams, led, copy, Offset(end));
        }
        // A mark elsewhere: a batch of the opening before has come in behind the follower's answer.
        (Reply::Refused, _) | (Reply::Marked(_), State::Marking(_)) => close(streams, led, copy),
        (Reply::Offline, _) => {
            copy.is_offline.set(true);
            close(streams, led, copy);
        }
        (Reply::Synced(end), _) if end <= own_end => {
            copy.pause.set(Duration::ZERO);
            copy.may_go_back.set(false);
            if copy.is_marked.get() || planted(Planted::CountsWithoutMark) {
                synced(streams, led, copy, Offset(end));
            }
            return Ok(false);
        }
        (Reply::Started(start), _) => {
            copy.start.set(Offset(start));
            led.advance();
            return Ok(false);
        }
        (Reply::Recorded, _) => {
            if matches!(*copy.producers.borrow(), Producers::Sent) {
                copy.producers.replace(Producers::Known);
            }
            streams.hurry(led.partition.log.id());
            return Ok(false);
        }
        (Reply::Cleaned(below), _) => {
            copy.cleaned.set(Offset(below));
            return Ok(false);
        }
        (Reply::Confirmed(doubt), _) if doubt <= led.lead.doubts.get() => {
            copy.confirmed.set(doubt);
            led.advance();
            return Ok(false);
        }
        (reply, state) => return Err(malformed(format!("{reply:?} in {state:?}"))),
    }
    Ok(true)
}

/// The logs have parted, and the follower's has these bounds.
fn feed_from(led: &Led, copy: &Copy, (start, end): (i64, i64)) {
    copy.may_go_back.set(start == end && end < led.partition.log.end_offset().0);
    let log = &led.partition.log;
    // What it has had in earlier openings nobody knows, nor what was removed before this log got it. A member has been given its producers,
    // but may since have got holes from a leader that has not lived to tell it of theirs.
    let may_lack = start == end
        || !led.rule.borrow().set().has(copy.log)
        || log.config().compaction.is_some()
        || log.cleaned_up_to().0 > 0;
    let was_owed = !matches!(copy.producers.replace(Producers::Known), Producers::Known);
    if was_owed || may_lack {
        owe_producers(led, copy);
    }
    copy.told_cleaned.set(None);
    copy.is_offline.set(false);
    copy.start.set(Offset(start));
    copy.asked.set(copy.confirmed.get());
    copy.told.set((Offset(start), Offset::ZERO));
    copy.state.set(State::Feeding(Feed::new(Offset(end))));
    led.advance();
}

fn synced(streams: &Streams, led: &Led, copy: &Copy, end: Offset) {
    led.synced(copy, end);
    if led.lead.has_sent_readers.get() {
        streams.offer_all(led);
    }
    let is_member = led.rule.borrow().set().has(copy.log);
    if led.hands_over.get().is_some() || (!is_member && end >= led.partition.log.high_watermark()) {
        streams.hurry(led.partition.log.id());
    }
}

fn parting(led: &Led, copy: &Copy, (start, end): (i64, i64), epochs: &[(i32, i64)]) -> io::Result<Parting> {
    let (log, epochs) = (
        &led.partition.log,
        epochs.iter().map(|(epoch, begin)| (LeaderEpoch(*epoch), Offset(*begin))).collect::<Vec<_>>(),
    );
    let follower = History { start: Offset(start), epochs: &epochs, end: Offset(end), has_older: false };
    if !follower.is_sound() {
        return Err(malformed("a history of epochs that cannot be"));
    }
    let own =
        History { start: log.start_offset(), epochs: &log.epochs(), end: log.end_offset(), has_older: false };
    let rule = led.rule.borrow();
    let is_counted_on =
        rule.set().has(copy.log) || rule.request().is_some_and(|asked| asked.change == Change::In(copy.log));
    Ok(match part(own, follower) {
        // Its start may be of a history that an unclean election has ended, and elections pass starts on.
        Parting::Begin(at) => {
            Parting::Begin(at.min(if is_counted_on { rule.mark().max(own.start) } else { own.start }))
        }
        Parting::Cut(at) if at < follower.end && planted(Planted::CutTooDeep) => Parting::Begin(own.start),
        parting => parting,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_and_epochs_that_cannot_be_are_damage() {
        let damaged = |three: [(i64, i32); 3]| {
            let bytes = three.map(|(base, epoch)| hole(base, 1, epoch)).concat();
            let all: Vec<Batch> = Batches::new(bytes.into()).map(Result::unwrap).collect();
            first_damaged(&all, Offset(11), |at| Some(LeaderEpoch(if at.0 < 14 { 3 } else { 5 })))
                .map(|batch| batch.header.base_offset)
        };
        assert_eq!(damaged([(10, 3), (12, -1), (14, 5)]), None);
        assert_eq!(damaged([(8, 3), (12, 3), (14, 3)]), Some(8));
        assert_eq!(damaged([(10, 3), (12, 3), (6, 3)]), Some(6));
        assert_eq!(damaged([(10, 3), (12, 5), (14, 5)]), Some(12));
        assert_eq!(damaged([(10, 3), (12, -1), (14, 2)]), Some(14));
    }
}
