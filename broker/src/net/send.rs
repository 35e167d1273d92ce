//! Sends response frames: memory by vectored send, segment ranges from the file.
//!
//! Large answers go in steps, of which a shard begins only a few in a turn ([`crate::shard::budgets::bulk`]). Records are sent from where they lie
//! in memory, in buffers that are shared and large: a client that has not taken all within [`limits::UNREAD_AFTER`] gets the rest of
//! its answer from [`unread`], which keeps none of them. So does one who comes while others are sent very much
//! ([`limits::HELD_RECORDS_BYTES_MAX`]).

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use reactor::Elapsed;
use reactor::limits::SEND_PARTS_MAX;
use reactor::sync::{Permit, Semaphore};

use crate::handlers::Context;
use crate::handlers::cluster::settings_left::SettingsLeft;
use crate::handlers::response::{Kept, Part, Response, Span};
use crate::limits;
use crate::net::unread;
use crate::shard::budgets::bulk;
use crate::shard::budgets::memory::UnreadAnswer;
use crate::transport::Transport;

/// What is still to be sent.
#[derive(Default)]
pub(super) struct Rest {
    pub(super) parts: VecDeque<Part>,
    /// Which bytes can be read again, counted from the beginning of all.
    pub(super) records: Vec<Span>,
    /// How many were sent.
    pub(super) sent: u64,
    /// What is made when the parts are sent.
    pub(super) later: Option<Box<SettingsLeft>>,
    /// Of long answers, until all is sent or counted as unread.
    pub(super) made: Vec<Permit>,
    /// Of a fetch, for as long.
    pub(super) kept: Option<Kept>,
    /// For records that stay in memory until they are sent.
    pub(super) held: Option<Permit>,
    /// It was counted before its client was given up, since others wanted that room.
    pub(super) counted: Option<UnreadAnswer>,
}

/// Sends `responses` in order, gathering neighbouring memory into as few calls as the bound allows; how many bytes. While the
/// client takes nothing, `let_go` is called again and again: it gives back what waits behind them, and says what that keeps.
pub async fn send_all(
    context: &Rc<Context>,
    (stream, peer): (&Transport, SocketAddr),
    responses: &mut Vec<Response>,
    let_go: impl Fn() -> usize,
) -> std::io::Result<u64> {
    let places = &context.shard.bulk_sends;
    let (mut rest, mut full_since) = (Rest::of(responses), None);
    if !rest.may_hold_records(&context.shard.held_records) {
        return unread::send(context, (stream, peer), rest, let_go).await;
    }
    let mut at_work = matches!(rest.kept, Some(Kept::Work(_))).then(reactor::now);
    while rest.make_more(context).await?
        && let Some(first) = rest.parts.front()
    {
        let full = match first {
            Part::File { file, position, len } => {
                let step = (*len).min(places.step());
                places.begin(step).await;
                let sent = match stream.send_file_now(file, *position, step as u64).await {
                    Ok(sent) => sent,
                    Err(error) => {
                        let span = rest.records.iter().find(|span| span.range.contains(&rest.sent));
                        return Err(unread::tell_owner(context, span.map(|span| span.home), error).await);
                    }
                };
                rest.file_sent(sent);
                sent < step as u64
            }
            Part::Memory(_) => {
                let (parts, bytes) = rest.gather(places.step());
                if bytes == 0 {
                    continue;
                }
                places.begin(bulk::weight(&parts)).await;
                let (sent, left) = stream.send_now(parts).await;
                rest.sent += sent? as u64;
                let full = !left.is_empty();
                for part in left.into_iter().rev() {
                    rest.parts.push_front(Part::Memory(part));
                }
                full
            }
        };
        // What was sent is no longer charged.
        if rest.parts.capacity() > 2 * rest.parts.len() + SEND_PARTS_MAX {
            rest.parts.shrink_to_fit();
        }
        // Others wait for work, and must not for this client.
        if at_work.take_if(|since| full || since.elapsed() >= limits::SENT_AS_WORK_MAX).is_some() {
            rest.counted = Some(context.shard.memory.answers.take_slowly(
                stream.socket(),
                peer,
                rest.bytes_beside_records(),
            ));
            rest.kept = None;
        }
        if full {
            let since = *full_since.get_or_insert_with(reactor::now);
            let patience = limits::UNREAD_AFTER.saturating_sub(since.elapsed());
            match rest.taken(context, (stream, peer), patience).await {
                Ok(writable) => writable?,
                Err(_elapsed) => return unread::send(context, (stream, peer), rest, let_go).await,
            }
        }
    }
    Ok(rest.sent)
}

impl Rest {
    fn of(responses: &mut Vec<Response>) -> Rest {
        let mut rest = Rest::default();
        let mut begin = 0;
        for response in responses.drain(..) {
            let bytes = response.bytes() as u64;
            rest.made.extend(response.made);
            if begin == 0 {
                rest.records = response.records;
            } else {
                let moved =
                    |Span { range, home }| Span { range: begin + range.start..begin + range.end, home };
                rest.records.extend(response.records.into_iter().map(moved));
            }
            begin += bytes;
            // Nothing is answered behind one of these before it is sent.
            (rest.later, rest.kept) = (response.later, response.kept);
            if rest.parts.is_empty() {
                rest.parts = response.parts.into();
            } else {
                rest.parts.extend(response.parts);
            }
        }
        rest
    }

    /// Waits until the client takes more, for as long as there is patience. Nobody who wants the room of a long answer waits for that.
    async fn taken(
        &mut self,
        context: &Context,
        (stream, peer): (&Transport, SocketAddr),
        patience: Duration,
    ) -> Result<std::io::Result<()>, Elapsed> {
        let mut writable = pin!(reactor::timeout(patience, stream.socket().writable()));
        if !self.made.is_empty() {
            let wanted = pin!(context.shard.made_answers.wanted());
            if let Either::Left((writable, _)) = select(writable.as_mut(), wanted).await {
                return writable;
            }
            self.counted =
                Some(context.shard.memory.answers.take_slowly(stream.socket(), peer, self.own_bytes()));
            self.made.clear();
        }
        let writable = writable.await?;
        if let Some(counted) = &self.counted {
            counted.taken();
        }
        Ok(writable)
    }

    /// Whether records stay in memory from now until they are sent.
    fn may_hold_records(&mut self, room: &Semaphore) -> bool {
        self.records.is_empty() || may_hold(room, self.memory_bytes() as u64, &mut self.held)
    }

    fn memory_bytes(&self) -> usize {
        let bytes = |part: &Part| if let Part::Memory(bytes) = part { bytes.len() } else { 0 };
        self.parts.iter().map(bytes).sum()
    }

    /// What is left of the answer to a fetch without its records, and what it takes to know where these are.
    fn bytes_beside_records(&self) -> usize {
        let unsent = |span: &Span| span.range.end.saturating_sub(span.range.start.max(self.sent)) as usize;
        let own =
            self.parts.iter().map(Part::len).sum::<usize>() - self.records.iter().map(unsent).sum::<usize>();
        own + self.records.len() * (size_of::<Span>() + 2 * size_of::<Part>())
    }

    /// Bytes that nothing else remembers.
    fn own_bytes(&self) -> usize {
        self.memory_bytes() + self.later.as_ref().map_or(0, |later| later.kept_bytes())
    }

    /// Whether there is more to send, which is made now if need be.
    async fn make_more(&mut self, context: &Context) -> std::io::Result<bool> {
        if self.parts.is_empty()
            && let Some(later) = &mut self.later
        {
            let made = later.next(|| context.shard.image()).await?;
            self.parts.extend(made.into_iter().flatten().map(Part::Memory));
        }
        Ok(!self.parts.is_empty())
    }

    /// Memory that goes out with one call: what comes next of it, at most so many bytes, and no more parts than a call takes.
    fn gather(&mut self, bytes_max: usize) -> (Vec<Bytes>, usize) {
        let (mut gathered, mut bytes) = (Vec::new(), 0);
        while gathered.len() < SEND_PARTS_MAX
            && let Some(Part::Memory(next)) = self.parts.front_mut()
        {
            let room = bytes_max - bytes;
            if next.len() > room {
                if room > 0 {
                    gathered.push(next.split_to(room));
                }
                return (gathered, bytes_max);
            }
            bytes += next.len();
            if let Some(Part::Memory(whole)) = self.parts.pop_front()
                && !whole.is_empty()
            {
                gathered.push(whole);
            }
        }
        (gathered, bytes)
    }

    /// So many bytes of the range that comes first were sent.
    fn file_sent(&mut self, sent: u64) {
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

/// Whether so many bytes of records may stay in memory, and what they take of the room for that. Few are gone at once.
fn may_hold(room: &Semaphore, bytes: u64, held: &mut Option<Permit>) -> bool {
    let most = limits::HELD_RECORDS_BYTES_MAX.get();
    if bytes < most / limits::HELD_RECORDS_FROM_ONE_IN {
        return true;
    }
    *held = room.try_acquire(bytes.min(most));
    held.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_on_their_way_to_clients_share_a_memory() {
        let most = limits::HELD_RECORDS_BYTES_MAX.get();
        let room = Semaphore::new(most);
        let (mut first, mut second, mut third) = (None, None, None);
        assert!(may_hold(&room, most / 2, &mut first) && may_hold(&room, most / 2, &mut second));
        assert!(!may_hold(&room, most / 2, &mut third), "three halves");
        assert!(may_hold(&room, 1000, &mut third) && third.is_none(), "a few bytes");
        drop((first, second));
        assert!(may_hold(&room, 2 * most, &mut third), "one answer that is larger than all of it");
    }

    #[test]
    fn no_more_parts_are_gathered_than_one_call_takes() {
        let parts = (0..SEND_PARTS_MAX + 8).map(|_| Part::Memory(Bytes::from_static(b"x")));
        let mut rest = Rest { parts: parts.collect(), ..Rest::default() };
        let (first, bytes) = rest.gather(1 << 20);
        assert_eq!((first.len(), bytes), (SEND_PARTS_MAX, SEND_PARTS_MAX));
        let (last, bytes) = rest.gather(1 << 20);
        assert_eq!((last.len(), bytes), (8, 8));
        assert!(rest.parts.is_empty());
    }
}
