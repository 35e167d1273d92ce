//! Encodes and decodes consumer group subscriptions and assignments (Kafka's `ConsumerProtocol`, version 0),
//! and implements the range assignor for one topic.

use bytes::Bytes;
use wire::kafka::consumer_protocol::{self, Assignment, NamedPartitions, Subscription};
use wire::kafka::{DecodeError, Str};

/// The most memory that a decoded subscription or assignment may use.
const DECODED_BYTES_MAX: usize = 16 << 20;

/// Encodes a subscription to one topic.
pub(crate) fn encode_subscription(topic: &str) -> Bytes {
    consumer_protocol::encode(
        &Subscription { topics: vec![topic.into()], user_data: None, ..Default::default() },
        0,
    )
}

/// Decodes the topics of a subscription.
pub(crate) fn decode_topics(bytes: Bytes) -> Result<Vec<Str>, DecodeError> {
    Ok(consumer_protocol::decode::<Subscription>(bytes, DECODED_BYTES_MAX)?.topics)
}

/// Encodes an assignment of partitions of one topic.
pub(crate) fn encode_assignment(topic: &str, partitions: &[i32]) -> Bytes {
    let assigned = NamedPartitions { topic: topic.into(), partitions: partitions.to_vec() };
    let topics = if partitions.is_empty() { Vec::new() } else { vec![assigned] };
    consumer_protocol::encode(&Assignment { topics, user_data: None }, 0)
}

/// Decodes an assignment. A member that the leader left out gets no bytes, which is an empty assignment.
pub(crate) fn decode_assignment(bytes: Bytes) -> Result<Assignment, DecodeError> {
    if bytes.is_empty() {
        return Ok(Assignment::default());
    }
    consumer_protocol::decode(bytes, DECODED_BYTES_MAX)
}

/// Decodes the partitions of `topic` from an assignment.
pub(crate) fn decode_partitions(bytes: Bytes, topic: &str) -> Result<Vec<i32>, DecodeError> {
    let topics = decode_assignment(bytes)?.topics.into_iter();
    Ok(topics.filter(|assigned| assigned.topic == topic).flat_map(|assigned| assigned.partitions).collect())
}

/// Assigns partitions `0..count` to the members in contiguous ranges, as evenly as possible, in member ID
/// order.
pub(crate) fn assign_ranges(count: i32, mut members: Vec<String>) -> Vec<(String, Vec<i32>)> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscriptions_and_assignments_round_trip() {
        assert_eq!(decode_topics(encode_subscription("orders")).unwrap(), [Str::from("orders")]);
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
