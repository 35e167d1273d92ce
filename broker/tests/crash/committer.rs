//! A group that commits one offset after the other while the broker dies and comes back.
//!
//! It speaks the protocol itself. The crate of librdkafka tells no outcome of a commit that is not waited for, and neither waiting nor
//! closing ends while one is left for a broker that is gone.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::header::ResponseHeader;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic};
use wire::kafka::{Message as _, Reader, Request, frame};

use crate::support::admin::eventually;
use crate::support::records::PATIENCE;

const GROUP: &str = "committer";

/// What was acknowledged, and what was tried.
pub struct Committer {
    bootstrap: String,
    topic: &'static str,
    connection: Option<TcpStream>,
    tried: i64,
    acked: i64,
}

impl Committer {
    pub fn new(bootstrap: &str, topic: &'static str) -> Self {
        Self { bootstrap: bootstrap.to_owned(), topic, connection: None, tried: 0, acked: -1 }
    }

    /// None when the broker is away.
    fn ask<R: Request>(&mut self, version: i16, request: &R) -> Option<R::Response> {
        let mut stream = self.connection.take().or_else(|| TcpStream::connect(&self.bootstrap).ok())?;
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(&frame::request(version, 0, None, request).into_contiguous()).ok()?;
        let mut length = [0; frame::LENGTH_BYTES];
        stream.read_exact(&mut length).ok()?;
        let mut answer = vec![0; frame::body_len(length, 1 << 20).unwrap()];
        stream.read_exact(&mut answer).ok()?;
        self.connection = Some(stream);
        let mut reader = Reader::new(answer.into());
        ResponseHeader::decode(&mut reader, R::API_KEY, version).unwrap();
        Some(R::Response::decode(&mut reader, version).unwrap())
    }

    /// Whether the next offset is acknowledged.
    fn commit(&mut self) -> bool {
        self.tried += 1;
        let partitions =
            vec![OffsetCommitRequestPartition { committed_offset: self.tried, ..Default::default() }];
        let topics =
            vec![OffsetCommitRequestTopic { name: self.topic.into(), partitions, ..Default::default() }];
        let request = OffsetCommitRequest {
            group_id: GROUP.into(),
            generation_id_or_member_epoch: -1,
            topics,
            ..Default::default()
        };
        if self.ask(8, &request).is_some_and(|answer| answer.topics[0].partitions[0].error_code == 0) {
            self.acked = self.tried;
        } else {
            self.ask(3, &FindCoordinatorRequest { key: GROUP.into(), ..Default::default() });
        }
        self.acked == self.tried
    }

    /// So that there is something to lose from the first round on.
    pub fn begin(&mut self) {
        eventually("an offset is committed", || self.commit());
    }

    /// One commit at a time, until the broker goes: a later one would hide that this was lost.
    pub fn run(&mut self, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) && self.commit() {
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// The group's offset is the last acknowledged one, or one that was tried after it; and the group goes on.
    pub fn check(&mut self) {
        let topics =
            Some(vec![OffsetFetchRequestTopic { name: self.topic.into(), partition_indexes: vec![0] }]);
        let (request, mut found) =
            (OffsetFetchRequest { group_id: GROUP.into(), topics, ..Default::default() }, None);
        eventually("the offset is told", || {
            found = self.ask(7, &request).filter(|answer| answer.error_code == 0);
            found.is_some()
        });
        let (offset, expected) =
            (found.unwrap().topics[0].partitions[0].committed_offset, self.acked..=self.tried);
        assert!(
            expected.contains(&offset),
            "{offset} is committed; acknowledged and tried were {expected:?}"
        );
        self.begin();
    }

    pub fn acked(&self) -> i64 {
        self.acked
    }
}
