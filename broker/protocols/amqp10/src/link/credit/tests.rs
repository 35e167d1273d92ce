use super::*;
use crate::testing::{extreme, for_each_seed};

fn flow(delivery_count: u32, link_credit: u32, drain: bool) -> Flow {
    Flow { delivery_count: Some(delivery_count), link_credit: Some(link_credit), drain, ..Flow::default() }
}

/// Section 2.6.7: the sender's credit is the receiver's `delivery-count + link-credit`, less its own `delivery-count`.
#[test]
fn deliveries_in_flight_use_up_credit_across_the_wraparound() {
    for (granted, received, sent, expected) in
        [(10, u32::MAX - 1, 2, 6), (3, u32::MAX - 1, 2, 0), (u32::MAX, 7, 8, u32::MAX - 1)]
    {
        let credit = Credit::new(sent);
        credit.on_receiver_flow(&flow(received, granted, false));
        assert_eq!(credit.remaining(), expected);
    }
}

/// Section 2.6.7: a receiver that has not seen the sender's `attach` omits the delivery count.
#[test]
fn absent_delivery_count_is_the_initial_one() {
    let (credit, early) = (Credit::new(0), Flow { link_credit: Some(5), ..Flow::default() });
    credit.on_receiver_flow(&early);
    credit.start_delivery();
    credit.on_receiver_flow(&early);
    assert_eq!(credit.remaining(), 4);
}

/// Section 2.6.7: a drain advances the delivery count by the unused credit, after all available messages.
#[test]
fn drain_returns_the_unused_credit_after_the_waiting_messages() {
    let credit = Credit::new(u32::MAX);
    credit.on_receiver_flow(&flow(u32::MAX, 10, true));
    assert_eq!(credit.take_drain_response(0), None);
    credit.finish_drain();
    assert_eq!((credit.available(1), credit.take_drain_response(1)), (0, None));
    credit.start_delivery();
    assert_eq!(credit.take_drain_response(0), Some(flow(9, 0, true)));
    assert_eq!(credit.take_drain_response(0), None);
}

/// Section 2.6.7: the sender's drain flag is the last known value of the receiver.
#[test]
fn later_flow_cancels_a_drain() {
    let credit = Credit::new(0);
    credit.on_receiver_flow(&flow(0, 10, true));
    credit.finish_drain();
    credit.on_receiver_flow(&flow(0, 10, false));
    assert_eq!((credit.take_drain_response(0), credit.available(3)), (None, 7));
}

/// Section 2.7.4: any `flow` for the link satisfies `echo`.
#[test]
fn echo_is_sent_once_and_waits_for_a_drain() {
    let credit = Credit::new(0);
    credit.request_echo();
    assert_eq!((credit.take_echo(), credit.take_echo()), (Some(flow(0, 0, false)), None));
    credit.request_echo();
    credit.on_receiver_flow(&flow(0, 2, true));
    assert_eq!(credit.take_echo(), None);
    credit.finish_drain();
    assert_eq!((credit.take_drain_response(0), credit.take_echo()), (Some(flow(2, 0, true)), None));
}

/// Section 2.6.7: the receiver counts from the sender's `initial-delivery-count`.
#[test]
fn grant_replaces_the_credit_of_a_sending_client() {
    let credit = Credit::new(u32::MAX);
    assert_eq!(credit.grant(2), flow(u32::MAX, 2, false));
    credit.start_delivery();
    assert_eq!(credit.grant(5), flow(0, 5, false));
}

/// The model has a delivery count and a delivery limit that do not wrap around.
#[test]
fn arbitrary_flows_allow_exactly_the_deliveries_below_the_limit() {
    for_each_seed(50, |rng| {
        let mut count = i64::from(extreme(rng));
        let (credit, mut limit) = (Credit::new(count as u32), count);
        let (mut owes_drain, mut is_finished, mut owes_echo) = (false, false, false);
        for _ in 0..300 {
            let waiting = rng.usize(..3);
            match rng.u8(..8) {
                0 | 1 => {
                    // A negative lag is a client that claims deliveries which were never sent.
                    let lag = if rng.u8(..5) == 0 {
                        extreme(rng).cast_signed().max(-i32::MAX)
                    } else {
                        rng.i32(0..3)
                    };
                    let granted = if rng.u8(..5) == 0 { extreme(rng) } else { rng.u32(..6) };
                    let received = count - i64::from(lag);
                    let mut flow = flow(received as u32, granted, rng.bool());
                    flow.link_credit.take_if(|_| rng.u8(..8) == 0);
                    credit.on_receiver_flow(&flow);
                    if flow.link_credit.is_some() {
                        limit = (received + i64::from(granted)).clamp(count, count + i64::from(u32::MAX));
                    }
                    (owes_drain, is_finished) = (flow.drain, false);
                }
                2 => {
                    credit.request_echo();
                    owes_echo = true;
                }
                3 if credit.is_draining() => {
                    credit.finish_drain();
                    is_finished = true;
                }
                4.. if credit.remaining() > 0 => {
                    credit.start_delivery();
                    count += 1;
                }
                _ => {}
            }
            let is_drained = is_finished && (waiting == 0 || count == limit);
            assert_eq!(credit.take_drain_response(waiting), is_drained.then(|| flow(limit as u32, 0, true)));
            if is_drained {
                (count, owes_drain, is_finished, owes_echo) = (limit, false, false, false);
            }
            let echo = flow(count as u32, (limit - count) as u32, false);
            assert_eq!(credit.take_echo(), (owes_echo && !owes_drain).then_some(echo));
            owes_echo &= owes_drain;
            assert_eq!(i64::from(credit.remaining()), limit - count);
            assert_eq!(credit.is_draining(), owes_drain && !is_finished);
            let available = if is_finished { 0 } else { (limit - count - waiting as i64).max(0) };
            assert_eq!(i64::from(credit.available(waiting)), available);
        }
    });
}
