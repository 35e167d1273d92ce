//! The notices that wait for the next poll of a gateway.

use std::collections::VecDeque;
use std::sync::Arc;

use broker_messaging::publish::fences::Generation;

use super::State;
use super::fetch::Line;
use crate::limits::{BATCH_BYTES, GATEWAY_UNRESPONSIVE_TICKS, STREAM_BYTES_MAX, STREAM_CONGESTED_BYTES};
use crate::protocol::{ChannelId, ConnectionId, Notice, Recipient, Room};
use crate::{Publication, Qos};

#[derive(Default)]
pub(super) struct Stream {
    /// The position that the gateway's next poll carries if no response was lost. It is `None` until a poll opens the
    /// stream.
    position: Option<u64>,
    /// The position that the gateway's latest poll has carried.
    confirmed: Option<u64>,
    notices: VecDeque<Notice>,
    bytes: usize,
    /// The memory that the gateway had left for deliveries at its last poll.
    pub(super) room: Room,
    /// The sessions whose next message is on disk.
    pub(super) awaiting_fetch: Line,
    /// The generation of the latest [`Notice::Generation`].
    generation: Option<Generation>,
}

impl Stream {
    pub(super) fn is_open(&self) -> bool {
        self.position.is_some()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.notices.is_empty()
    }

    /// Returns whether sessions wait for messages from the disk, and the stream has room for them.
    pub(super) fn needs_fetch(&self) -> bool {
        !self.awaiting_fetch.is_empty() && self.bytes < STREAM_CONGESTED_BYTES / 2
    }

    pub(super) fn push(&mut self, notice: Notice) {
        self.bytes += notice.bytes();
        self.notices.push_back(notice);
    }

    /// Adds a delivery, which shares its notice with the preceding deliveries of the same publication. Returns `false`
    /// if it is at QoS 0 and was dropped. The prefetch limits bound the others.
    pub(super) fn deliver(&mut self, publication: &Arc<Publication>, recipient: Recipient) -> bool {
        match self.notices.back_mut() {
            Some(Notice::Deliver(last, recipients)) if Arc::ptr_eq(last, publication) => {
                self.bytes += size_of::<Recipient>();
                recipients.push(recipient);
            }
            _ if recipient.options.qos == Qos::AtMostOnce && self.bytes >= STREAM_BYTES_MAX => return false,
            _ => self.push(Notice::Deliver(Arc::clone(publication), vec![recipient])),
        }
        true
    }

    /// Restarts the stream at a new position. Keeps only the notices that cannot be regenerated from the session
    /// queues: deliveries at QoS 0, `Close` and `Superseded`.
    fn restart(&mut self, position: u64) {
        let old =
            std::mem::replace(self, Self { position: Some(position), room: self.room, ..Self::default() });
        for notice in old.notices {
            match notice {
                Notice::Deliver(publication, mut recipients) => {
                    recipients.retain(|recipient| recipient.options.qos == Qos::AtMostOnce);
                    if !recipients.is_empty() {
                        self.push(Notice::Deliver(publication, recipients));
                    }
                }
                Notice::Close(..) | Notice::Superseded(_) => self.push(notice),
                Notice::Release(..) | Notice::Reset { .. } | Notice::Generation(_) => {}
            }
        }
    }
}

impl State {
    /// Begins a poll, and returns the position of the stream. Unless the gateway is at that position, the stream
    /// starts over at `fresh_position`, which must be random.
    pub(crate) fn open_stream(&mut self, id: ChannelId, position: Option<u64>, fresh_position: u64) -> u64 {
        let gateway = self.gateways.entry(id).or_default();
        if let Some(position) = position.filter(|_| position == gateway.stream.position) {
            gateway.stream.confirmed = Some(position);
            return position;
        }
        let (connections, sessions): (Vec<_>, Vec<_>) =
            gateway.connections.iter().map(|(connection, session)| (*connection, *session)).unzip();
        gateway.stream.restart(fresh_position);
        gateway.stream.push(Notice::Reset { below: ConnectionId(gateway.progress.next), connections });
        for id in sessions {
            self.sessions.entry(id).and_modify(|session| session.queue.rewind(&mut self.messages));
            self.send_queued(id);
        }
        fresh_position
    }

    /// Adds the current generation to an open stream, if it has changed. It follows the `Close` or the `Reset` for
    /// every connection that has been revoked.
    pub(crate) fn announce_generation(&mut self, id: ChannelId) {
        let stream = &mut self.gateways.entry(id).or_default().stream;
        if stream.is_open() && stream.generation != Some(self.generation) {
            stream.generation = Some(self.generation);
            stream.push(Notice::Generation(self.generation));
        }
    }

    /// Records how much memory a gateway has left for deliveries.
    pub(crate) fn set_room(&mut self, id: ChannelId, room: Room) {
        self.gateways.entry(id).or_default().stream.room = room;
    }

    pub(crate) fn has_notices(&self, id: ChannelId) -> bool {
        self.gateways.get(&id).is_some_and(|gateway| !gateway.stream.is_empty())
    }

    /// Ends a poll, and returns the new position with the notices. Returns `None` if another poll has moved the stream.
    pub(crate) fn take_notices(&mut self, id: ChannelId, position: u64) -> Option<(u64, Vec<Notice>)> {
        let stream = &mut self.gateways.get_mut(&id)?.stream;
        let position = stream.position.as_mut().filter(|current| **current == position)?;
        let (mut notices, mut bytes) = (Vec::new(), 0);
        while bytes < BATCH_BYTES
            && let Some(notice) = stream.notices.pop_front()
        {
            bytes += notice.bytes();
            notices.push(notice);
        }
        stream.bytes -= bytes;
        assert_eq!(stream.bytes == 0, stream.notices.is_empty(), "only waiting notices congest a stream");
        *position = position.wrapping_add(notices.len() as u64);
        Some((*position, notices))
    }

    /// Returns whether incoming commands and relays must wait, because a responsive gateway has too many pending
    /// notices. A gateway polls whether or not its clients read, so a slow client does not cause this backpressure.
    pub(crate) fn is_congested(&self) -> bool {
        self.gateways.values().any(|gateway| {
            gateway.stream.bytes >= STREAM_CONGESTED_BYTES
                && gateway.silent_ticks < GATEWAY_UNRESPONSIVE_TICKS
                && !gateway.connections.is_empty()
        })
    }

    /// Returns whether every responsive gateway with connections has received all of its notices.
    pub(crate) fn are_streams_drained(&self) -> bool {
        self.gateways.values().all(|gateway| {
            (gateway.stream.is_empty() && gateway.stream.confirmed == gateway.stream.position)
                || gateway.silent_ticks >= GATEWAY_UNRESPONSIVE_TICKS
                || gateway.connections.is_empty()
        })
    }

    pub(super) fn notify(&mut self, id: ChannelId, notice: Notice) {
        self.gateways.entry(id).or_default().stream.push(notice);
    }
}
