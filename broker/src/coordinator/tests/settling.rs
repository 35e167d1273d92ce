//! Positions of transactions while they are held, and on their way to count.

use std::pin::pin;

use futures_util::FutureExt;
use futures_util::future::join_all;
use reactor::Builder;
use storage::StoreOptions;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};

use super::host::{open, partitions_of, until_open};
use crate::coordinator::host::GroupHost;
use crate::coordinator::hosts::Shared;
use crate::coordinator::limits::HEAVY_POSITIONS_BYTES;
use crate::coordinator::{Added, Caller, GroupPolicy, Place};
use crate::shard::transactions::{Marked, Marker, Stamp, Writer};

const WRITERS: i64 = 40;

fn positions(writer: i64) -> OffsetCommitRequest {
    let one = |partition_index| OffsetCommitRequestPartition {
        partition_index,
        committed_metadata: Some("x".repeat(4_000).into()),
        ..Default::default()
    };
    let topics = vec![OffsetCommitRequestTopic {
        name: "t".into(),
        partitions: (0..50).map(one).collect(),
        ..Default::default()
    }];
    OffsetCommitRequest {
        group_id: writer.to_string().into(),
        generation_id_or_member_epoch: -1,
        topics,
        ..Default::default()
    }
}

#[test]
fn of_those_that_a_transaction_repeats_the_newest_are_kept_in_whatever_order_they_are_read() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions::new(dir.path(), 0);
    let run = move || async move {
        let host = open(&partitions_of(options, 1).await.remove(0)).await;
        let looked = host.look(|groups, now| {
            let [old, new, refused] =
                [(); 3].map(|()| groups.hold(1, &Caller::default(), &positions(1), now).unwrap().1);
            groups.replace_held(1, &old);
            groups.replace_held(1, &new);
            groups.release(1, refused.len());
            for read in [&old, &new, &old, &new] {
                groups.hold_again(2, read);
            }
            for producer in [1, 2] {
                let mut ranks = 0..i64::MAX;
                let all: Vec<_> = (0..200).flat_map(|_| groups.some_held(producer, &mut ranks)).collect();
                assert!(all == new, "{}", all.len());
            }
        });
        looked.unwrap();
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn the_line_of_plain_commits_stays_short_however_many_commit_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions::new(dir.path(), 0);
    let run = move || async move {
        let shared = Shared::new(GroupPolicy::default(), 1 << 30, 0, None);
        let place = Place { index: 0, count: 1, added: Added::None };
        let host = GroupHost::start(partitions_of(options, 1).await.remove(0), place, shared.clone(), None);
        until_open(&host).await;
        let end = |id| {
            host.look(|groups, now| groups.hold(id, &Caller::default(), &positions(id), now))
                .unwrap()
                .unwrap();
            host.mark(
                Marker {
                    writer: Writer { id, epoch: 0 },
                    commits: true,
                    coordinator_epoch: 0,
                    stamp: Stamp(1),
                },
                None,
            )
        };
        let (mut ending, mut longest) = (pin!(join_all((0..WRITERS).map(end))), 0);
        let marked = loop {
            longest = longest.max(shared.memory.pending.used());
            match ending.as_mut().now_or_never() {
                Some(marked) => break marked,
                None => reactor::yield_now().await,
            }
        };
        assert_eq!(marked, [Marked::Committed; WRITERS as usize]);
        assert!((1..=HEAVY_POSITIONS_BYTES).contains(&longest), "{longest}");
    };
    Builder::new("test").run(run).unwrap();
}
