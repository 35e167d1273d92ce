//! Sends response frames, using vectored sends for memory and file transfers for segment ranges.
//!
//! Large responses are sent in chunks, and a shard starts only a few per event loop iteration
//! ([`super::bulk`]). In-memory records are sent directly from large shared buffers. If a
//! client has not read everything within [`limits::SLOW_READER_TIMEOUT`], the rest of its response is sent by
//! [`slow_reader`], which pins none of those buffers. The same path is used when other responses already pin
//! [`Budget::PinnedRecords`].

use std::collections::VecDeque;
use std::time::Duration;

use broker_ledger::Budget;
use broker_security::transport::Transport;
use broker_shard::budgets::permit::RequestPermit;
use bytes::Bytes;
use reactor::Elapsed;
use reactor::limits::SEND_PARTS_MAX;
use reactor::sync::{Permit, Semaphore};

use crate::context::Context;
use crate::limits;
use crate::net::connection::Connection;
use crate::net::outgoing::{OutgoingFrame, Part, RecordSpan, StreamedBody};
use crate::net::unread::UnreadGuard;
use crate::net::{bulk, slow_reader};

/// The part of a batch of responses that has not been sent yet.
#[derive(Default)]
pub(super) struct Unsent {
    pub(super) parts: VecDeque<Part>,
    /// The byte ranges that hold records and can be read again, relative to the start of the first response.
    pub(super) records: Vec<RecordSpan>,
    /// The number of bytes sent so far.
    pub(super) sent: u64,
    /// The response body that is generated after `parts` have been sent.
    pub(super) streamed: Option<Box<dyn StreamedBody>>,
    /// The resources of the last response, held until it is sent or counted as unread.
    pub(super) permit: RequestPermit,
    /// The permit for the records that stay pinned in memory until they are sent.
    pub(super) pin_permit: Option<Permit>,
    /// Set if the response was counted as unread before the slow-reader timeout, because other requests
    /// needed its memory.
    pub(super) unread_guard: Option<UnreadGuard>,
}

/// Sends `responses` in order, combining adjacent memory parts into as few calls as possible. Returns the
/// number of bytes sent.
///
/// While the client is not reading, `release_queued` is called periodically. It must release the memory of
/// the requests queued behind these responses, and return the bytes that they still hold.
pub(super) async fn send_all(
    connection: &Connection,
    responses: &mut Vec<OutgoingFrame>,
    release_queued: impl Fn() -> usize,
) -> std::io::Result<u64> {
    let Connection { context, stream, unread, .. } = connection;
    let limiter = &context.bulk_sends;
    let (mut unsent, mut full_since) = (Unsent::from_responses(responses), None);
    if !unsent.try_pin_records(context) {
        return Box::pin(slow_reader::send(connection, unsent, release_queued)).await;
    }
    let mut blocking_since = unsent.permit.may_block_others().then(reactor::now);
    while unsent.refill(context).await?
        && let Some(first) = unsent.parts.front()
    {
        let socket_full = match first {
            Part::File { file, position, len } => {
                let chunk = (*len).min(limiter.chunk_bytes());
                limiter.acquire(chunk).await;
                let sent = match slow_reader::send_file(context, stream, file, *position, chunk as u64).await
                {
                    Ok(sent) => sent,
                    Err(error) => {
                        let span = unsent.records.iter().find(|span| span.range.contains(&unsent.sent));
                        let source = span.map(|span| span.source);
                        return Err(slow_reader::report_file_error(context, source, error).await);
                    }
                };
                unsent.advance_file(sent);
                sent < chunk as u64
            }
            Part::Memory(_) => {
                let (parts, bytes) = unsent.gather(limiter.chunk_bytes());
                if bytes == 0 {
                    continue;
                }
                limiter.acquire(bulk::send_cost(&parts)).await;
                let (sent, leftover) = stream.send_now(parts).await;
                unsent.sent += sent? as u64;
                let socket_full = !leftover.is_empty();
                for part in leftover.into_iter().rev() {
                    unsent.parts.push_front(Part::Memory(part));
                }
                socket_full
            }
        };
        // Free the list entries of sent parts, which are no longer charged.
        if unsent.parts.capacity() > 2 * unsent.parts.len() + SEND_PARTS_MAX {
            unsent.parts.shrink_to_fit();
        }
        // Release the permit, so that other requests do not wait for this client.
        if blocking_since
            .take_if(|since| socket_full || since.elapsed() >= limits::PARK_FAILED_SEND_TIMEOUT)
            .is_some()
        {
            unsent.unread_guard = Some(unread.track_slow(
                stream.socket(),
                connection.peer().address(),
                &connection.unread_owner(),
                unsent.non_record_bytes(),
            ));
            unsent.permit.release();
        }
        if socket_full {
            let since = *full_since.get_or_insert_with(reactor::now);
            let timeout = limits::SLOW_READER_TIMEOUT.saturating_sub(since.elapsed());
            match unsent.wait_writable(stream, timeout).await {
                Ok(writable) => writable?,
                Err(_elapsed) => {
                    return Box::pin(slow_reader::send(connection, unsent, release_queued)).await;
                }
            }
        }
    }
    Ok(unsent.sent)
}

impl Unsent {
    fn from_responses(responses: &mut Vec<OutgoingFrame>) -> Unsent {
        let mut unsent = Unsent::default();
        let mut offset = 0;
        for response in responses.drain(..) {
            let bytes = response.bytes() as u64;
            if offset == 0 {
                unsent.records = response.records;
            } else {
                let shift = |RecordSpan { range, source }| RecordSpan {
                    range: offset + range.start..offset + range.end,
                    source,
                };
                unsent.records.extend(response.records.into_iter().map(shift));
            }
            offset += bytes;
            // Only the last response can have these.
            (unsent.streamed, unsent.permit) = (response.streamed, response.permit);
            if unsent.parts.is_empty() {
                unsent.parts = response.parts.into();
            } else {
                unsent.parts.extend(response.parts);
            }
        }
        unsent
    }

    /// Waits up to `timeout` for the socket to become writable.
    async fn wait_writable(
        &self,
        stream: &Transport,
        timeout: Duration,
    ) -> Result<std::io::Result<()>, Elapsed> {
        let writable = reactor::timeout(timeout, stream.socket().writable()).await?;
        if let Some(unread_guard) = &self.unread_guard {
            unread_guard.record_progress();
        }
        Ok(writable)
    }

    /// Tries to reserve capacity to keep the records pinned until they are sent, and returns whether that
    /// succeeded.
    fn try_pin_records(&mut self, context: &Context) -> bool {
        let limit = context.shard.ledger.limit(Budget::PinnedRecords) as u64;
        self.records.is_empty()
            || try_pin(&context.shard.pinned_records, limit, self.memory_bytes() as u64, &mut self.pin_permit)
    }

    fn memory_bytes(&self) -> usize {
        let bytes = |part: &Part| if let Part::Memory(bytes) = part { bytes.len() } else { 0 };
        self.parts.iter().map(bytes).sum()
    }

    /// Returns the size of the unsent response without its records, plus the bookkeeping needed to
    /// locate them.
    fn non_record_bytes(&self) -> usize {
        let unsent_records =
            |span: &RecordSpan| span.range.end.saturating_sub(span.range.start.max(self.sent)) as usize;
        let encoded = self.parts.iter().map(Part::len).sum::<usize>()
            - self.records.iter().map(unsent_records).sum::<usize>();
        let streamed = self.streamed.as_ref().map_or(0, |streamed| streamed.retained_bytes());
        encoded + streamed + self.records.len() * (size_of::<RecordSpan>() + 2 * size_of::<Part>())
    }

    /// Returns whether there is more to send, generating the next chunk of a streamed body if necessary.
    async fn refill(&mut self, context: &Context) -> std::io::Result<bool> {
        if self.parts.is_empty()
            && let Some(streamed) = &mut self.streamed
        {
            let chunk = streamed.next_chunk(&context.shard).await?;
            self.parts.extend(chunk.into_iter().flatten().map(Part::Memory));
        }
        Ok(!self.parts.is_empty())
    }

    /// Takes the leading memory parts for one vectored send, up to `bytes_max` bytes and `SEND_PARTS_MAX`
    /// parts. Returns them with their total size.
    fn gather(&mut self, bytes_max: usize) -> (Vec<Bytes>, usize) {
        let (mut gathered, mut bytes) = (Vec::new(), 0);
        while gathered.len() < SEND_PARTS_MAX
            && let Some(Part::Memory(next)) = self.parts.front_mut()
        {
            let space = bytes_max - bytes;
            if next.len() > space {
                if space > 0 {
                    gathered.push(next.split_to(space));
                }
                return (gathered, bytes_max);
            }
            bytes += next.len();
            if let Some(Part::Memory(part)) = self.parts.pop_front()
                && !part.is_empty()
            {
                gathered.push(part);
            }
        }
        (gathered, bytes)
    }

    /// Advances past `sent` bytes of the leading file range.
    fn advance_file(&mut self, sent: u64) {
        self.sent += sent;
        if let Some(Part::File { position, len, .. }) = self.parts.front_mut() {
            *position += sent;
            *len -= sent as usize;
            if *len == 0 {
                self.parts.pop_front();
            }
        }
    }
}

/// Tries to reserve `bytes` of pinned records, storing the permit in `pin_permit`. Small amounts need no
/// permit, because they are sent immediately.
fn try_pin(pinned_records: &Semaphore, limit: u64, bytes: u64, pin_permit: &mut Option<Permit>) -> bool {
    if bytes < limit / limits::PINNED_RECORDS_MIN_DIVISOR {
        return true;
    }
    *pin_permit = pinned_records.try_acquire(bytes.min(limit));
    pin_permit.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinned_records_are_bounded() {
        let limit = 32 << 20;
        let pinned_records = Semaphore::new(limit);
        let (mut first, mut second, mut third) = (None, None, None);
        assert!(
            try_pin(&pinned_records, limit, limit / 2, &mut first)
                && try_pin(&pinned_records, limit, limit / 2, &mut second)
        );
        assert!(!try_pin(&pinned_records, limit, limit / 2, &mut third), "a third half must not fit");
        assert!(
            try_pin(&pinned_records, limit, 1000, &mut third) && third.is_none(),
            "small responses need no permit"
        );
        drop((first, second));
        assert!(
            try_pin(&pinned_records, limit, 2 * limit, &mut third),
            "a single oversized response is allowed"
        );
    }

    #[test]
    fn gather_respects_part_limit() {
        let parts = (0..SEND_PARTS_MAX + 8).map(|_| Part::Memory(Bytes::from_static(b"x")));
        let mut unsent = Unsent { parts: parts.collect(), ..Unsent::default() };
        let (first, bytes) = unsent.gather(1 << 20);
        assert_eq!((first.len(), bytes), (SEND_PARTS_MAX, SEND_PARTS_MAX));
        let (last, bytes) = unsent.gather(1 << 20);
        assert_eq!((last.len(), bytes), (8, 8));
        assert!(unsent.parts.is_empty());
    }
}
