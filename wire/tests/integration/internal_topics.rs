//! Pins the stored form of the records of `__consumer_offsets` and `__transaction_state`, with Corelane's extensions.

use ::golden::assert_bytes;
use wire::kafka::Uuid;
use wire::kafka::consumer_group_records::{
    ClassicMember, ClassicProtocol, CurrentValue, GroupRecordKey, GroupValue, MemberProtocol, MemberValue,
    QueuesValue, RegexValue, StreamsMember, TargetEpochValue, TargetValue, TopicPartitions,
};
use wire::kafka::consumer_offsets::{GroupMetadataValue, MemberMetadata, OffsetCommitValue, encode_value};
use wire::kafka::streams_group_heartbeat::{Endpoint, KeyValue};
use wire::kafka::transaction_state::{PartitionsSchema, TransactionLogValue};

#[test]
fn offsets_and_classic_groups_keep_their_format() {
    let offset = OffsetCommitValue {
        offset: 1,
        leader_epoch: 2,
        metadata: "note".into(),
        commit_timestamp: 3,
        expire_timestamp: 4,
        topic_id: Uuid([5; 16]),
        expire_timestamp_tagged: 6,
        rank: 7,
    };
    let member = MemberMetadata {
        member_id: "member".into(),
        group_instance_id: Some("instance".into()),
        client_id: "client".into(),
        client_host: "host".into(),
        rebalance_timeout: 1,
        session_timeout: 2,
        subscription: "subscription".into(),
        assignment: "assignment".into(),
    };
    let group = GroupMetadataValue {
        protocol_type: "consumer".into(),
        generation: 3,
        protocol: Some("range".into()),
        leader: Some("member".into()),
        current_state_timestamp: 4,
        members: vec![member],
    };
    assert_bytes!("classic_group", [encode_value(&offset, 4), encode_value(&group, 3)]);
}

#[test]
fn consumer_share_and_streams_groups_keep_their_format() {
    use GroupRecordKey::{Current, Group, Member, Queues, Regex, Target, TargetEpoch, Topology};
    let name = || "name".into();
    let keys = [
        Group,
        Member(name()),
        TargetEpoch,
        Target(name()),
        Current(name()),
        Regex(name()),
        Queues(name()),
        Topology,
    ];
    assert_bytes!("group_keys", keys.map(|key| key.encode(&"group".into())));

    let protocols = vec![ClassicProtocol { name: "range".into(), metadata: "metadata".into() }];
    let streams = StreamsMember {
        topology_epoch: 1,
        process_id: "process".into(),
        user_endpoint: Some(Endpoint { host: "endpoint".into(), port: 2 }),
        client_tags: vec![KeyValue { key: "key".into(), value: "value".into() }],
    };
    let member = MemberValue {
        instance_id: Some("instance".into()),
        rack_id: Some("rack".into()),
        client_id: "client".into(),
        client_host: "host".into(),
        subscribed_topic_names: vec![name()],
        subscribed_topic_regex: Some(".*".into()),
        rebalance_timeout_ms: 3,
        server_assignor: Some("uniform".into()),
        protocol: MemberProtocol::Classic(ClassicMember { session_timeout_ms: 4, protocols }),
        streams: Some(streams),
    };
    let topic_id = Uuid([9; 16]);
    let topics = |index| vec![TopicPartitions { topic_id, partitions: vec![index], epochs: Some(vec![8]) }];
    let current =
        CurrentValue { epoch: 4, previous_epoch: 3, state: 1, assigned: topics(5), revoking: topics(6) };
    let values = [
        encode_value(&GroupValue { epoch: 3, metadata_hash: 4, group_type: 2 }, 0),
        encode_value(&member, 0),
        encode_value(&TargetEpochValue { epoch: 1, timestamp: 2 }, 0),
        encode_value(&TargetValue { topics: topics(1) }, 0),
        encode_value(&current, 0),
        encode_value(&RegexValue { topics: vec![name()], version: 1, timestamp: 2 }, 0),
        encode_value(&QueuesValue { topic_id, states: vec![1, 2] }, 0),
    ];
    assert_bytes!("group_values", values);
}

#[test]
fn transaction_state_keeps_its_format() {
    let value = TransactionLogValue {
        producer_id: 1,
        producer_epoch: 2,
        transaction_timeout_ms: 3,
        transaction_status: 4,
        transaction_partitions: Some(vec![PartitionsSchema {
            topic: "orders".into(),
            partition_ids: vec![5],
        }]),
        transaction_last_update_timestamp_ms: 6,
        transaction_start_timestamp_ms: 7,
        previous_producer_id: 8,
        next_producer_id: 9,
        client_transaction_version: 10,
        previous_producer_epoch: 11,
    };
    assert_bytes!("transaction_state", [encode_value(&value, 1)]);
}
