//! Disruptive clients, which pipeline long polls and huge fetches, never read the responses, and disconnect
//! abruptly.
//!
//! Their responses are not verified. Other clients must be unaffected, and the broker must release all of
//! their resources once they are gone.

use std::time::Duration;

use bytes::Bytes;
use reactor::sim::Random;
use reactor::{Shutdown, TcpStream};
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::metadata::MetadataRequest;
use wire::kafka::{Str, frame};

use super::consumer::FETCH_VERSION;
use super::{pause, pick_partition};
use crate::history::Shared;

/// Maximum time that a client stays connected.
const MAX_CONNECTION_TIME: Duration = Duration::from_secs(3600);
/// How often a client checks whether the run is over.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) async fn run(shared: Shared, index: u64) {
    let random = shared.random(&format!("crowd-{index}"));
    while !shared.is_over() {
        let connection_time = *random.pick(&[Duration::ZERO, Duration::from_millis(20), MAX_CONNECTION_TIME]);
        let connected_at = reactor::now();
        if let Ok(stream) = TcpStream::connect(shared.address).await {
            // The connection may be lost when the broker goes down.
            let sent = reactor::timeout(POLL_INTERVAL, stream.send(vec![requests(&shared, &random)])).await;
            if sent.is_ok() && random.one_in(3) {
                let _ = stream.shutdown(Shutdown::Write);
            }
            while connected_at.elapsed() < connection_time && !shared.is_over() {
                reactor::sleep(POLL_INTERVAL.min(connection_time)).await;
            }
        }
        pause(&random, 30_000).await;
    }
    shared.disruptive_clients.set(shared.disruptive_clients.get() - 1);
}

/// Runs a client that only waits, with one large long poll that can never be satisfied.
pub(crate) async fn run_long_poller(shared: Shared, index: u64) {
    let random = shared.random(&format!("waiting-{index}"));
    while !shared.is_over() {
        pause(&random, 20_000).await;
        let Some((topic, partition)) = pick_partition(&shared, &random) else { continue };
        let fetch_partition = FetchPartition { partition, partition_max_bytes: 1, ..Default::default() };
        let topic_id = shared.history().topics[topic].id;
        let topics =
            vec![FetchTopic { topic_id, partitions: vec![fetch_partition; 400], ..Default::default() }];
        let (max_wait_ms, min_bytes) = (i32::MAX, i32::MAX);
        let poll = FetchRequest { max_wait_ms, min_bytes, topics, ..Default::default() };
        let poll = frame::request(FETCH_VERSION, 1, Some(&Str::from_static("waiting")), &poll);
        let Ok(stream) = TcpStream::connect(shared.address).await else { continue };
        if stream.send(vec![poll.into_contiguous()]).await.is_err() {
            continue;
        }
        // Wait until the broker responds or the connection is lost.
        while !shared.is_over() && reactor::timeout(POLL_INTERVAL, stream.recv()).await.is_err() {}
    }
    shared.disruptive_clients.set(shared.disruptive_clients.get() - 1);
}

/// Encodes a few pipelined requests.
fn requests(shared: &Shared, random: &Random) -> Bytes {
    let mut all = Vec::new();
    for id in 0..random.range(1..6) as i32 {
        let name = Str::from_static("crowd");
        let request = if random.one_in(4) {
            frame::request(9, id, Some(&name), &MetadataRequest { topics: None, ..Default::default() })
        } else {
            frame::request(FETCH_VERSION, id, Some(&name), &fetch(shared, random))
        };
        all.extend_from_slice(&request.into_contiguous());
    }
    all.into()
}

/// Builds a fetch that lists a few partitions many times, and asks either for all of their data or for more
/// than will ever exist.
fn fetch(shared: &Shared, random: &Random) -> FetchRequest {
    let mut topics = Vec::new();
    for _ in 0..random.range(1..4) {
        let Some((topic, partition)) = pick_partition(shared, random) else { continue };
        let fetch_partition =
            FetchPartition { partition, partition_max_bytes: 1 << 20, ..Default::default() };
        let topic_id = shared.history().topics[topic].id;
        let partitions = vec![fetch_partition; random.range(1..300) as usize];
        topics.push(FetchTopic { topic_id, partitions, ..Default::default() });
    }
    FetchRequest {
        max_wait_ms: i32::MAX,
        min_bytes: *random.pick(&[1, i32::MAX]),
        max_bytes: i32::MAX,
        session_epoch: *random.pick(&[-1, 0]),
        topics,
        ..Default::default()
    }
}
