//! Decides when the PUBLISH and PUBREL packets of one connection go to the coordinators, and when they are acknowledged.
//! Both happen in the order of the packets. It performs no I/O.
//!
//! A publication is normally *direct*: the gateway sends it to its *targets*, the coordinators that may have
//! subscribers. If the gateway fails midway, the client retransmits the publication, and the coordinators that already
//! had it deliver it twice. A QoS 2 publication of a session that can be resumed is therefore *relayed*: the session's
//! coordinator stores it together with its packet identifier, and forwards it to the targets. It is relayed only after
//! the AMQP queues and the retained store have their copies, because retransmissions are ignored once the identifier
//! is stored.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use broker_messaging::mqtt::Fence;

use super::inbox::Event;
use crate::limits::{IDLE_SLOTS, ITEM_BYTES};
use crate::protocol::PartitionSet;
use crate::{Publication, Qos};

#[derive(Default)]
pub(super) struct Pipeline {
    /// Whether the session outlives the connection.
    pub(super) is_resumable: bool,
    /// The identifiers of the QoS 2 publications that await their PUBREL.
    pub(super) reserved: BTreeSet<u16>,
    /// The memory of the unacknowledged packets.
    pub(super) bytes: usize,
    /// Tracks the first failed publication. It is `None` unless `ConnectOptions::stops_at_failure` is set.
    pub(super) fence: Option<Rc<Fence>>,
    /// The lanes of the session's coordinator that may still hold the will or the QoS 2 publications of a previous
    /// connection. A direct publication must not overtake those.
    pub(super) inherited: PartitionSet,
    /// Whether a wait for a lane has timed out, so that no further publication can be dispatched in order.
    pub(super) is_abandoned: bool,
    /// Whether any packet has failed.
    pub(super) has_had_failure: bool,
    slots: VecDeque<Slot>,
    /// The number of the first slot.
    start: u64,
    /// The number of the first slot that has not been dispatched.
    dispatched: u64,
    /// One past the number of the last slot that was sent directly.
    direct_end: u64,
    /// One past the number of the last slot that was relayed.
    relay_end: u64,
    /// The numbers of the slots that wait for a publisher confirm from AMQP queues.
    unconfirmed: VecDeque<u64>,
    /// The number of publications that have had their publisher confirm, positive or negative.
    confirmed: u64,
}

/// A step that the caller must take. It reports the result with the number in the first field.
#[derive(Debug)]
pub(super) enum Action {
    /// Sends a publication to its targets, of which there may be none.
    Send(u64, Arc<Publication>, PartitionSet),
    /// Sends a publication with its packet identifier and its targets to the session's coordinator.
    Relay(u64, Arc<Publication>, u16, PartitionSet),
    /// Waits for lanes of the session's coordinator.
    AwaitLanes(u64, PartitionSet),
    /// Frees a packet identifier at the session's coordinator.
    Release(u64, u16),
    Respond(Event),
    /// Counts a publication at QoS 0 that one of its targets has missed.
    CountDiscard,
    /// Closes the connection, because its reserved identifiers may differ from the stored ones.
    Close,
}

struct Slot {
    packet: Packet,
    packet_id: u16,
    /// Whether a result from the retained store or from the coordinators is outstanding.
    is_busy: bool,
    has_failed: bool,
}

enum Packet {
    Publish(Arc<Publication>),
    /// A QoS 2 publication whose identifier was already reserved.
    Repetition,
    Release {
        was_known: bool,
    },
}

impl Pipeline {
    /// Returns the fence that applies to an unfinished packet, if any.
    pub(super) fn fence_of(&self, number: u64) -> Option<&Rc<Fence>> {
        let packet = &self.slots[(number - self.start) as usize].packet;
        self.fence
            .as_ref()
            .filter(|_| matches!(packet, Packet::Publish(publication) if publication.qos > Qos::AtMostOnce))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Adds a publication, and returns its slot number. The caller must send it to the AMQP queues and, if it has the
    /// RETAIN flag, to the retained store. The pipeline waits for the retained store before it dispatches the
    /// publication, so that a new subscriber cannot miss both the retained and the live message.
    pub(super) fn publish(&mut self, publication: Arc<Publication>, packet_id: u16) -> u64 {
        if publication.qos == Qos::ExactlyOnce {
            let is_new = self.reserved.insert(packet_id);
            assert!(is_new, "a repeated QoS 2 publication is not published again");
        }
        let number = self.start + self.slots.len() as u64;
        self.unconfirmed.push_back(number);
        self.push(Packet::Publish(publication), packet_id);
        number
    }

    /// Adds a QoS 2 publication whose identifier is reserved, which only needs an acknowledgement.
    pub(super) fn repeat(&mut self, packet_id: u16) {
        self.push(Packet::Repetition, packet_id);
    }

    pub(super) fn release(&mut self, packet_id: u16) {
        let was_known = self.reserved.remove(&packet_id);
        self.push(Packet::Release { was_known }, packet_id);
    }

    /// Records a cumulative publisher confirm from AMQP queues, up to and including `last`. Unlike a slot number,
    /// `last` counts only publications, and starts at 1.
    pub(super) fn confirm(&mut self, last: u64, is_stored: bool) {
        while self.confirmed < last
            && let Some(number) = self.unconfirmed.pop_front()
        {
            self.confirmed += 1;
            self.record_result(number, is_stored);
        }
        assert!(self.confirmed >= last, "only publications that were sent are confirmed");
    }

    /// Records the result from the retained store or from the coordinators.
    pub(super) fn resolve(&mut self, number: u64, is_stored: bool) {
        let slot = &mut self.slots[(number - self.start) as usize];
        assert!(slot.is_busy, "each request has one result");
        slot.is_busy = false;
        self.record_result(number, is_stored);
    }

    /// Returns the next step. `targets` is called only once the retained store has a publication.
    pub(super) fn next_action(&mut self, targets: impl Fn(&Publication) -> PartitionSet) -> Option<Action> {
        loop {
            let action = if self.can_finish() {
                self.finish()
            } else if self.can_dispatch() {
                self.dispatch(&targets)
            } else {
                return None;
            };
            if action.is_some() {
                return action;
            }
        }
    }

    fn push(&mut self, packet: Packet, packet_id: u16) {
        let is_busy = matches!(&packet, Packet::Publish(publication) if publication.retain);
        self.bytes += packet.bytes();
        self.slots.push_back(Slot { packet, packet_id, is_busy, has_failed: false });
    }

    fn record_result(&mut self, number: u64, is_stored: bool) {
        if !is_stored {
            self.has_had_failure = true;
            self.slots[(number - self.start) as usize].has_failed = true;
            self.fence_of(number).inspect(|fence| fence.record_failure(number));
        }
    }

    fn apply_fence(&mut self, number: u64) {
        self.record_result(number, !self.fence_of(number).is_some_and(|fence| fence.blocks(number)));
    }

    fn is_confirmed(&self, number: u64) -> bool {
        self.unconfirmed.front().is_none_or(|first| *first > number)
    }

    pub(super) fn is_relayed(&self, publication: &Publication) -> bool {
        self.is_resumable && publication.qos == Qos::ExactlyOnce
    }

    /// Returns whether the next slot can be dispatched. A relayed publication waits until earlier direct ones have
    /// finished, and vice versa, because it could otherwise overtake them.
    fn can_dispatch(&self) -> bool {
        self.slots.get((self.dispatched - self.start) as usize).is_some_and(|slot| match &slot.packet {
            _ if slot.is_busy => false,
            Packet::Publish(publication) if self.is_relayed(publication) => {
                self.start >= self.direct_end && self.is_confirmed(self.dispatched)
            }
            Packet::Publish(_) => self.start >= self.relay_end,
            // A PUBREL that was sent before the PUBREC must not overtake its publication, which may be postponed.
            Packet::Release { .. } => {
                let mut relayed = self.slots.iter().take(self.relay_end.saturating_sub(self.start) as usize);
                !relayed.any(|earlier| earlier.packet_id == slot.packet_id && earlier.is_busy)
            }
            Packet::Repetition => true,
        })
    }

    fn dispatch(&mut self, targets: impl Fn(&Publication) -> PartitionSet) -> Option<Action> {
        let (number, index) = (self.dispatched, (self.dispatched - self.start) as usize);
        self.dispatched += 1;
        self.apply_fence(number);
        let slot = &self.slots[index];
        let action = match &slot.packet {
            Packet::Publish(_) if self.is_abandoned => {
                self.record_result(number, false);
                return None;
            }
            // The client learns of this failure, and may publish again.
            Packet::Publish(publication) if slot.has_failed && publication.qos > Qos::AtMostOnce => {
                return None;
            }
            Packet::Publish(publication) if self.is_relayed(publication) => {
                self.relay_end = self.dispatched;
                Action::Relay(number, Arc::clone(publication), slot.packet_id, targets(publication))
            }
            Packet::Publish(publication) => {
                let targets = targets(publication);
                let lanes = targets & self.inherited;
                if lanes.is_empty() {
                    self.direct_end = self.dispatched;
                    Action::Send(number, Arc::clone(publication), targets)
                } else {
                    // The slot is dispatched again after the wait.
                    (self.dispatched, self.inherited) = (number, self.inherited - lanes);
                    Action::AwaitLanes(number, lanes)
                }
            }
            Packet::Release { was_known: true } if self.is_resumable => {
                Action::Release(number, slot.packet_id)
            }
            Packet::Repetition | Packet::Release { .. } => return None,
        };
        self.slots[index].is_busy = true;
        Some(action)
    }

    fn can_finish(&self) -> bool {
        self.start < self.dispatched && !self.slots[0].is_busy && self.is_confirmed(self.start)
    }

    fn finish(&mut self) -> Option<Action> {
        self.apply_fence(self.start);
        let Slot { packet, packet_id, has_failed, .. } = self.slots.pop_front()?;
        self.start += 1;
        self.bytes -= packet.bytes();
        if self.slots.is_empty() {
            assert!(self.unconfirmed.is_empty(), "a publication is acknowledged only after its confirm");
            self.slots.shrink_to(IDLE_SLOTS);
            self.unconfirmed.shrink_to(IDLE_SLOTS);
        }
        let qos = match packet {
            Packet::Release { .. } if has_failed => return Some(Action::Close),
            Packet::Release { was_known } => {
                return Some(Action::Respond(Event::Completed { packet_id, was_known }));
            }
            Packet::Publish(publication) => publication.qos,
            Packet::Repetition => Qos::ExactlyOnce,
        };
        if has_failed && qos == Qos::ExactlyOnce && self.reserved.remove(&packet_id) {
            for later in self.slots.iter_mut().filter(|slot| slot.packet_id == packet_id) {
                later.has_failed |= matches!(later.packet, Packet::Repetition);
            }
        }
        if qos == Qos::AtMostOnce {
            return has_failed.then_some(Action::CountDiscard);
        }
        Some(Action::Respond(Event::Published { packet_id, qos, is_stored: !has_failed }))
    }
}

impl Packet {
    fn bytes(&self) -> usize {
        ITEM_BYTES + if let Self::Publish(publication) = self { publication.bytes() } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publish(pipeline: &mut Pipeline, qos: Qos, retain: bool, packet_id: u16) {
        pipeline.publish(Arc::new(Publication { qos, retain, ..Publication::default() }), packet_id);
    }

    fn actions(pipeline: &mut Pipeline) -> Vec<String> {
        let describe = |action| match action {
            Action::Send(number, ..) => format!("send {number}"),
            Action::AwaitLanes(number, _) => format!("await {number}"),
            Action::Relay(number, ..) => format!("relay {number}"),
            Action::Respond(Event::Published { packet_id, is_stored, .. }) => {
                format!("stored {packet_id} {is_stored}")
            }
            other => format!("{other:?}"),
        };
        std::iter::from_fn(|| pipeline.next_action(|_| PartitionSet::only(1))).map(describe).collect()
    }

    #[test]
    fn publications_are_acknowledged_in_order_once_all_copies_are_stored() {
        let mut pipeline = Pipeline::default();
        publish(&mut pipeline, Qos::AtLeastOnce, true, 7);
        publish(&mut pipeline, Qos::AtLeastOnce, false, 8);
        assert!(actions(&mut pipeline).is_empty());
        pipeline.resolve(0, true);
        assert_eq!(actions(&mut pipeline), ["send 0", "send 1"]);
        pipeline.resolve(1, false);
        pipeline.resolve(0, true);
        assert!(actions(&mut pipeline).is_empty());
        pipeline.confirm(2, true);
        assert_eq!(actions(&mut pipeline), ["stored 7 true", "stored 8 false"]);
        assert_eq!(pipeline.bytes, 0);
    }

    #[test]
    fn relayed_and_direct_publications_do_not_overtake_each_other() {
        let mut pipeline = Pipeline { is_resumable: true, ..Pipeline::default() };
        for (qos, packet_id) in [(Qos::AtMostOnce, 0), (Qos::ExactlyOnce, 7), (Qos::AtMostOnce, 0)] {
            publish(&mut pipeline, qos, false, packet_id);
        }
        pipeline.confirm(3, true);
        assert_eq!(actions(&mut pipeline), ["send 0"]);
        pipeline.resolve(0, true);
        assert_eq!(actions(&mut pipeline), ["relay 1"]);
        pipeline.resolve(1, true);
        assert_eq!(actions(&mut pipeline), ["stored 7 true", "send 2"]);
    }

    #[test]
    fn early_release_does_not_overtake_its_publication() {
        let mut pipeline = Pipeline { is_resumable: true, ..Pipeline::default() };
        publish(&mut pipeline, Qos::ExactlyOnce, false, 7);
        pipeline.release(7);
        pipeline.confirm(1, true);
        assert_eq!(actions(&mut pipeline), ["relay 0"]);
        pipeline.resolve(0, true);
        assert_eq!(actions(&mut pipeline), ["stored 7 true", "Release(1, 7)"]);
    }

    #[test]
    fn new_connection_waits_only_for_the_inherited_lanes_of_its_targets() {
        let start = |lane| {
            let mut pipeline = Pipeline { inherited: PartitionSet::only(lane), ..Pipeline::default() };
            publish(&mut pipeline, Qos::AtLeastOnce, false, 7);
            publish(&mut pipeline, Qos::AtLeastOnce, false, 8);
            pipeline.confirm(2, true);
            pipeline
        };
        assert_eq!(actions(&mut start(2)), ["send 0", "send 1"]);
        for (has_timed_out, expected) in
            [(false, ["send 0", "send 1"]), (true, ["stored 7 false", "stored 8 false"])]
        {
            let mut pipeline = start(1);
            assert_eq!(actions(&mut pipeline), ["await 0"]);
            pipeline.is_abandoned = has_timed_out;
            pipeline.resolve(0, true);
            assert_eq!(actions(&mut pipeline), expected);
        }
    }

    #[test]
    fn fence_keeps_publications_from_overtaking_a_failed_one() {
        let mut pipeline = Pipeline { fence: Some(Rc::default()), ..Pipeline::default() };
        publish(&mut pipeline, Qos::AtLeastOnce, true, 7);
        publish(&mut pipeline, Qos::AtLeastOnce, false, 8);
        pipeline.confirm(2, true);
        pipeline.resolve(0, false);
        assert_eq!(actions(&mut pipeline), ["stored 7 false", "stored 8 false"]);
    }

    #[test]
    fn rejected_publication_frees_its_identifier_and_fails_its_repetition() {
        let mut pipeline = Pipeline { is_resumable: true, ..Pipeline::default() };
        publish(&mut pipeline, Qos::ExactlyOnce, false, 7);
        pipeline.repeat(7);
        assert!(actions(&mut pipeline).is_empty());
        pipeline.confirm(1, false);
        assert_eq!(actions(&mut pipeline), ["stored 7 false", "stored 7 false"]);
        assert!(pipeline.reserved.is_empty());
    }

    #[test]
    fn arbitrary_packets_and_results_are_answered_once_and_in_order() {
        for seed in 0..100 {
            println!("seed {seed}");
            let mut random = fastrand::Rng::with_seed(seed);
            let mut pipeline = Pipeline {
                is_resumable: random.bool(),
                inherited: PartitionSet::all(4),
                fence: random.bool().then(Rc::default),
                ..Pipeline::default()
            };
            let (mut published, mut requests, mut unanswered) = (0, Vec::new(), VecDeque::new());
            for step in 0..1_500 {
                let (packet_id, is_stored, retain) = (random.u16(1..5), random.u8(..20) > 0, random.bool());
                let qos = random.choice([Qos::AtMostOnce, Qos::AtLeastOnce, Qos::ExactlyOnce]).unwrap();
                // The client stops sending, so that the pipeline drains.
                match random.u8(if step < 300 { 0..8 } else { 3..8 }) {
                    0 => {
                        pipeline.release(packet_id);
                        unanswered.push_back(packet_id);
                    }
                    1 | 2 if qos == Qos::ExactlyOnce && pipeline.reserved.contains(&packet_id) => {
                        pipeline.repeat(packet_id);
                        unanswered.push_back(packet_id);
                    }
                    1 | 2 => {
                        let number = pipeline.publish(
                            Arc::new(Publication { qos, retain, ..Publication::default() }),
                            packet_id,
                        );
                        published += 1;
                        requests.extend(retain.then_some(number));
                        unanswered.extend((qos > Qos::AtMostOnce).then_some(packet_id));
                    }
                    3 => pipeline.confirm(random.u64(pipeline.confirmed..=published), is_stored),
                    _ if requests.is_empty() => {}
                    _ => pipeline.resolve(requests.swap_remove(random.usize(..requests.len())), is_stored),
                }
                while let Some(action) = pipeline.next_action(|_| PartitionSet::only(step % 8)) {
                    match action {
                        Action::Send(number, ..)
                        | Action::Relay(number, ..)
                        | Action::AwaitLanes(number, _)
                        | Action::Release(number, _) => requests.push(number),
                        Action::Respond(
                            Event::Published { packet_id, .. } | Event::Completed { packet_id, .. },
                        ) => {
                            assert_eq!(unanswered.pop_front(), Some(packet_id));
                        }
                        Action::Close => assert!(unanswered.pop_front().is_some()),
                        Action::CountDiscard => {}
                        Action::Respond(other) => panic!("unexpected {other:?}"),
                    }
                }
            }
            assert!(pipeline.is_empty() && unanswered.is_empty());
        }
    }
}
