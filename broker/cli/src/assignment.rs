//! Encodes and decodes consumer group subscriptions and assignments (Kafka's `ConsumerProtocol`, version 0),
//! and implements the range assignor for one topic.

use bytes::Bytes;
use wire::kafka::{DecodeError, Reader, Writer};

/// Encodes a subscription to one topic.
pub(super) fn encode_subscription(topic: &str) -> Bytes {
    let mut writer = Writer::new();
    writer.put_i16(0);
    writer.put_i32(1);
    put_string(&mut writer, topic);
    writer.put_i32(-1);
    writer.finish().into_contiguous()
}

/// Decodes the topics of a subscription. Works for any version, because later versions only append fields.
pub(super) fn decode_topics(bytes: Bytes) -> Result<Vec<String>, DecodeError> {
    let mut reader = Reader::new(bytes);
    reader.i16()?;
    let count = reader.i32()?;
    (0..count).map(|_| read_string(&mut reader)).collect()
}

/// Encodes an assignment of partitions of one topic.
pub(super) fn encode_assignment(topic: &str, partitions: &[i32]) -> Bytes {
    let mut writer = Writer::new();
    writer.put_i16(0);
    writer.put_i32(i32::from(!partitions.is_empty()));
    if !partitions.is_empty() {
        put_string(&mut writer, topic);
        writer.put_i32(partitions.len() as i32);
        for partition in partitions {
            writer.put_i32(*partition);
        }
    }
    writer.put_i32(-1);
    writer.finish().into_contiguous()
}

/// Decodes the partitions of `topic` from an assignment.
pub(super) fn decode_partitions(bytes: Bytes, topic: &str) -> Result<Vec<i32>, DecodeError> {
    let mut assigned = Vec::new();
    if bytes.is_empty() {
        return Ok(assigned);
    }
    let mut reader = Reader::new(bytes);
    reader.i16()?;
    for _ in 0..reader.i32()? {
        let name = read_string(&mut reader)?;
        for _ in 0..reader.i32()? {
            let partition = reader.i32()?;
            if name == topic {
                assigned.push(partition);
            }
        }
    }
    Ok(assigned)
}

/// Assigns partitions `0..count` to the members in contiguous ranges, as evenly as possible, in member ID
/// order.
pub(super) fn assign_ranges(count: i32, mut members: Vec<String>) -> Vec<(String, Vec<i32>)> {
    members.sort();
    let member_count = members.len().max(1) as i32;
    let (per_member, extra) = (count / member_count, count % member_count);
    let mut next = 0;
    let assign = |(index, member): (usize, String)| {
        let length = per_member + i32::from((index as i32) < extra);
        let partitions = (next..next + length).collect();
        next += length;
        (member, partitions)
    };
    members.into_iter().enumerate().map(assign).collect()
}

fn put_string(writer: &mut Writer, text: &str) {
    writer.put_i16(text.len() as i16);
    writer.put_slice(text.as_bytes());
}

fn read_string(reader: &mut Reader) -> Result<String, DecodeError> {
    let length = usize::try_from(reader.i16()?).map_err(|_| DecodeError::Length)?;
    Ok(String::from_utf8_lossy(&reader.slice(length)?).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscriptions_and_assignments_round_trip() {
        assert_eq!(decode_topics(encode_subscription("orders")).unwrap(), ["orders"]);
        assert_eq!(decode_partitions(encode_assignment("orders", &[1, 4]), "orders").unwrap(), [1, 4]);
        assert_eq!(
            decode_partitions(encode_assignment("orders", &[1, 4]), "other").unwrap(),
            Vec::<i32>::new()
        );
        assert_eq!(decode_partitions(encode_assignment("orders", &[]), "orders").unwrap(), Vec::<i32>::new());
        assert_eq!(decode_partitions(Bytes::new(), "orders").unwrap(), Vec::<i32>::new());
        assert!(decode_partitions(Bytes::from_static(&[0, 0, 0x7f, 0xff, 0xff, 0xff]), "x").is_err());
        assert!(decode_topics(Bytes::from_static(&[0, 0, 0x7f, 0xff, 0xff, 0xff])).is_err());
    }

    #[test]
    fn ranges_cover_every_partition_once() {
        let members = || vec!["b".to_owned(), "a".to_owned(), "c".to_owned()];
        let ranges = assign_ranges(7, members());
        assert_eq!(ranges[0], ("a".to_owned(), vec![0, 1, 2]));
        assert_eq!(ranges[2], ("c".to_owned(), vec![5, 6]));
        assert_eq!(assign_ranges(2, members())[2].1, Vec::<i32>::new());
    }
}
