//! A client that commits increasing offsets for one group while the broker crashes and restarts.
//!
//! It uses the wire protocol directly. The `rdkafka` crate does not report the result of an asynchronous
//! commit, and both a synchronous commit and closing the consumer block while a commit is pending for a
//! broker that is down.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use testkit::eventually;
use testkit::records::TIMEOUT;
use wire::kafka::Request;
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic};
use wire_client::Client;

const GROUP: &str = "committer";

/// Commits offsets, and tracks the last one attempted and the last one acknowledged.
pub struct Committer {
    bootstrap: String,
    topic: &'static str,
    connection: Option<Client>,
    attempted: i64,
    acked: i64,
}

impl Committer {
    pub fn new(bootstrap: &str, topic: &'static str) -> Self {
        Self { bootstrap: bootstrap.to_owned(), topic, connection: None, attempted: 0, acked: -1 }
    }

    /// Sends a request and returns the response, or `None` if the broker is down.
    fn call<R: Request>(&mut self, version: i16, request: &R) -> Option<R::Response> {
        let connect = || Client::connect(&self.bootstrap, "committer", TIMEOUT).ok();
        let mut connection = self.connection.take().or_else(connect)?;
        let response = match connection.call(version, request) {
            Err(wire_client::Error::Io(_)) => return None,
            response => response.unwrap(),
        };
        self.connection = Some(connection);
        Some(response)
    }

    /// Commits the next offset and returns whether the commit was acknowledged.
    fn commit(&mut self) -> bool {
        self.attempted += 1;
        let partitions =
            vec![OffsetCommitRequestPartition { committed_offset: self.attempted, ..Default::default() }];
        let topics =
            vec![OffsetCommitRequestTopic { name: self.topic.into(), partitions, ..Default::default() }];
        let request = OffsetCommitRequest {
            group_id: GROUP.into(),
            generation_id_or_member_epoch: -1,
            topics,
            ..Default::default()
        };
        if self.call(8, &request).is_some_and(|response| response.topics[0].partitions[0].error_code == 0) {
            self.acked = self.attempted;
        } else {
            self.call(3, &FindCoordinatorRequest { key: GROUP.into(), ..Default::default() });
        }
        self.acked == self.attempted
    }

    /// Retries until a commit succeeds, so that there is an offset to lose from the first round on.
    pub fn commit_until_acked(&mut self) {
        eventually("an offset is committed", || self.commit());
    }

    /// Commits one offset at a time and stops at the first failure, because a later commit would mask a lost
    /// one.
    pub fn run(&mut self, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) && self.commit() {
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Checks that the committed offset is the last acknowledged one or a later attempt, and that the group
    /// can still commit.
    pub fn check(&mut self) {
        let topics =
            Some(vec![OffsetFetchRequestTopic { name: self.topic.into(), partition_indexes: vec![0] }]);
        let (request, mut found) =
            (OffsetFetchRequest { group_id: GROUP.into(), topics, ..Default::default() }, None);
        eventually("the committed offset is returned", || {
            found = self.call(7, &request).filter(|response| response.error_code == 0);
            found.is_some()
        });
        let (offset, expected) =
            (found.unwrap().topics[0].partitions[0].committed_offset, self.acked..=self.attempted);
        assert!(
            expected.contains(&offset),
            "committed offset is {offset}, expected acknowledged..=attempted ({expected:?})"
        );
        self.commit_until_acked();
    }

    pub fn acked(&self) -> i64 {
        self.acked
    }
}
