//! One opening of one follower, from the leader's side: what it is sent next, and what its replies mean.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use storage::ReadError;
use storage::types::{LeaderEpoch, Offset};
use tracing::warn;
use wire::kafka::batch_rewriter::hole;
use wire::kafka::record_batch::{Batch, Batches};

use super::Streams;
use super::items::{Down, Item, Order, Reply};
use super::led::{Copy, Led, State};
use crate::cluster::frame::malformed;
use crate::limits::{
    REPLICAS_LOOKED_AT_EVERY, STREAM_COLD_BYTES, STREAM_FRAME_BYTES, STREAM_FRAME_ITEMS, STREAM_SILENCE,
};
use crate::replication::feed::{Due, Feed};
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
    fn batches(&mut self, copy: &Copy, mut feed: Feed, parts: Vec<Bytes>, end: Offset) {
        let bytes: usize = parts.iter().map(Bytes::len).sum();
        self.order(copy, Order::Batches(bytes as u32));
        self.bytes += bytes;
        self.body.extend(parts);
        feed.sent(&Due::Records(feed.next()..end));
        copy.state.set(State::Feeding(feed));
    }
}

fn due(led: &Led, feed: Feed) -> Option<Due> {
    feed.due(led.rule.borrow().mark(), led.partition.log.sealed_offset())
}

/// Whether a follower that is being fed lacks records or the start, or is to be asked who leads.
pub(super) fn is_due(led: &Led, copy: &Copy) -> bool {
    let State::Feeding(feed) = copy.state.get() else { return false };
    due(led, feed).is_some()
        || copy.told.get().0 < led.partition.log.start_offset()
        || copy.asked.get() < led.lead.doubts.get()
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
        State::Feeding(feed) => return feed_live(led, copy, feed, frame),
        State::Closed(_) | State::Opening | State::Cutting | State::Marking(_) => return Left::Nothing,
    };
    frame.order(copy, order);
    copy.state.set(state);
    Left::Nothing
}

fn feed_live(led: &Led, copy: &Copy, mut feed: Feed, frame: &mut Frame) -> Left {
    let log = &led.partition.log;
    let (mut left, mut next) = (Left::Nothing, feed.next());
    if copy.asked.replace(led.lead.doubts.get()) < led.lead.doubts.get() {
        frame.order(copy, Order::Confirm(copy.asked.get()));
    }
    match due(led, feed) {
        Some(Due::Mark) => {
            frame.order(copy, Order::Mark);
            feed.sent(&Due::Mark);
            copy.state.set(State::Marking(feed));
            return Left::Nothing;
        }
        Some(Due::Records(offsets)) => match log.sealed_batches(
            next,
            STREAM_FRAME_BYTES.count().saturating_sub(frame.bytes),
            offsets.end,
        ) {
            Some((parts, end)) => {
                frame.batches(copy, feed, parts, end);
                (left, next) = (Left::More, end);
            }
            None => left = Left::Cold,
        },
        None => {}
    }
    let ((start, committed), now) = (copy.told.get(), (log.start_offset(), log.high_watermark().min(next)));
    let start_is_due = start < now.0 && now.0 <= next;
    if start_is_due {
        frame.order(copy, Order::Start(now.0.0));
    }
    if committed < now.1 {
        frame.order(copy, Order::Committed(now.1.0));
    }
    copy.told.set((if start_is_due { now.0 } else { start }, committed.max(now.1)));
    left
}

/// Puts records into it that are read from segments.
pub(super) async fn add_cold(streams: &Streams, led: &Led, copy: &Copy, frame: &mut Frame) {
    let (State::Feeding(feed), opening, log) = (copy.state.get(), copy.opening.get(), &led.partition.log)
    else {
        return;
    };
    let Some(Due::Records(offsets)) = due(led, feed) else { return };
    // A batch of many commits may have left memory before it is durable.
    if offsets.start >= log.flushed_offset() {
        if let Ok(Err(_)) = reactor::timeout(REPLICAS_LOOKED_AT_EVERY, log.flushed_above(offsets.start)).await
        {
            close(streams, led, copy);
        }
        return;
    }
    // A follower may have begun with the batch in which the start lies.
    let from = offsets.start.max(log.start_offset());
    let read = match log.with_uncommitted().read(from, STREAM_COLD_BYTES.count(), offsets.end).await {
        Ok(read) => read.into_bytes().await.map_err(|error| Some(error.to_string())),
        Err(ReadError::Storage(error)) => Err(Some(error.to_string())),
        // Retention was faster.
        Err(ReadError::OffsetOutOfRange { .. } | ReadError::Gone) => Err(None),
    };
    if !led.is_current() || (copy.opening.get(), copy.state.get()) != (opening, State::Feeding(feed)) {
        return;
    }
    let bytes = match read {
        Ok(bytes) => bytes,
        Err(error) => {
            if let Some(error) = error.filter(|_| streams.shard.log_pace.allows()) {
                warn!(partition = %log.name(), %error, "records cannot be read for a follower");
            }
            return close(streams, led, copy);
        }
    };
    let whole = Batches::new(bytes.clone())
        .map_while(Result::ok)
        .take_while(|batch| batch.header.next_offset() <= offsets.end.0);
    let whole: Vec<Batch> = whole.collect();
    let Some((first, last)) = whole.first().zip(whole.last()) else { return close(streams, led, copy) };
    let (first, end, length) =
        (first.header, Offset(last.header.next_offset()), whole.iter().map(|batch| batch.bytes.len()).sum());
    if first.base_offset == offsets.start.0 {
        frame.batches(copy, feed, vec![bytes.slice(..length)], end);
    } else if first.base_offset > offsets.start.0 {
        // Retention was faster.
        close(streams, led, copy);
    } else if first.is_hole() {
        // Compaction has joined what the follower has with what it lacks.
        let rest = hole(
            offsets.start.0,
            (first.last_offset() - offsets.start.0) as i32,
            first.partition_leader_epoch,
        );
        frame.batches(copy, feed, vec![Bytes::copy_from_slice(&rest), bytes.slice(first.size..length)], end);
    } else if copy.start.get() == offsets.start {
        // Only an empty log ends inside a batch: it has begun at a start that lies there.
        copy.state.set(State::Parted(Parting::Begin(Offset(first.base_offset))));
    } else {
        close(streams, led, copy);
    }
}

/// It is opened again after a pause, which grows while that is in vain.
fn close(streams: &Streams, led: &Led, copy: &Copy) {
    copy.state.set(State::Closed(reactor::now() + copy.pause.get()));
    copy.pause.set((2 * copy.pause.get()).clamp(REPLICAS_LOOKED_AT_EVERY, STREAM_SILENCE));
    streams.watch(led.partition.log.id());
}

/// A reply in the current opening; whether there may be more to send.
///
/// # Errors
/// No follower says so.
pub(super) fn hear(streams: &Streams, led: &Led, copy: &Copy, reply: Reply) -> io::Result<bool> {
    let own_end = led.partition.log.end_offset().0;
    let feed_from = |start, end| {
        copy.may_go_back.set(start == end && end < own_end);
        copy.start.set(Offset(start));
        copy.asked.set(copy.confirmed.get());
        copy.told.set((Offset(start), Offset::ZERO));
        copy.state.set(State::Feeding(Feed::new(Offset(end))));
        led.advance();
    };
    match (reply, copy.state.get()) {
        (_, State::Closed(_)) => return Ok(false),
        (Reply::Have { start, end, epochs }, State::Opening) => match parting(led, (start, end), &epochs)? {
            Parting::Cut(at) if at.0 == end && epochs.last().is_none_or(|(_, begin)| *begin < end) => {
                feed_from(start, end);
            }
            parting => copy.state.set(State::Parted(parting)),
        },
        (Reply::Ends { start, end }, State::Cutting) if (0..=end).contains(&start) && end <= own_end => {
            feed_from(start, end);
        }
        (Reply::Marked(end), State::Marking(feed)) if end == feed.next().0 => {
            copy.state.set(State::Feeding(feed));
            copy.is_marked.set(true);
            synced(streams, led, copy, Offset(end));
        }
        // A mark elsewhere: a batch of the opening before has come in behind the follower's answer.
        (Reply::Refused, _) | (Reply::Marked(_), State::Marking(_)) => close(streams, led, copy),
        (Reply::Synced(end), _) if end <= own_end => {
            copy.pause.set(Duration::ZERO);
            copy.may_go_back.set(false);
            if copy.is_marked.get() {
                synced(streams, led, copy, Offset(end));
            }
            return Ok(false);
        }
        (Reply::Started(start), _) => {
            copy.start.set(Offset(start));
            led.advance();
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

fn synced(streams: &Streams, led: &Led, copy: &Copy, end: Offset) {
    led.synced(copy, end);
    let is_member = led.rule.borrow().set().has(copy.log);
    if led.hands_over.get().is_some() || (!is_member && end >= led.partition.log.high_watermark()) {
        streams.hurry(led.partition.log.id());
    }
}

fn parting(led: &Led, (start, end): (i64, i64), epochs: &[(i32, i64)]) -> io::Result<Parting> {
    let (log, epochs) = (
        &led.partition.log,
        epochs.iter().map(|(epoch, begin)| (LeaderEpoch(*epoch), Offset(*begin))).collect::<Vec<_>>(),
    );
    let follower = History { start: Offset(start), epochs: &epochs, end: Offset(end), has_older: false };
    if !follower.is_sound() {
        return Err(malformed("a history of epochs that cannot be"));
    }
    Ok(part(
        History { start: log.start_offset(), epochs: &log.epochs(), end: log.end_offset(), has_older: false },
        follower,
    ))
}
