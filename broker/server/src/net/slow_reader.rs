//! Sends responses to clients that read slowly or not at all.
//!
//! Such a response keeps only its encoded bytes, which are charged to
//! [`UnreadResponses`](super::unread::UnreadResponses), and the log positions of its records.
//! Whenever the client is ready for more, the next chunk of records is read again, from memory or from the
//! segment file. A waiting response therefore pins no shared buffers, however large it is.

use std::collections::VecDeque;
use std::io;
use std::rc::Rc;

use broker_security::transport::Transport;
use broker_shard::budgets::part_lists::MinimumRead;
use bytes::{Buf as _, Bytes};
use reactor::SharedFile;
use reactor::limits::SEND_PARTS_MAX;
use wire::kafka::ErrorCode;

use super::bulk;
use super::connection::Connection;
use super::outgoing::{Part, RecordSource};
use super::send::Unsent;
use crate::context::Context;
use crate::limits;

/// A part of a response that pins no shared buffer.
enum Piece {
    Encoded(Bytes),
    File {
        file: SharedFile,
        position: u64,
        len: u64,
    },
    Records {
        source: RecordSource,
        /// The number of bytes already sent, out of `len`.
        sent: u64,
        len: u64,
    },
}

/// Sends the rest of a response as fast as the client reads it. Returns the total size of the response in
/// bytes.
pub(super) async fn send(
    connection: &Connection,
    mut unsent: Unsent,
    release_queued: impl Fn() -> usize,
) -> io::Result<u64> {
    let Connection { context, stream, unread: tracker, .. } = connection;
    let peer = connection.peer().address();
    let (mut total, has_started, mut streamed) = (unsent.sent, unsent.sent > 0, unsent.streamed.take());
    if let Some(streamed) = &mut streamed {
        streamed.release_shared();
    }
    let retained_bytes =
        streamed.as_ref().map_or(0, |streamed| streamed.retained_bytes()) + stream.unsent_bytes_max();
    let pieces = into_pieces(unsent);
    let charged_bytes =
        pieces.iter().map(|piece| if let Piece::Encoded(bytes) = piece { bytes.len() } else { 0 });
    let charged_bytes =
        charged_bytes.sum::<usize>() + pieces.capacity() * size_of::<Piece>() + retained_bytes;
    // If nothing has been sent yet, the client has not shown itself to be slow.
    let unread = if has_started {
        tracker.track_stalled(stream.socket(), peer, &connection.unread_owner(), charged_bytes)
    } else {
        tracker.track_slow(stream.socket(), peer, &connection.unread_owner(), charged_bytes)
    };
    let writable = async || {
        loop {
            unread.set_queued_bytes(release_queued());
            if let Ok(writable) =
                reactor::timeout(limits::UNREAD_CHECK_INTERVAL, stream.socket().writable()).await
            {
                unread.record_progress();
                return writable;
            }
        }
    };
    // Many sockets can become writable in the same iteration, so go through the bulk limiter.
    let next_chunk = async |remaining: u64| {
        writable().await?;
        let chunk = remaining.min(limits::SEND_CHUNK_BYTES as u64);
        context.bulk_sends.acquire(chunk as usize).await;
        io::Result::Ok(chunk)
    };
    let mut pieces = VecDeque::from(pieces);
    loop {
        let Some(piece) = pieces.pop_front() else {
            let Some(streamed) = &mut streamed else { break };
            let Some(generated) = streamed.next_chunk(&context.shard).await? else { break };
            pieces.push_back(Piece::Encoded(Bytes::from(generated.concat())));
            continue;
        };
        match piece {
            Piece::Encoded(mut bytes) => {
                total += bytes.len() as u64;
                while !bytes.is_empty() {
                    let chunk = next_chunk(bytes.len() as u64).await?;
                    let (sent, _) = stream.send_now(vec![bytes.slice(..chunk as usize)]).await;
                    bytes.advance(sent?);
                }
            }
            Piece::File { file, mut position, len } => {
                total += len;
                let end = position + len;
                while position < end {
                    let chunk = next_chunk(end - position).await?;
                    position += send_file(context, stream, &file, position, chunk).await?;
                }
            }
            Piece::Records { mut source, mut sent, len } => {
                total += len - sent;
                while sent < len {
                    writable().await?;
                    let chunk = (len - sent).min(limits::SEND_CHUNK_BYTES as u64);
                    sent += reread_and_send(context, stream, &mut source, sent..sent + chunk).await?;
                }
            }
        }
    }
    Ok(total)
}

/// Converts the unsent parts of a response into pieces, replacing record data with its log position.
fn into_pieces(unsent: Unsent) -> Vec<Piece> {
    let Unsent { parts, records, mut sent, .. } = unsent;
    let mut records = records.into_iter().peekable();
    let mut pieces = Vec::new();
    for part in parts {
        let len = part.len() as u64;
        if len == 0 {
            continue;
        }
        while records.next_if(|span| span.range.end <= sent).is_some() {}
        let containing_span = records.peek().filter(|span| span.range.start <= sent);
        match (part, containing_span) {
            // All record parts of one partition become a single piece.
            (_, Some(span)) => {
                let (offset, span_len) = (sent - span.range.start, span.range.end - span.range.start);
                let continues_last = matches!(pieces.last(), Some(Piece::Records { source: last_source, .. }) if *last_source == span.source);
                if !continues_last {
                    pieces.push(Piece::Records { source: span.source, sent: offset, len: span_len });
                }
            }
            (Part::Memory(bytes), None) => pieces.push(Piece::Encoded(bytes)),
            (Part::File { file, position, len }, None) => {
                pieces.push(Piece::File { file, position, len: len as u64 });
            }
        }
        sent += len;
    }
    pieces
}

/// Reads a byte range of records again and sends as much as the socket accepts. Returns the number of bytes
/// sent. Updates the position in `source`, so that the next read can resume from it.
async fn reread_and_send(
    context: &Rc<Context>,
    stream: &Transport,
    source: &mut RecordSource,
    range: std::ops::Range<u64>,
) -> io::Result<u64> {
    let (skipped, len) = (range.start, (range.end - range.start) as usize);
    let RecordSource { partition, position: read_position, reader, .. } = *source;
    let read = move |owner: Rc<Context>| async move {
        let partition = owner.shard.partition(partition).ok_or(ErrorCode::NotLeaderOrFollower)?;
        let read = partition.log.on_behalf_of(reader).reread(read_position, skipped, len).await;
        let mut read = read.map_err(|_| ErrorCode::NotLeaderOrFollower)?;
        let minimum = MinimumRead { parts: limits::FETCH_PARTS_UNCHARGED.count(), bytes: 0 };
        read.bytes -= owner.shard.memory.reads.charge_or_truncate(reader, &mut read.parts, minimum);
        Ok(read)
    };
    let read = context.on_owner(partition, read).await;
    // The records were deleted after the response length was sent, so the response cannot be completed.
    let read = read.map_err(|_| io::ErrorKind::NotFound)?;
    source.position = read.at.unwrap_or(read_position);
    let mut sent = 0;
    let mut parts = read.parts.into_iter().peekable();
    while let Some(part) = parts.next() {
        let mut len = part.len() as u64;
        let accepted = match part {
            Part::Memory(bytes) => {
                // Combine adjacent memory parts into one send.
                let mut gathered = vec![bytes];
                while gathered.len() < SEND_PARTS_MAX
                    && let Some(Part::Memory(next)) = parts.next_if(|part| matches!(part, Part::Memory(_)))
                {
                    len += next.len() as u64;
                    gathered.push(next);
                }
                context.bulk_sends.acquire(bulk::send_cost(&gathered)).await;
                stream.send_now(gathered).await.0? as u64
            }
            Part::File { file, position, len } => {
                context.bulk_sends.acquire(len).await;
                match send_file(context, stream, &file, position, len as u64).await {
                    Ok(accepted) => accepted,
                    Err(error) => return Err(report_file_error(context, Some(*source), error).await),
                }
            }
        };
        sent += accepted;
        if accepted < len {
            break;
        }
    }
    Ok(sent)
}

/// Sends as much of a file range as the socket accepts, and returns the number of bytes sent.
pub(super) async fn send_file(
    context: &Context,
    stream: &Transport,
    file: &SharedFile,
    position: u64,
    len: u64,
) -> io::Result<u64> {
    let sent = stream.send_file_now(file, position, len).await?;
    if !stream.is_encrypted() {
        context.shard.metrics.zero_copy_bytes.add(sent);
    }
    Ok(sent)
}

/// Handles a failed send from a segment file, which the owning shard has not read itself. Reports corruption
/// to the owner if the file is at fault, and returns `error`.
pub(super) async fn report_file_error(
    context: &Rc<Context>,
    source: Option<RecordSource>,
    error: io::Error,
) -> io::Error {
    if let Some(RecordSource { partition, .. }) = source.filter(|_| storage::is_data_loss(&error)) {
        let report = move |owner: Rc<Context>| async move {
            owner.shard.partition(partition).ok_or(ErrorCode::NotLeaderOrFollower)?.record_corruption();
            Ok(())
        };
        // Boxed to keep the future of every connection small.
        let _ = Box::pin(context.on_owner(partition, report)).await;
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_bytes_are_retained() {
        let parts = [Part::Memory(Bytes::from_static(b"head")), Part::Memory(Bytes::from_static(b"tail"))];
        let unsent = Unsent { parts: parts.into(), ..Unsent::default() };
        let kept: Vec<_> = into_pieces(unsent)
            .into_iter()
            .map(|piece| {
                if let Piece::Encoded(bytes) = piece { bytes } else { panic!("expected only encoded pieces") }
            })
            .collect();
        assert_eq!(kept, ["head", "tail"]);
    }
}
