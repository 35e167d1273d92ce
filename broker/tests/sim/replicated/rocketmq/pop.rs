//! POP consumers, which read the messages with the tag [`TAG`] in an unordered group and in an orderly one.
//!
//! Every such message must be acknowledged in the end. None may be delivered during its invisible time or after a
//! confirmed acknowledgement, nor in the orderly group before the earlier messages of its producer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use reactor::Instant;
use wire_rocketmq::{Fields, decode_stored, request_code, response_code};

use super::{Application, SECOND, TOPIC, pause};

/// The names of the groups.
pub(super) const GROUPS: [&str; 2] = ["unordered", ORDERLY];
const ORDERLY: &str = "fifo";
const TAG: &str = "popped";
/// The invisible time of a pop. It exceeds the timeout of a response.
const SHORT_LOCK: Duration = Duration::from_secs(5);
/// The invisible time after a change. It outlasts a failover.
const LONG_LOCK: Duration = Duration::from_secs(15);

/// The deliveries and acknowledgements of one group, by offset.
#[derive(Default)]
pub(super) struct GroupHistory {
    invisible_until: BTreeMap<i64, Instant>,
    ack_sent: BTreeSet<i64>,
    ack_confirmed_at: BTreeMap<i64, Instant>,
}

/// Returns the properties of the message with this body.
pub(super) fn properties(body: &str) -> String {
    let tag = if key_of(body.as_bytes()).is_some() { TAG } else { "other" };
    format!("TAGS\u{1}{tag}\u{2}__SHARDINGKEY\u{1}{}\u{2}", body.split(' ').next().unwrap())
}

/// Returns the producer of a message that has the tag, which every tenth one does.
fn key_of(body: &[u8]) -> Option<&[u8]> {
    body.split(|byte| *byte == b' ').next().filter(|_| body.ends_with(b"0"))
}

impl Application {
    /// Pops until the faults have ended and the group has acknowledged every known message.
    pub(super) async fn pop(mut self, group: &'static str) {
        while !self.workload.is_draining() || self.has_unacknowledged(group) {
            let fields = Fields::default()
                .with("consumerGroup", group)
                .with("topic", TOPIC)
                .with("queueId", -1)
                .with("maxMsgNums", 8)
                .with("invisibleTime", SHORT_LOCK.as_millis())
                .with("pollTime", 1_000)
                .with("initMode", 0)
                .with("exp", TAG)
                .with("order", group == ORDERLY);
            let sent_at = reactor::now();
            let Some(mut popped) = self.call(request_code::POP_MESSAGE, fields, "").await else { continue };
            if popped.code == response_code::POLLING_FULL {
                pause(&self.random, 200_000).await;
            }
            let mut offsets = Vec::new();
            while !popped.body.is_empty() {
                let size = popped.body.clone().get_u32() as usize;
                let message = popped.body.split_to(size);
                let offset = message.slice(20..).get_i64();
                self.check_delivery(group, offset, &decode_stored(message).unwrap().body, sent_at);
                offsets.push(offset);
            }
            for offset in offsets {
                self.settle(group, offset, &popped.fields).await;
            }
        }
    }

    fn has_unacknowledged(&self, group: &'static str) -> bool {
        let history = &mut *self.workload.history.borrow_mut();
        let confirmed = &history.pops.entry(group).or_default().ack_confirmed_at;
        history.bodies.iter().any(|(offset, body)| key_of(body).is_some() && !confirmed.contains_key(offset))
    }

    fn check_delivery(&self, group: &'static str, offset: i64, body: &Bytes, sent_at: Instant) {
        self.observe(offset, body);
        let fail = |reason: &str| self.workload.fail(&format!("group {group} got offset {offset} {reason}"));
        let history = &mut *self.workload.history.borrow_mut();
        let seen = history.pops.entry(group).or_default();
        let mut earlier = history.bodies.range(..offset).filter(|(_, other)| key_of(other) == key_of(body));
        if key_of(body).is_none() {
            fail("without its tag");
        } else if seen.ack_confirmed_at.get(&offset).is_some_and(|at| *at < sent_at) {
            fail("after its acknowledgement");
        } else if seen.invisible_until.get(&offset).is_some_and(|until| reactor::now() + SECOND < *until) {
            fail("during its invisible time");
        } else if group == ORDERLY && earlier.any(|(other, _)| !seen.ack_sent.contains(other)) {
            fail("before an earlier message of its key");
        }
        let is_repeated = seen.invisible_until.insert(offset, sent_at + SHORT_LOCK).is_some();
        self.workload.count("pops repeated", is_repeated.into());
    }

    /// Acknowledges a message, or sometimes leaves it to the end of a short or long lock. `lock` is the pop's response.
    async fn settle(&mut self, group: &'static str, offset: i64, lock: &Fields) {
        let [time, duration, nonce] =
            ["popTime", "invisibleTime", "reviveQid"].map(|it| lock.text(it).unwrap());
        let fields = Fields::default()
            .with("consumerGroup", group)
            .with("topic", TOPIC)
            .with("queueId", 0)
            .with("offset", offset)
            .with("extraInfo", format!("{offset} {time} {duration} {nonce} 0 broker-a 0 {offset}"));
        match self.random.below(32) {
            0 if !self.workload.is_draining() => {}
            1 if !self.workload.is_draining() => {
                let (fields, sent_at) = (fields.with("invisibleTime", LONG_LOCK.as_millis()), reactor::now());
                let changed = self.call(request_code::CHANGE_MESSAGE_INVISIBLETIME, fields, "").await;
                if changed.is_some_and(|response| response.code == response_code::SUCCESS) {
                    self.record(group, |seen| seen.invisible_until.insert(offset, sent_at + LONG_LOCK));
                    self.workload.count("long locks", 1);
                }
            }
            _ => {
                self.record(group, |seen| seen.ack_sent.insert(offset));
                let code = loop {
                    if let Some(response) = self.call(request_code::ACK_MESSAGE, fields.clone(), "").await {
                        break response.code;
                    }
                };
                if code == response_code::SUCCESS {
                    self.record(group, |seen| *seen.ack_confirmed_at.entry(offset).or_insert(reactor::now()));
                }
            }
        }
    }

    fn record<T>(&self, group: &'static str, change: impl FnOnce(&mut GroupHistory) -> T) {
        change(self.workload.history.borrow_mut().pops.entry(group).or_default());
    }
}
