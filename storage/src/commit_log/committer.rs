//! The committing task: fills commits, starts them by the rules of group commit, acknowledges them in order.

use std::future::poll_fn;
use std::ops::Range;
use std::pin::{Pin, pin};
use std::task::Poll;

use reactor::PoolBuffer;

use super::body_crc::BodyCrc;
use super::format::{CommitHeader, ENTRY_BYTES, Entry, HEADER_BYTES};
use super::{CommitLimits, InFlight, Inner, Retained, Sealed, State};
use crate::limits::{
    BLOCK, BODY_LOOKED_AT_ONE_IN, CHECKPOINT_AT_ONE_IN, COMMIT_BUFFER_BYTES, COMMIT_BYTES_MAX,
    COMMIT_EAGER_BYTES, EVICTED_A_TURN, EVICTED_A_TURN_BYTES, TAIL_KEPT_BYTES_MIN,
};
use crate::log_state::tail::Chunk;
use crate::shares::Weight;

impl Inner {
    /// Writes an entry into the commit being filled, after sealing it if there is no room; returns where its payload
    /// lies in the buffer.
    pub(super) fn put(&self, state: &mut State, entry: &Entry, payload: &[u8]) -> Range<usize> {
        let length = |at: usize| ENTRY_BYTES + entry.padding(at) + payload.len();
        let padded = |bytes: usize| bytes.next_multiple_of(BLOCK as usize);
        let open = state.buffer.len();
        if open > 0 {
            let end = open + length(open);
            if end > self.limits.commit_bytes_max || padded(end) > state.buffer.capacity() {
                self.seal(state);
            }
        }
        if state.buffer.is_empty() {
            if padded(HEADER_BYTES + length(HEADER_BYTES)) > state.buffer.capacity() {
                let pooled = self.pool.take(COMMIT_BUFFER_BYTES);
                state.buffer = pooled.unwrap_or_else(|| PoolBuffer::plain(COMMIT_BYTES_MAX));
            }
            state.buffer.extend_to(HEADER_BYTES);
        }
        let padding = entry.padding(state.buffer.len());
        state.buffer.extend_from_slice(&entry.encode(padding));
        let start = state.buffer.len() + padding;
        state.buffer.extend_to(start);
        state.buffer.extend_from_slice(payload);
        start..state.buffer.len()
    }

    /// Ends the commit being filled, which may be without entries: header, checksums and padding; gives the logs their slices of it.
    pub(super) fn seal(&self, state: &mut State) {
        if state.buffer.is_empty() {
            state.buffer = PoolBuffer::plain(BLOCK as usize);
            state.buffer.extend_to(HEADER_BYTES);
        }
        let length = state.buffer.len();
        assert!(state.placed.is_empty() == (length == HEADER_BYTES));
        let body_crc = std::mem::replace(&mut state.body_crc, BodyCrc::new()).finish(&state.buffer);
        let looks = cfg!(debug_assertions) || state.next.is_multiple_of(BODY_LOOKED_AT_ONE_IN);
        assert!(!looks || body_crc == crc32c::crc32c(&state.buffer[HEADER_BYTES..]), "an unchecked batch?");
        let header = CommitHeader {
            ring_id: self.ring_id,
            incarnation: self.incarnation,
            sequence: state.next,
            length: length as u32,
            entries: state.placed.len() as u32,
            previous_crc: state.previous_crc,
            body_crc,
            durable: state.durable,
            checkpoint: state.checkpoint,
        };
        let (bytes, crc) = header.encode();
        state.buffer[..HEADER_BYTES].copy_from_slice(&bytes);
        let padded = length.next_multiple_of(BLOCK as usize);
        state.buffer.extend_to(padded);
        let bytes = state.buffer.give(padded);
        assert!(reactor::is_aligned(&bytes));
        let mut placed = std::mem::take(&mut state.placed);
        for entry in &mut placed {
            let Some(chunk) = entry.chunk.take() else { continue };
            entry.cell.push_chunk(Chunk {
                at: chunk.at,
                bytes: bytes.slice(chunk.range),
                sequence: state.next,
                base_offset: chunk.base_offset,
                next_offset: chunk.next_offset,
                edges: chunk.edges,
            });
        }
        let weight = std::mem::replace(&mut state.weight, Weight::Heavy);
        state.sealed.push_back(Sealed { sequence: state.next, weight, bytes, placed });
        state.previous_crc = crc;
        state.named = state.durable;
        if state.checkpoint_named.0 < state.checkpoint {
            state.checkpoint_named = (state.checkpoint, state.next);
        }
        if length > HEADER_BYTES {
            state.entered = state.next;
        }
        state.next += 1;
        self.moved.notify_one();
    }

    /// Starts what the rules of group commit allow now; says whether that was anything.
    pub(super) fn submit_ready(&self) -> bool {
        let state = &mut *self.state.borrow_mut();
        let mut started = false;
        let light_waits = self.rate.is_light(reactor::now());
        while state.poisoned.is_none() && state.in_flight.len() < self.limits.in_flight_max {
            if state.sealed.is_empty() {
                if !state.is_due(light_waits) {
                    return started;
                }
                self.seal(state);
            }
            let Some(sealed) = state.sealed.front() else { return started };
            if !state.may_start(sealed.bytes.len(), light_waits) {
                return started;
            }
            let Some((file, at)) = state.ring.place(sealed.bytes.len() as u64, sealed.sequence) else {
                self.pressure.notify_one();
                return started;
            };
            let Some(sealed) = state.sealed.pop_front() else { return started };
            started = true;
            state.in_flight_bytes += sealed.bytes.len();
            // A test's failing disk: the write goes where no file can be that long.
            let failing = self.limits.fail_from.is_some_and(|from| sealed.sequence >= from);
            let at = if failing { i64::MAX as u64 / BLOCK * BLOCK } else { at };
            let commit = file.write_and_sync(sealed.bytes.clone(), at, self.limits.method);
            if let Some(before) = state.in_flight.back() {
                reactor::planted::scribble(&before.sealed.bytes);
            }
            state.in_flight.push_back(InFlight { sealed, commit, started: reactor::now() });
        }
        started
    }

    /// The oldest commit in flight is durable.
    pub(super) fn acknowledge(&self) {
        let mut state = self.state.borrow_mut();
        let Some(InFlight { sealed, started, .. }) = state.in_flight.pop_front() else { return };
        assert!(sealed.sequence == state.durable + 1);
        state.in_flight_bytes -= sealed.bytes.len();
        state.durable = sealed.sequence;
        self.moved.notify_one();
        let now = reactor::now();
        self.rate.count(now, sealed.weight);
        let latency = now.since(started);
        state.window.learn(sealed.bytes.len(), latency, now);
        let us = latency.as_micros() as u64;
        let stats = &mut state.stats;
        stats.commits += 1;
        let bytes = sealed.bytes.len() as u64;
        stats.bytes += bytes;
        stats.bytes_log2[(64 - bytes.leading_zeros() as usize).min(23)] += 1;
        stats.entries += sealed.placed.len() as u64;
        stats.latency_us_sum += us;
        stats.latency_us_log2[(64 - us.leading_zeros() as usize).min(23)] += 1;
        let chunks = sealed.placed.len();
        let mut cells = Vec::with_capacity(chunks);
        for placed in sealed.placed {
            if let Some((offset, at)) = placed.flushes {
                placed.cell.flush_to(offset, at);
            }
            if placed.cell.is_new_in(sealed.sequence) {
                cells.push(placed.cell);
            }
        }
        self.notifier.grew(cells.iter().filter(|cell| cell.has_grown()));
        let bytes = sealed.bytes.len();
        state.retained_bytes += bytes;
        state.retained_chunks += chunks;
        state.retained.push_back(Retained { sequence: sealed.sequence, bytes, chunks, cells });
        while state.waiters.front().is_some_and(|(sequence, _)| *sequence <= sealed.sequence) {
            if let Some((_, notify)) = state.waiters.pop_front() {
                notify.notify_all();
            }
        }
        let total = state.ring.total();
        let crowded = state.ring.free() < total - total / CHECKPOINT_AT_ONE_IN;
        drop(state);
        if crowded || self.dirty.get() > self.limits.dirty_bytes / 2 {
            self.pressure.notify_one();
        }
    }

    /// Gives up the oldest commit buffers, some logs of them at a time, until they and what was copied of others are within the memory
    /// for the newest records and for those that are not safe in segments; says whether there is more to give up.
    pub(super) fn evict(&self) -> bool {
        let state = &mut *self.state.borrow_mut();
        let (mut left, mut copied) = (EVICTED_A_TURN, 0);
        while self.holds_too_much(state) {
            let Some(oldest) = state.retained.front_mut() else { return false };
            state.given_up = oldest.sequence;
            while let Some(cell) = oldest.cells.pop() {
                copied += cell.release(oldest.sequence, &self.copies);
                left -= 1;
                if left == 0 || copied >= EVICTED_A_TURN_BYTES {
                    return true;
                }
            }
            state.retained_bytes -= oldest.bytes;
            state.retained_chunks -= oldest.chunks;
            state.retained.pop_front();
        }
        false
    }

    /// What is not safe is copied when its buffer is given up, so one that is full of that stays.
    fn holds_too_much(&self, state: &State) -> bool {
        let CommitLimits { tail_bytes, dirty_bytes, .. } = self.limits;
        let bytes = state.retained_bytes as u64;
        // Of batches of a few records memory has more than their bytes: lists grow by doubling.
        let chunks = (state.retained_chunks * 2 * size_of::<Chunk>()) as u64;
        let kept = tail_bytes.min(TAIL_KEPT_BYTES_MIN).max(self.dirty.get() + self.unsynced.get());
        bytes > kept && bytes + chunks + self.copies.bytes() > tail_bytes + dirty_bytes
    }

    pub(super) fn poison(&self, cause: &str) {
        let waiters = {
            let mut state = self.state.borrow_mut();
            if state.poisoned.is_none() {
                tracing::error!(cause, "commit log poisoned: nothing is accepted until a restart");
                state.poisoned = Some(cause.into());
            }
            std::mem::take(&mut state.waiters)
        };
        for (_, notify) in waiters {
            notify.notify_all();
        }
        self.give_up_large();
        self.admit_next();
    }
}

impl State {
    /// Whether the commit being filled is to be ended and started now. Beside others that is for many bytes, or for a light append
    /// that would else wait for a large commit and then for its own.
    fn is_due(&self, light_waits: bool) -> bool {
        let eager = COMMIT_EAGER_BYTES.count();
        let beside_large = self.in_flight.len() == 1 && self.in_flight_bytes >= eager;
        let wanted = self.buffer.len() >= eager || (self.weight == Weight::Light && beside_large);
        !self.buffer.is_empty()
            && (self.in_flight.is_empty() || wanted)
            && self.may_start(self.buffer.len(), light_waits)
    }

    /// Whether a commit of so many bytes may be written beside those that are.
    fn may_start(&self, bytes: usize, light_waits: bool) -> bool {
        self.in_flight.is_empty() || self.window.takes(self.in_flight_bytes + bytes, light_waits)
    }
}

/// The committing task.
pub(super) async fn run(inner: &Inner) {
    loop {
        let staged = inner.stage_next_piece();
        if inner.submit_ready() {
            inner.admit_next();
        }
        let idle = inner.state.borrow().in_flight.is_empty();
        if idle && inner.stopped.get() {
            return;
        }
        // Both go on, but others have their turn in between.
        let goes_on = inner.evict() || staged;
        if goes_on {
            reactor::yield_now().await;
        }
        let mut woken = pin!(inner.wake.notified());
        let finished = poll_fn(|context| {
            if let Some(oldest) = inner.state.borrow_mut().in_flight.front_mut()
                && let Poll::Ready(result) = Pin::new(&mut oldest.commit).poll(context)
            {
                return Poll::Ready(Some(result));
            }
            if goes_on {
                return Poll::Ready(None);
            }
            woken.as_mut().poll(context).map(|()| None)
        })
        .await;
        match finished {
            Some(Ok(())) => inner.acknowledge(),
            Some(Err(error)) => {
                inner.poison(&error.to_string());
                // Nobody hears of the others; but they are on their way to the disk.
                let abandoned = std::mem::take(&mut inner.state.borrow_mut().in_flight);
                for InFlight { commit, .. } in abandoned.into_iter().skip(1) {
                    let _ = commit.await;
                }
                return;
            }
            None => {}
        }
    }
}
