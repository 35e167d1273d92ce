use std::collections::VecDeque;

use bytes::BytesMut;
use fastrand::Rng;

use super::*;
use crate::framing::take_frame;
use crate::testing::{extreme, for_each_seed};

const CHANNEL: u16 = 7;
const PAYLOAD_BYTES: usize = FRAME_BYTES_MIN - TRANSFER_OVERHEAD_BYTES;

#[derive(Default)]
struct Wire(RefCell<OutputBuffer>);

impl FrameOutput for Wire {
    fn put_message(&self, _body: &[u8], encode: impl FnOnce(&mut OutputBuffer, Option<&Bytes>)) {
        encode(&mut self.0.borrow_mut(), None);
    }
}

impl Wire {
    /// Removes the written frames, none of which may exceed the client's `max-frame-size` (section 2.7.1).
    fn take(&self) -> Vec<(Transfer, Bytes)> {
        let (mut input, mut transfers) = (BytesMut::from(&self.0.take().encoded[..]), Vec::new());
        while let Some((frame, _)) = take_frame(&mut input, FRAME_BYTES_MIN).unwrap() {
            let Some(Performative::Transfer(transfer)) = frame.body else { panic!("expected a transfer") };
            assert_eq!(frame.channel, CHANNEL);
            transfers.push((transfer, frame.payload));
        }
        assert!(input.is_empty());
        transfers
    }
}

fn window(incoming_window: u32) -> Window {
    Window::new(CHANNEL, FRAME_BYTES_MIN, &Begin { incoming_window, ..Begin::default() })
}

fn flow(next_incoming_id: Option<u32>, incoming_window: u32) -> Flow {
    Flow { next_incoming_id, incoming_window, ..Flow::default() }
}

/// Section 2.5.6: the window is `next-incoming-id + incoming-window - next-outgoing-id`, and an absent
/// `next-incoming-id` stands for the initial outgoing ID.
#[test]
fn frames_in_flight_use_up_the_window() {
    let (window, wire) = (window(5), Wire::default());
    window.start_delivery(0, false, [b"", &[0; 3 * PAYLOAD_BYTES], b""], &wire);
    for (received, size, expected) in
        [(Some(1), 5, 3), (None, 5, 2), (Some(0), 2, 0), (Some(3), u32::MAX, u32::MAX)]
    {
        window.update(&flow(received, size), &wire).unwrap();
        assert_eq!(window.frames.get(), expected);
    }
}

/// Section 2.8.17.
#[test]
fn flow_ahead_of_the_sent_frames_is_a_window_violation() {
    let window = window(0);
    let failure = window.update(&flow(Some(1), 10), &Wire::default()).unwrap_err();
    assert_eq!(failure.error.condition.as_str(), condition::WINDOW_VIOLATION);
    assert!(!window.is_open());
}

/// Section 2.6.14: all frames of a delivery but the last have `more`.
#[test]
fn interrupted_delivery_continues_when_the_window_opens() {
    let (window, wire) = (window(1), Wire::default());
    assert_eq!(window.start_delivery(3, false, [b"ab", &[0; PAYLOAD_BYTES], b"c"], &wire), (0, 3));
    assert!(wire.take()[0].0.more && window.has_remainder(3) && !window.has_remainder(4));
    assert_eq!(window.update(&flow(Some(1), 1), &wire).unwrap(), 3);
    let (last, payload) = wire.take().remove(0);
    assert_eq!((last.delivery_id, last.more, &payload[..]), (Some(0), false, &b"\0\0c"[..]));
}

/// Section 2.5.6: the broker's `next-incoming-id` starts at the `next-outgoing-id` of the client's `begin`.
#[test]
fn incoming_id_wraps_around() {
    let window = Window::new(0, FRAME_BYTES_MIN, &Begin { next_outgoing_id: u32::MAX, ..Begin::default() });
    window.count_transfer();
    assert_eq!(window.complete(Flow::default()).next_incoming_id, Some(0));
}

/// A session whose counters do not wrap around.
struct Model {
    sent: u64,
    /// The first transfer ID that the client does not accept.
    limit: u64,
    next_delivery: u64,
    /// The frames that were not sent yet: their handle, delivery ID and payload.
    unsent: VecDeque<(u32, u32, Vec<u8>)>,
}

impl Model {
    fn unsent_bytes(&self) -> usize {
        self.unsent.iter().map(|(_, _, payload)| payload.len()).sum()
    }

    /// Checks that exactly the frames within the window were written.
    fn expect_frames(&mut self, wire: &Wire) {
        let mut written = wire.take().into_iter();
        while self.sent < self.limit
            && let Some((handle, id, expected)) = self.unsent.pop_front()
        {
            let (transfer, payload) = written.next().expect("a frame within the window is missing");
            let more = !self.unsent.is_empty();
            assert_eq!((transfer.handle, transfer.delivery_id, transfer.more), (handle, Some(id), more));
            assert_eq!(payload, expected);
            self.sent += 1;
        }
        assert!(written.next().is_none(), "a frame exceeds the window");
    }

    fn deliver(&mut self, window: &Window, wire: &Wire, handle: u32, rng: &mut Rng) {
        let mut message =
            vec![0; rng.usize(1..4) * PAYLOAD_BYTES - rng.usize(..2) * rng.usize(..PAYLOAD_BYTES)];
        rng.fill(&mut message);
        let (prefix, rest) = message.split_at(rng.usize(..=message.len()));
        let (body, suffix) = rest.split_at(rng.usize(..=rest.len()));
        let started = window.start_delivery(handle, rng.bool(), [prefix, body, suffix], wire);
        let id = self.next_delivery as u32;
        self.next_delivery += 1;
        self.unsent.extend(message.chunks(PAYLOAD_BYTES).map(|chunk| (handle, id, chunk.to_vec())));
        self.expect_frames(wire);
        assert_eq!(started, (id, self.unsent_bytes()));
    }

    fn flow(&mut self, window: &Window, wire: &Wire, rng: &mut Rng) {
        let size = if rng.u8(..5) == 0 { extreme(rng) } else { rng.u32(..6) };
        let in_flight = if rng.u8(..5) == 0 { extreme(rng) } else { rng.u32(..3) };
        let (received, before) = (self.sent - u64::from(in_flight), self.unsent_bytes());
        let result = window.update(&flow(Some(received as u32), size), wire);
        assert_eq!(result.is_ok(), in_flight < 1 << 31);
        if result.is_ok() {
            self.limit = received + u64::from(size);
        }
        self.expect_frames(wire);
        assert_eq!(result.unwrap_or(0), before - self.unsent_bytes());
    }
}

#[test]
fn arbitrary_flows_release_exactly_the_frames_within_the_window() {
    for_each_seed(20, |rng| {
        let (window, wire) = (window(0), Wire::default());
        let (sent, next_delivery) = ((1 << 32) + u64::from(extreme(rng)), u64::from(extreme(rng)));
        window.next_outgoing_id.set(sent as u32);
        window.next_delivery_id.set(next_delivery as u32);
        let mut model = Model { sent, limit: sent, next_delivery, unsent: VecDeque::new() };
        for _ in 0..200 {
            let handle = [0, 1, u32::MAX][rng.usize(..3)];
            match rng.u8(..10) {
                0 => {
                    let is_interrupted = model.unsent.front().is_some_and(|frame| frame.0 == handle);
                    assert_eq!(window.drop_remainder(handle), is_interrupted.then(|| model.unsent_bytes()));
                    model.unsent.retain(|_| !is_interrupted);
                }
                1..6 if window.is_open() => model.deliver(&window, &wire, handle, rng),
                _ => model.flow(&window, &wire, rng),
            }
            assert_eq!(window.is_open(), model.sent < model.limit);
            assert_eq!(window.complete(Flow::default()).next_outgoing_id, model.sent as u32);
        }
    });
}
