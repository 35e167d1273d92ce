//! Sends answers to clients that take them slowly, or not at all.
//!
//! Such an answer keeps what was encoded for it, which is charged ([`Unread`](crate::shard::budgets::memory::Unread)), and the places of
//! its records. They are read again, a step at a time, when the client takes more: from memory or from the file, wherever they
//! are by then. While it waits it holds no buffer that others want, however much it asked for.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use bytes::{Buf as _, Bytes};
use reactor::SharedFile;
use reactor::limits::SEND_PARTS_MAX;

use super::send::Rest;
use crate::handlers::Context;
use crate::handlers::response::{Home, Part};
use crate::limits;
use crate::shard::budgets::bulk;
use crate::shard::budgets::part_lists::AtLeast;
use crate::transport::Transport;

/// A piece of an answer that holds nothing that is shared.
enum Piece {
    Own(Bytes),
    File {
        file: SharedFile,
        position: u64,
        len: u64,
    },
    Records {
        home: Home,
        /// Bytes of them that were sent, and how many there are.
        sent: u64,
        len: u64,
    },
}

/// Sends the rest of an answer at the client's pace; how many bytes the whole answer had.
pub(super) async fn send(
    context: &Rc<Context>,
    (stream, peer): (&Transport, SocketAddr),
    mut rest: Rest,
    let_go: impl Fn() -> usize,
) -> io::Result<u64> {
    let (mut total, is_begun, mut later) = (rest.sent, rest.sent > 0, rest.later.take());
    if let Some(later) = &mut later {
        later.let_go();
    }
    let kept_bytes = later.as_ref().map_or(0, |later| later.kept_bytes()) + stream.unsent_bytes_max();
    let pieces = pieces(rest);
    let own_bytes = pieces.iter().map(|piece| if let Piece::Own(bytes) = piece { bytes.len() } else { 0 });
    let own_bytes = own_bytes.sum::<usize>() + pieces.capacity() * size_of::<Piece>() + kept_bytes;
    // Who was not waited for yet may well take it.
    let answers = &context.shard.memory.answers;
    let unread = if is_begun {
        answers.leave(stream.socket(), peer, own_bytes)
    } else {
        answers.take_slowly(stream.socket(), peer, own_bytes)
    };
    let writable = async || {
        loop {
            unread.keeps_behind(let_go());
            if let Ok(writable) =
                reactor::timeout(limits::UNREAD_LOOKED_AT_EVERY, stream.socket().writable()).await
            {
                unread.taken();
                return writable;
            }
        }
    };
    // Many may become ready to be sent to in one turn.
    let next = async |left: u64| {
        writable().await?;
        let step = left.min(limits::STEP_BYTES as u64);
        context.shard.bulk_sends.begin(step as usize).await;
        io::Result::Ok(step)
    };
    let mut pieces = VecDeque::from(pieces);
    loop {
        let Some(piece) = pieces.pop_front() else {
            let Some(later) = &mut later else { break };
            let Some(made) = later.next(|| context.shard.image()).await? else { break };
            pieces.push_back(Piece::Own(Bytes::from(made.concat())));
            continue;
        };
        match piece {
            Piece::Own(mut bytes) => {
                total += bytes.len() as u64;
                while !bytes.is_empty() {
                    let step = next(bytes.len() as u64).await?;
                    let (sent, _) = stream.send_now(vec![bytes.slice(..step as usize)]).await;
                    bytes.advance(sent?);
                }
            }
            Piece::File { file, mut position, len } => {
                total += len;
                let end = position + len;
                while position < end {
                    let step = next(end - position).await?;
                    position += stream.send_file_now(&file, position, step).await?;
                }
            }
            Piece::Records { mut home, mut sent, len } => {
                total += len - sent;
                while sent < len {
                    writable().await?;
                    let step = (len - sent).min(limits::STEP_BYTES as u64);
                    sent += send_again(context, stream, &mut home, sent..sent + step).await?;
                }
            }
        }
    }
    Ok(total)
}

/// What the rest of an answer is without the memory of its records.
fn pieces(rest: Rest) -> Vec<Piece> {
    let Rest { parts, records, mut sent, .. } = rest;
    let mut records = records.into_iter().peekable();
    let mut pieces = Vec::new();
    for part in parts {
        let len = part.len() as u64;
        if len == 0 {
            continue;
        }
        while records.next_if(|span| span.range.end <= sent).is_some() {}
        let home = records.peek().filter(|span| span.range.start <= sent);
        match (part, home) {
            // All parts of one partition's records are one piece.
            (_, Some(span)) => {
                let (from, whole) = (sent - span.range.start, span.range.end - span.range.start);
                let goes_on =
                    matches!(pieces.last(), Some(Piece::Records { home, .. }) if *home == span.home);
                if !goes_on {
                    pieces.push(Piece::Records { home: span.home, sent: from, len: whole });
                }
            }
            (Part::Memory(bytes), None) => pieces.push(Piece::Own(bytes)),
            (Part::File { file, position, len }, None) => {
                pieces.push(Piece::File { file, position, len: len as u64 });
            }
        }
        sent += len;
    }
    pieces
}

/// Sends of a range of records what the client takes now; how many bytes. Their home remembers what was looked at.
async fn send_again(
    context: &Rc<Context>,
    stream: &Transport,
    home: &mut Home,
    range: std::ops::Range<u64>,
) -> io::Result<u64> {
    let (skipped, wanted) = (range.start, (range.end - range.start) as usize);
    let Home { partition, at, reader, .. } = *home;
    let read = move |owner: Rc<Context>| async move {
        let partition = owner.shard.partition(partition)?;
        let mut read = partition.log.on_behalf_of(reader).read_again(at, skipped, wanted).await.ok()?;
        let least = AtLeast { parts: limits::FETCH_PARTS_UNCHARGED.count(), bytes: 0 };
        read.bytes -= owner.shard.memory.reads.fit(reader, &mut read.parts, least);
        Some(read)
    };
    let read = context.on_shard(home.shard, read).await.ok().flatten();
    // Deleted since: what was promised cannot be sent.
    let read = read.ok_or(io::ErrorKind::NotFound)?;
    home.at = read.at.unwrap_or(at);
    let mut sent = 0;
    let mut parts = read.parts.into_iter().peekable();
    while let Some(part) = parts.next() {
        let mut len = part.len() as u64;
        let taken = match part {
            Part::Memory(bytes) => {
                // What lies side by side leaves in one call.
                let mut together = vec![bytes];
                while together.len() < SEND_PARTS_MAX
                    && let Some(Part::Memory(next)) = parts.next_if(|part| matches!(part, Part::Memory(_)))
                {
                    len += next.len() as u64;
                    together.push(next);
                }
                context.shard.bulk_sends.begin(bulk::weight(&together)).await;
                stream.send_now(together).await.0? as u64
            }
            Part::File { file, position, len } => {
                context.shard.bulk_sends.begin(len).await;
                match stream.send_file_now(&file, position, len as u64).await {
                    Ok(taken) => taken,
                    Err(error) => return Err(tell_owner(context, Some(*home), error).await),
                }
            }
        };
        sent += taken;
        if taken < len {
            break;
        }
    }
    Ok(sent)
}

/// Records could not be sent from their file, which their owner has not read: he is told if the file is to blame.
pub(super) async fn tell_owner(context: &Rc<Context>, home: Option<Home>, error: io::Error) -> io::Error {
    if let Some(Home { shard, partition, .. }) = home.filter(|_| storage::is_lost(&error)) {
        let note = move |owner: Rc<Context>| async move {
            owner.shard.partition(partition).inspect(|own| own.note_damage());
        };
        // In a box: it would else be part of every connection.
        let _ = Box::pin(context.on_shard(shard, note)).await;
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_records_is_kept() {
        let parts = [Part::Memory(Bytes::from_static(b"head")), Part::Memory(Bytes::from_static(b"tail"))];
        let rest = Rest { parts: parts.into(), ..Rest::default() };
        let kept: Vec<_> = pieces(rest)
            .into_iter()
            .map(|piece| if let Piece::Own(bytes) = piece { bytes } else { panic!("not records") })
            .collect();
        assert_eq!(kept, ["head", "tail"]);
    }
}
