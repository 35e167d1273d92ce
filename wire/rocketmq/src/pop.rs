//! The receipt handles of POP consumers, and the body of a batch acknowledgement.
//!
//! Clients assemble a handle themselves. Only three of its fields come from the broker, and survive a change of the
//! invisible time: `popTime`, `invisibleTime` and `reviveQid`. Clients add the first two to find the end of the lock.
//! The 64-bit *receipt* that identifies the lock consists of the low half of `popTime`, followed by `reviveQid`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::body::{read_body, text};
use crate::error::{DecodeError, parse};
use crate::fields::Fields;
use crate::json::Parser;
use crate::limits::BATCH_ACK_MESSAGES_MAX;

type Result<T> = std::result::Result<T, DecodeError>;

/// The parts of a receipt handle that identify a lock within a topic and group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Handle {
    /// The receipt of the pop, or of the latest change of the invisible time.
    pub receipt: u64,
    /// The partition's index.
    pub queue_id: i32,
    /// The message's offset.
    pub offset: i64,
}

/// Acknowledges messages of one queue that share a receipt. The names are wire names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Acknowledgement {
    /// The consumer group.
    pub group: String,
    /// The topic.
    pub topic: String,
    /// The partition's index.
    pub queue_id: i32,
    /// See [`Handle::receipt`].
    pub receipt: u64,
    /// The offsets in ascending order.
    pub offsets: Vec<i64>,
}

/// Returns a receipt for which [`lock_fields`] reports `time_ms` as `popTime`.
pub fn receipt(time_ms: i64, nonce: i32) -> u64 {
    (u64::from(time_ms as u32) << u32::BITS) | u64::from(nonce as u32)
}

/// Returns the response fields for a lock that starts at `now_ms`. Any receipt is valid: if it was not made for that
/// time, `popTime` is earlier, and `invisibleTime` is longer by the same amount.
pub fn lock_fields(receipt: u64, now_ms: i64, invisible_ms: i64) -> Fields {
    let earlier_ms = i64::from((now_ms as u32).wrapping_sub((receipt >> u32::BITS) as u32));
    Fields::default()
        .with("popTime", now_ms - earlier_ms)
        .with("invisibleTime", invisible_ms + earlier_ms)
        .with("reviveQid", receipt as i32)
}

impl Handle {
    /// Reads the field `extraInfo` of a request, and fails unless it matches the fields `queueId` and `offset`.
    pub fn decode(fields: &Fields) -> Result<Self> {
        const NAME: &str = "extraInfo";
        let text = fields.required_text(NAME)?;
        let parts: Vec<_> = text.split(' ').take(8).collect();
        let [_start, time_ms, _invisible_ms, nonce, _retry, _broker, queue_id, offset] = parts[..] else {
            return Err(DecodeError::invalid(NAME, text, "expected a receipt handle"));
        };
        let (queue_id, offset): (i32, i64) = (parse(NAME, queue_id)?, parse(NAME, offset)?);
        if queue_id != fields.required::<i32>("queueId")? || offset != fields.required::<i64>("offset")? {
            return Err(DecodeError::invalid(NAME, text, "the receipt handle is that of another message"));
        }
        Ok(Self { receipt: receipt(parse(NAME, time_ms)?, parse(NAME, nonce)?), queue_id, offset })
    }
}

impl Acknowledgement {
    /// Decodes the body of `BATCH_ACK_MESSAGE`, which may name up to [`BATCH_ACK_MESSAGES_MAX`] messages.
    pub fn decode_batch(body: &[u8]) -> Result<Vec<Self>> {
        let (mut acknowledgements, mut room) = (Vec::new(), BATCH_ACK_MESSAGES_MAX);
        read_body(body, |parser, key| match key {
            "acks" => parser.array(|parser| Self::read(parser, &mut room)).map(|all| acknowledgements = all),
            _ => parser.skip(),
        })?;
        if acknowledgements.is_empty() { Err(DecodeError::Missing("acks")) } else { Ok(acknowledgements) }
    }

    fn read(parser: &mut Parser<'_>, room: &mut usize) -> Result<Self> {
        let (mut read, mut bits) = (Self::default(), String::new());
        let (mut start, mut time_ms, mut nonce) = (0_i64, 0, 0);
        parser.object(|parser, key| {
            match key {
                "c" | "consumerGroup" => read.group = text(parser)?,
                "t" | "topic" => read.topic = text(parser)?,
                "q" | "queueId" => read.queue_id = parser.number("queueId")?,
                "so" | "startOffset" => start = parser.number("startOffset")?,
                "pt" | "popTime" => time_ms = parser.number("popTime")?,
                "rq" | "reviveQueueId" => nonce = parser.number("reviveQueueId")?,
                "b" | "bitSet" => bits = text(parser)?,
                _ => parser.skip()?,
            }
            Ok(())
        })?;
        let bytes =
            STANDARD.decode(&bits).map_err(|_| DecodeError::invalid("bitSet", &bits, "expected Base64"))?;
        for (index, byte) in (0_i64..).zip(bytes).filter(|(_, byte)| *byte != 0) {
            for bit in (0..8_i64).filter(|bit| (byte >> bit) & 1 == 1) {
                let too_many = DecodeError::Malformed("the batch acknowledges too many messages");
                *room = room.checked_sub(1).ok_or(too_many)?;
                read.offsets.push(start.saturating_add(8 * index + bit));
            }
        }
        read.receipt = receipt(time_ms, nonce);
        if read.offsets.is_empty() { Err(DecodeError::Missing("bitSet")) } else { Ok(read) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: i64 = 1_800_000_000_000;

    #[test]
    fn every_receipt_survives_its_handle_and_keeps_the_end_of_the_lock() {
        for token in [receipt(NOW_MS, 7), receipt(NOW_MS + 1, -1), 0, u64::MAX] {
            let fields = lock_fields(token, NOW_MS, 500);
            let [time_ms, invisible_ms, nonce] =
                ["popTime", "invisibleTime", "reviveQid"].map(|name| fields.required::<i64>(name).unwrap());
            assert_eq!(time_ms + invisible_ms, NOW_MS + 500);
            assert_eq!(time_ms == NOW_MS, nonce == 7);
            let handle = format!("3 {time_ms} {invisible_ms} {nonce} 0 broker-a 2 9 77");
            let request = Fields::default().with("extraInfo", handle).with("queueId", 2);
            let expected = Handle { receipt: token, queue_id: 2, offset: 9 };
            assert_eq!(Handle::decode(&request.clone().with("offset", 9)), Ok(expected));
            assert!(Handle::decode(&request.with("offset", 8)).is_err());
        }
    }

    #[test]
    fn batch_has_a_bit_for_each_offset() {
        let decode = |bits: &str| {
            let ack =
                format!(r#"{{"b":"{bits}","c":"g","it":5,"pt":6,"q":1,"r":"0","rq":7,"so":10,"t":"t"}}"#);
            Acknowledgement::decode_batch(format!(r#"{{"acks":[{ack}],"brokerName":"b"}}"#).as_bytes())
        };
        let (group, topic, offsets) = ("g".to_owned(), "t".to_owned(), vec![10, 12, 19]);
        let expected = Acknowledgement { group, topic, queue_id: 1, receipt: receipt(6, 7), offsets };
        assert_eq!(decode("BQI="), Ok(vec![expected]));
        for invalid in ["", "?", &"////".repeat(BATCH_ACK_MESSAGES_MAX)] {
            assert!(decode(invalid).is_err());
        }
    }
}
