//! Tests connection and request memory limits against the real binary: which clients wait, which are
//! disconnected, and which must be unaffected.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use testkit::admin::Admin;
use testkit::faults::Faults;
use testkit::{Broker, LONG_TIMEOUT, SetOnDrop, eventually_within, metrics, retry};
use wire::kafka::api_versions::ApiVersionsRequest;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{CreatableTopic, CreateTopicsRequest};
use wire::kafka::error_code::ErrorCode;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::header::ResponseHeader;
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::kafka::metadata::{MetadataRequest, MetadataRequestTopic};
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup};
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN, set_crc};
use wire::kafka::{Message as _, Reader, Request, Str, frame};

const TIMEOUT: Duration = Duration::from_secs(30);

fn connect(broker: &Broker) -> TcpStream {
    let stream = TcpStream::connect(broker.bootstrap()).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

/// Connects from 127.0.0.2, so that the broker sees a different client address.
fn connect_from_other_address(broker: &Broker) -> TcpStream {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
    let connected = async {
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.bind(([127, 0, 0, 2], 0).into())?;
        socket.connect(broker.bootstrap().parse().unwrap()).await?.into_std()
    };
    let stream = runtime.block_on(connected).unwrap();
    stream.set_nonblocking(false).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

fn call<R: Request>(stream: &mut TcpStream, version: i16, body: &R) -> io::Result<R::Response> {
    stream.write_all(&frame::request(version, 7, Some(&Str::from("limits")), body).into_contiguous())?;
    receive::<R>(stream, version)
}

fn receive<R: Request>(stream: &mut TcpStream, version: i16) -> io::Result<R::Response> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut response = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut response)?;
    let mut reader = Reader::new(Bytes::from(response));
    ResponseHeader::decode(&mut reader, R::API_KEY, version).unwrap();
    Ok(R::Response::decode(&mut reader, version).unwrap())
}

/// Returns whether the broker responds to a request on this connection.
fn is_served(stream: &mut TcpStream) -> bool {
    call(stream, 0, &ApiVersionsRequest::default()).is_ok()
}

fn produce_request(topic: &str, index: i32, value_bytes: usize) -> ProduceRequest {
    let mut batch = BatchBuilder::new(Codec::None);
    batch.push(&NewRecord { timestamp: 1, value: Some(&vec![7; value_bytes]), ..Default::default() });
    produce_request_with(topic, index, batch.build().unwrap())
}

fn produce_request_with(topic: &str, index: i32, batch: Bytes) -> ProduceRequest {
    let data = PartitionProduceData { index, records: Some(batch) };
    let topic = TopicProduceData { name: Str::from(topic), partition_data: vec![data], ..Default::default() };
    ProduceRequest { acks: -1, timeout_ms: 30_000, topic_data: vec![topic], ..Default::default() }
}

fn produce(stream: &mut TcpStream, topic: &str, index: i32, value_bytes: usize) {
    let response = call(stream, 9, &produce_request(topic, index, value_bytes)).unwrap();
    assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
}

fn connect_until_served(broker: &Broker) -> TcpStream {
    let served = retry(TIMEOUT, || {
        let mut stream = connect(broker);
        is_served(&mut stream).then_some(stream).ok_or(())
    });
    served.expect("no connection slot was released")
}

#[test]
fn connection_over_per_ip_limit_is_closed() {
    let broker = Broker::spawn(&["max.connections.per.ip=1", "max.connections.per.ip.overrides=127.0.0.1:3"]);
    // The harness's readiness probe may still count against the limit.
    let mut open: Vec<TcpStream> = (0..3).map(|_| connect_until_served(&broker)).collect();
    for _ in 0..5 {
        assert!(!is_served(&mut connect(&broker)), "the limit should apply across all shards");
    }
    assert!(open.iter_mut().all(is_served), "existing connections should be unaffected");
    drop(open.pop());
    open.push(connect_until_served(&broker));
    assert!(broker.log().contains("max.connections.per.ip"));
}

#[test]
fn connection_over_max_connections_waits_for_free_slot() {
    let broker = Broker::spawn(&["max.connections=2"]);
    let (mut first, mut second) = (connect_until_served(&broker), connect_until_served(&broker));
    let mut third = connect(&broker);
    third.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    let request = frame::request(0, 7, None, &ApiVersionsRequest::default()).into_contiguous();
    third.write_all(&request).unwrap();
    let error = third.read(&mut [0; 4]).unwrap_err();
    assert!(matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut), "{error}");
    assert!(is_served(&mut first) && is_served(&mut second));
    drop(first);
    third.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(third.read(&mut [0; 4]).unwrap(), 4, "the waiting connection should now be served");
}

#[test]
fn connection_hog_is_evicted_for_new_clients() {
    let broker = Broker::spawn(&["cores=1", "descriptors=400"]);
    let crowd: Vec<TcpStream> = (0..400).map(|_| connect(&broker)).collect();
    for number in 0..200 {
        assert!(is_served(&mut connect(&broker)), "connection {number}");
    }
    let closed = metrics::samples(&broker, "corelane_connections_closed_total");
    let evicted = closed.iter().find(|(labels, _)| labels.contains("\"crowd\"")).unwrap().1;
    assert!((1.0..=crowd.len() as f64).contains(&evicted), "{closed:?}");
    // File descriptors are reserved for files.
    Admin::new(&broker).create("late", 20);
}

#[test]
fn connection_hog_on_one_shard_is_evicted_for_clients_of_another() {
    let broker = Broker::spawn(&["cores=2", "descriptors=400", "listen=direct"]);
    let (host, port) = broker.bootstrap().rsplit_once(':').unwrap();
    let port: u16 = port.parse().unwrap();
    let connect_to = |shard: u16| {
        let stream = TcpStream::connect((host, port + 1 + shard)).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
    };
    // Stop just before the last quarter of the descriptors, where eviction begins.
    let descriptors = || std::fs::read_dir(format!("/proc/{}/fd", broker.pid())).unwrap().count();
    let mut crowd = Vec::new();
    while descriptors() < 300 {
        crowd.push(connect_to(0));
        assert!(is_served(crowd.last_mut().unwrap()));
    }
    let others: Vec<TcpStream> = (0..50).map(|_| connect_to(1)).collect();
    for (number, mut other) in others.into_iter().enumerate() {
        assert!(is_served(&mut other), "connection {number}");
    }
}

#[test]
fn cold_fetch_of_many_partitions_does_not_exhaust_descriptors() {
    const PARTITIONS: i32 = 600;
    let mut broker = Broker::spawn(&["cores=1", "descriptors=400"]);
    let topic = Admin::new(&broker).create("old", PARTITIONS);
    let mut stream = connect(&broker);
    (0..PARTITIONS).for_each(|index| produce(&mut stream, &topic, index, 100));
    broker.stop();
    broker.restart();
    let (mut stream, mut unread) = (connect(&broker), (0..PARTITIONS).collect::<Vec<i32>>());
    while !unread.is_empty() {
        let fetch_partition =
            |&partition| FetchPartition { partition, partition_max_bytes: 1 << 20, ..Default::default() };
        let partitions = unread.iter().map(fetch_partition).collect();
        let topics = vec![FetchTopic { topic: Str::from(&*topic), partitions, ..Default::default() }];
        let response =
            call(&mut stream, 11, &FetchRequest { max_bytes: 1 << 20, topics, ..Default::default() });
        let results = response.unwrap().responses.remove(0).partitions;
        let remaining =
            results.iter().filter(|result| result.records.is_empty()).map(|result| result.partition_index);
        let before = std::mem::replace(&mut unread, remaining.collect()).len();
        assert!(unread.len() < before, "the fetch returned no records for any of {before} partitions");
    }
    assert!(!broker.log().contains("too few file descriptors"));
}

#[test]
fn only_produce_requests_may_reach_max_request_size() {
    let broker = Broker::spawn(&["cores=1"]);
    let mut stream = connect(&broker);
    let length = broker_kafka::limits::FRAME_WITHOUT_RECORDS_BYTES_MAX as u32 + 1;
    stream
        .write_all(
            &[&length.to_be_bytes()[..], &(CreateTopicsRequest::API_KEY as i16).to_be_bytes()].concat(),
        )
        .unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0, "the connection should be closed before the body is sent");
    let topic = Admin::new(&broker).create("large", 1);
    let response = call(&mut connect(&broker), 9, &produce_request(&topic, 0, length as usize)).unwrap();
    assert_eq!(response.responses[0].partition_responses[0].error_code, ErrorCode::MessageTooLarge.code());
}

#[test]
fn connection_creation_rate_is_enforced() {
    let broker = Broker::spawn(&["max.connection.creation.rate=20"]);
    let started = Instant::now();
    let mut open: Vec<TcpStream> = (0..80).map(|_| connect(&broker)).collect();
    assert!(open.iter_mut().all(is_served), "throttled connections should still be served");
    // The burst allowance is one second's worth, and the kernel spreads the rest unevenly across shards.
    let elapsed = started.elapsed();
    assert!(elapsed > Duration::from_secs(2), "{elapsed:?}");
}

#[test]
fn idle_connection_is_closed_but_long_poll_is_not() {
    let broker = Broker::spawn(&["connections.max.idle.ms=1000"]);
    let topic = Admin::new(&broker).create("quiet", 1);
    let (mut silent, mut active, mut waiting) = (connect(&broker), connect(&broker), connect(&broker));
    assert!(is_served(&mut silent) && is_served(&mut active));
    let started = Instant::now();
    // This fetch waits for longer than the idle timeout. The client is waiting for the broker, so it is not
    // idle.
    let partitions = vec![FetchPartition { partition_max_bytes: 1 << 20, ..Default::default() }];
    let topics = vec![FetchTopic { topic: Str::from(topic.as_str()), partitions, ..Default::default() }];
    let fetch =
        FetchRequest { max_wait_ms: 3000, min_bytes: 1, max_bytes: 1 << 20, topics, ..Default::default() };
    let fetch = std::thread::spawn(move || {
        call(&mut waiting, 11, &fetch).map(|response| (response, started.elapsed()))
    });
    let watch = std::thread::spawn(move || {
        let read = silent.read(&mut [0; 4]);
        (read, started.elapsed())
    });
    while started.elapsed() < Duration::from_secs(4) {
        assert!(is_served(&mut active), "an active connection should stay open");
        std::thread::sleep(Duration::from_millis(300));
    }
    let (read, closed_after) = watch.join().unwrap();
    assert_eq!(read.unwrap(), 0, "expected an orderly close");
    // Allow 1.5 times the idle timeout, plus slack for a busy machine.
    assert!((900..3500).contains(&closed_after.as_millis()), "{closed_after:?}");
    let (response, elapsed) = fetch.join().unwrap().expect("the long poll should get a response");
    assert_eq!(response.responses[0].partitions[0].error_code, 0);
    assert!(elapsed >= Duration::from_secs(3), "{elapsed:?}");
    let idle = metrics::samples(&broker, "corelane_connections_closed_total");
    let idle: f64 = idle.iter().filter(|(labels, _)| labels.contains("\"idle\"")).map(|(_, n)| n).sum();
    // The connections of the harness and its admin client may have been closed too.
    assert!(idle >= 1.0, "{idle}");
    assert!(broker.log().contains("closed idle connection"));
}

/// Opens a connection, sends the first `sent_bytes` of a 1 MiB request, and stalls.
fn stalled_request(broker: &Broker, sent_bytes: usize) -> TcpStream {
    let mut stream = connect(broker);
    stream.set_write_timeout(Some(Duration::from_millis(20))).unwrap();
    let mut bytes = vec![0; sent_bytes];
    bytes[..8].copy_from_slice(&[0, 0x10, 0, 0, 0, 0, 0, 9]);
    // The broker stops reading when it runs out of request memory.
    let _ = stream.write_all(&bytes);
    stream
}

#[test]
fn client_is_served_despite_500_stalled_requests() {
    let broker = Broker::spawn(&[]);
    let topic = Admin::new(&broker).create("healthy", 2);
    // The short prefixes use little memory. The long ones together exceed the request memory.
    for sent_bytes in [20_000, 400_000] {
        let hostile: Vec<TcpStream> = (0..500).map(|_| stalled_request(&broker, sent_bytes)).collect();
        let (mut worst, mut worst_small) = (Duration::ZERO, Duration::ZERO);
        // Use several connections to reach both shards.
        for _ in 0..6 {
            let mut healthy = connect(&broker);
            for round in 0..10 {
                let value_bytes = [100, 10_000, 100_000, 900_000][round as usize % 4];
                let started = Instant::now();
                produce(&mut healthy, &topic, round % 2, value_bytes);
                worst = worst.max(started.elapsed());
                if value_bytes <= 10_000 {
                    worst_small = worst_small.max(started.elapsed());
                }
            }
        }
        // Small requests have reserved memory, so any remaining latency comes from the machine.
        assert!(
            worst_small < Duration::from_secs(1),
            "a small request waited for large ones: {worst_small:?}"
        );
        println!("500 requests stalled after {sent_bytes} bytes: the slowest healthy request took {worst:?}");
        // Detecting a stalled request takes one second. Evicting all of them, as many at a time as fit in
        // memory, would take six to ten.
        assert!(worst < Duration::from_secs(5), "{worst:?}");
        drop(hostile);
    }
    assert!(broker.log().contains("client stalled in the middle of a request"));
}

#[test]
fn slow_senders_that_fill_memory_do_not_block_other_addresses() {
    const STEP_BYTES: usize = 64 << 10;
    if TcpListener::bind("[::1]:0").is_err() {
        return println!("skipped: no IPv6 loopback address");
    }
    let mut broker = Broker::spawn(&["cores=1"]);
    let topic = Admin::new(&broker).create("healthy", 1);
    let port = broker.bootstrap().rsplit_once(':').unwrap().1.to_owned();
    broker.stop();
    broker.set(&format!("listeners=PLAINTEXT://:{port}"));
    broker.try_restart().unwrap();
    // Together these exceed the request memory.
    let hostile: Vec<TcpStream> = (0..100).map(|_| stalled_request(&broker, 200_000)).collect();
    metrics::wait_for(&broker, "corelane_request_memory_waiters", 1.0);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop_guard = SetOnDrop(&stop);
        scope.spawn(|| {
            let step = vec![0; STEP_BYTES];
            while !stop.load(Ordering::Relaxed) {
                for mut stream in &hostile {
                    let _ = stream.write(&step);
                }
                std::thread::sleep(Duration::from_millis(400));
            }
        });
        let mut healthy = TcpStream::connect(format!("[::1]:{port}")).unwrap();
        healthy.set_read_timeout(Some(TIMEOUT)).unwrap();
        let started = Instant::now();
        for value_bytes in [20_000, 900_000, 20_000, 900_000] {
            produce(&mut healthy, &topic, 0, value_bytes);
        }
        let elapsed = started.elapsed();
        assert!(
            metrics::sum(&broker, "corelane_request_memory_waiters") > 0.0,
            "the hostile clients should still be waiting"
        );
        assert!(elapsed < Duration::from_secs(3), "{elapsed:?}");
    });
}

#[test]
fn slow_but_steady_producers_are_not_evicted() {
    let broker = Broker::spawn(&["cores=1"]);
    let topic = Admin::new(&broker).create("slow", 1);
    let frame = frame::request(9, 7, None, &produce_request(&topic, 0, 900_000)).into_contiguous();
    // Together the requests exceed their address's share of the memory, so some of them must wait.
    std::thread::scope(|scope| {
        for _ in 0..40 {
            scope.spawn(|| {
                let mut stream = connect(&broker);
                let (fast, slow) = frame.split_at(frame.len() - 60_000);
                stream.write_all(fast).unwrap();
                for part in slow.chunks(2_000) {
                    std::thread::sleep(Duration::from_millis(100));
                    stream.write_all(part).unwrap();
                }
                let response = receive::<ProduceRequest>(&mut stream, 9).unwrap();
                assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
            });
        }
    });
    assert!(metrics::sum(&broker, "corelane_request_memory_evictions_total") < 1.0);
}

#[test]
fn length_prefix_alone_reserves_no_request_memory() {
    let broker = Broker::spawn(&["cores=1"]);
    let topic = Admin::new(&broker).create("large", 4);
    // One request that would need nearly all of the memory, and many large ones.
    let lengths = std::iter::once(96_u32 << 20).chain(std::iter::repeat_n(32 << 20, 150));
    let announce = |length: u32| {
        let mut stream = connect(&broker);
        stream.write_all(&length.to_be_bytes()).unwrap();
        stream.write_all(&[0, 0, 0, 9]).unwrap();
        stream
    };
    let announced: Vec<TcpStream> = lengths.map(announce).collect();
    let mut healthy = connect(&broker);
    for _ in 0..10 {
        let mut request = produce_request(&topic, 0, 900_000);
        let batch = request.topic_data[0].partition_data[0].records.clone();
        let others = (1..4).map(|index| PartitionProduceData { index, records: batch.clone() });
        request.topic_data[0].partition_data.extend(others);
        let response = call(&mut healthy, 9, &request).unwrap();
        assert!(response.responses[0].partition_responses.iter().all(|partition| partition.error_code == 0));
    }
    assert!(
        !broker.log().contains("client stalled in the middle of a request"),
        "a request had to wait for memory"
    );
    drop(announced);
}

#[test]
fn stalled_small_requests_hold_no_memory() {
    let broker = Broker::spawn(&["cores=1"]);
    // The length and API key of a 16 KiB `Produce` request and of a 16 KiB `Fetch` request.
    let prefixes = [[0, 0, 0x40, 0, 0, 0], [0, 0, 0x40, 0, 0, 1]];
    let mut hostile: Vec<TcpStream> = (0..700).map(|_| connect(&broker)).collect();
    for (number, stream) in hostile.iter_mut().enumerate() {
        stream.write_all(&prefixes[number % 2]).unwrap();
    }
    let mut healthy = connect(&broker);
    assert!((0..10).all(|_| is_served(&mut healthy)));
    metrics::wait_for(&broker, "corelane_connections", 700.0);
    assert!(metrics::sum(&broker, "corelane_memory_used_bytes") < 1.0);
    assert!(
        !broker.log().contains("client stalled in the middle of a request"),
        "a request had to wait for memory"
    );
}

#[test]
fn logging_of_rejected_connections_is_rate_limited() {
    let broker = Broker::spawn(&[]);
    let started = Instant::now();
    let rejected = 500;
    for _ in 0..rejected {
        let mut stream = connect(&broker);
        stream.write_all(&[0xff; 8]).unwrap();
        // The broker closes with unread data, so this sees either EOF or a reset.
        let _ = stream.read(&mut [0]);
    }
    let shards = 2;
    let seconds = started.elapsed().as_secs() as usize + 2;
    let lines = broker.log().lines().filter(|line| line.contains("invalid frame length")).count();
    let max_lines = shards * seconds * broker_shard::limits::CLIENT_LOGS_PER_SECOND as usize;
    println!("{lines} lines for {rejected} connections, at most {max_lines}");
    assert!((1..=max_lines.min(rejected - 1)).contains(&lines), "{lines} lines");
}

#[test]
fn valid_requests_exceeding_memory_all_complete() {
    let broker = Broker::spawn(&[]);
    let topic = Admin::new(&broker).create("honest", 4);
    std::thread::scope(|scope| {
        for client in 0..200 {
            let (broker, topic) = (&broker, &topic);
            scope.spawn(move || {
                let mut stream = connect(broker);
                stream.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
                produce(&mut stream, topic, client % 4, 900_000);
            });
        }
    });
    assert!(
        !broker.log().contains("client stalled in the middle of a request"),
        "a well-behaved client was disconnected"
    );
}

/// Encodes a fetch that waits indefinitely on an empty partition, and lists that partition `times` times.
fn long_poll(topic: &str, times: usize) -> Vec<u8> {
    let partition = FetchPartition { partition_max_bytes: 1, ..Default::default() };
    let topic =
        FetchTopic { topic: Str::from(topic), partitions: vec![partition; times], ..Default::default() };
    let body =
        FetchRequest { max_wait_ms: i32::MAX, min_bytes: 1, topics: vec![topic], ..Default::default() };
    frame::request(11, 7, None, &body).into_contiguous().to_vec()
}

#[test]
fn parked_connections_use_little_memory_and_release_it_on_close() {
    const COUNT: usize = 6000;
    let descriptors = reactor::process::raise_descriptor_limit().unwrap();
    assert!(descriptors > COUNT as u64 * 3 / 2, "{descriptors} descriptors are too few for this test");
    let broker = Broker::spawn(&["cores=2"]);
    let poll = long_poll(&Admin::new(&broker).create("quiet", 1), 1);
    let resident = || metrics::sum(&broker, "process_resident_memory_bytes");
    let before = resident();
    let mut waiting: Vec<TcpStream> = (0..COUNT).map(|_| connect(&broker)).collect();
    for stream in &mut waiting {
        stream.write_all(&poll).unwrap();
    }
    metrics::wait_for(&broker, "corelane_fetches_parked", COUNT as f64);
    let used = resident() - before;
    let per_connection = used / COUNT as f64;
    println!("{per_connection:.0} bytes per connection");
    assert!(
        per_connection < broker_server::limits::CONNECTION_BYTES as f64,
        "each connection uses {per_connection:.0} bytes"
    );
    drop(waiting);
    let closed_at = Instant::now();
    while resident() - before > used / 3.0 {
        assert!(
            closed_at.elapsed() < TIMEOUT,
            "{:.0} of {used:.0} bytes were not released",
            resident() - before
        );
        std::thread::sleep(Duration::from_millis(100));
    }
    println!(
        "{:.0} of {used:.0} bytes are still resident after {:?}",
        resident() - before,
        closed_at.elapsed()
    );
}

#[test]
fn long_polls_neither_block_other_clients_nor_leak_memory() {
    let broker = Broker::spawn(&[]);
    let admin = Admin::new(&broker);
    let (quiet, busy) = (admin.create("quiet", 1), admin.create("busy", 2));
    let polls = long_poll(&quiet, 400).repeat(64);
    let mut waiting: Vec<TcpStream> = (0..60).map(|_| connect(&broker)).collect();
    for stream in &mut waiting {
        stream.set_write_timeout(Some(Duration::from_millis(20))).unwrap();
        // The broker reads only the first of these requests.
        let _ = stream.write_all(&polls);
    }
    let mut worst = Duration::ZERO;
    for round in 0..6 {
        let (mut healthy, started) = (connect(&broker), Instant::now());
        produce(&mut healthy, &busy, round % 2, 100);
        worst = worst.max(started.elapsed());
    }
    assert!(worst < Duration::from_secs(1), "a small request waited for {worst:?}");
    metrics::wait_for(&broker, "corelane_fetches_parked", 60.0);
    let sum = |name: &str| metrics::sum(&broker, name);
    drop(waiting);
    let released = retry(Duration::from_secs(10), || {
        // The harness and its clients have connections too.
        let is_held = sum("corelane_memory_used_bytes") > 0.0 || sum("corelane_connections") > 10.0;
        if is_held { Err(memory_in_use(&broker)) } else { Ok(()) }
    });
    released.expect("memory or connections were not released");
}

/// Returns the broker's peak resident set size.
fn peak_bytes(broker: &Broker) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", broker.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() * 1024
}

#[test]
fn many_fetches_of_tiny_batches_stay_within_memory_budgets() {
    const COUNT: usize = 1500;
    /// Sum of the limits that these fetches can use: `parked`, the small and medium tiers of `read`,
    /// `responses` and `unread`.
    const BUDGETS_BYTES: usize = (12 + 2 + 4 + 8 + 8) << 20;
    reactor::process::raise_descriptor_limit().unwrap();
    for (partitions, batches) in [(1, 4000), (140, 12)] {
        let broker = Broker::spawn(&["cores=1"]);
        let topic = Admin::new(&broker).create("tiny", partitions);
        let mut producer = connect(&broker);
        for index in 0..partitions {
            let request = ProduceRequest { acks: 0, ..produce_request(&topic, index, 1) };
            producer
                .write_all(&frame::request(9, 7, None, &request).into_contiguous().repeat(batches))
                .unwrap();
        }
        produce(&mut producer, &topic, 0, 1);
        let fetch_partition =
            |partition| FetchPartition { partition, partition_max_bytes: 1 << 20, ..Default::default() };
        let fetch_topic = FetchTopic {
            topic: Str::from(&*topic),
            partitions: (0..partitions).map(fetch_partition).collect(),
            ..Default::default()
        };
        let fetch = FetchRequest { max_bytes: 1 << 20, topics: vec![fetch_topic], ..Default::default() };
        let fetch = frame::request(11, 7, None, &fetch).into_contiguous();
        let before = peak_bytes(&broker);
        let mut crowd: Vec<TcpStream> = (0..COUNT).map(|_| connect(&broker)).collect();
        for stream in &mut crowd {
            stream.write_all(&fetch).unwrap();
        }
        for stream in &mut crowd {
            let response = receive::<FetchRequest>(stream, 11).unwrap();
            assert!(!response.responses[0].partitions[0].records.is_empty());
        }
        let used = peak_bytes(&broker) - before;
        let per_connection =
            broker_server::limits::CONNECTION_BYTES + broker_server::limits::CONNECTION_SHARD_BYTES;
        println!("{partitions} partitions: {used} bytes");
        assert!(used < COUNT * per_connection + BUDGETS_BYTES, "{partitions} partitions: {used} bytes");
    }
}

#[test]
fn requests_queued_behind_unread_responses_use_little_memory() {
    let broker = Broker::spawn(&["cores=1"]);
    // The first responses fill the socket. The large requests that follow are rejected with short responses.
    let long = PartitionProduceData { index: 0, records: Some(Bytes::from_static(&[0; 20])) };
    let large = PartitionProduceData { index: 0, records: Some(Bytes::from(vec![0; 1_000_000])) };
    let request = |partition_data: Vec<PartitionProduceData>| {
        let topic = TopicProduceData { name: Str::from("unknown"), partition_data, ..Default::default() };
        let body = ProduceRequest { acks: -1, topic_data: vec![topic], ..Default::default() };
        frame::request(9, 7, None, &body).into_contiguous()
    };
    let (long, large) = (request(vec![long; 40_000]), request(vec![large]));
    let mut waiting: Vec<TcpStream> = (0..6).map(|_| connect(&broker)).collect();
    std::thread::scope(|scope| {
        for stream in &mut waiting {
            scope.spawn(|| {
                stream.set_write_timeout(Some(Duration::from_secs(5))).unwrap();
                let mut requests = std::iter::repeat_n(&long, 4).chain(std::iter::repeat_n(&large, 55));
                // The broker may close a connection that holds memory that others need.
                let _ = requests.try_for_each(|request| stream.write_all(request));
            });
        }
    });
    let resident = metrics::sum(&broker, "process_resident_memory_bytes") / 1e6;
    println!("{resident} MB");
    assert!(resident < 250.0, "{resident} MB: {:?}", memory_in_use(&broker));
    assert!(is_served(&mut connect(&broker)));
}

#[test]
fn requests_waiting_for_controller_hold_only_controller_memory() {
    let broker = Broker::spawn(&["cores=1"]);
    // Each request occupies the control thread for milliseconds, but creates nothing.
    let topic = CreatableTopic {
        name: Str::from("tried"),
        num_partitions: 10_000,
        replication_factor: 1,
        ..Default::default()
    };
    let body = CreateTopicsRequest { topics: vec![topic], validate_only: true, ..Default::default() };
    let request = frame::request(5, 7, Some(&Str::from("x".repeat(900))), &body).into_contiguous();
    let mut crowd: Vec<TcpStream> = (0..200).map(|_| connect(&broker)).collect();
    for stream in &mut crowd {
        stream.write_all(&request).unwrap();
        stream.set_nonblocking(true).unwrap();
    }
    let received = || metrics::sum(&broker, "corelane_received_bytes_total");
    while received() < (crowd.len() * request.len()) as f64 {
        std::thread::sleep(Duration::from_millis(1));
    }
    let held = memory_in_use(&broker);
    assert!(held.len() == 1 && held[0].0.contains("\"controller\""), "{held:?}");
    let mut other = connect(&broker);
    assert!(is_served(&mut other));
    call(&mut other, 9, &metadata_request("other", 1, false)).unwrap();
    let responded = crowd.iter().filter(|stream| stream.peek(&mut [0]).is_ok()).count();
    assert!(responded < crowd.len(), "other requests waited for all controller requests");
}

/// Returns the label set and size in bytes of each memory category that is in use.
fn memory_in_use(broker: &Broker) -> Vec<(String, f64)> {
    metrics::samples(broker, "corelane_memory_used_bytes").into_iter().filter(|(_, n)| *n > 0.0).collect()
}

#[test]
fn parked_fetch_is_charged_for_its_client_id() {
    let broker = Broker::spawn(&["cores=1"]);
    let quiet = Admin::new(&broker).create("quiet", 1);
    let partition = FetchPartition { partition_max_bytes: 1, ..Default::default() };
    let topics = vec![FetchTopic {
        topic: Str::from(quiet.as_str()),
        partitions: vec![partition],
        ..Default::default()
    }];
    let body = FetchRequest { max_wait_ms: i32::MAX, min_bytes: 1, topics, ..Default::default() };
    let client_id = Str::from("x".repeat(30_000));
    let mut stream = connect(&broker);
    stream.write_all(&frame::request(11, 7, Some(&client_id), &body).into_contiguous()).unwrap();
    metrics::wait_for(&broker, "corelane_fetches_parked", 1.0);
    let parked = memory_in_use(&broker).into_iter().find(|(kind, _)| kind.contains("\"parked\""));
    assert!(parked.as_ref().is_some_and(|(_, bytes)| *bytes >= 30_000.0), "{parked:?}");
}

#[test]
fn wide_parked_fetches_leave_capacity_for_small_ones() {
    let broker = Broker::spawn(&["cores=1"]);
    let topic = Admin::new(&broker).create("wide", 1_000);
    let poll = |partitions: i32, max_wait_ms| {
        let fetch_partition =
            |partition| FetchPartition { partition, partition_max_bytes: 1 << 20, ..Default::default() };
        let partitions = (0..partitions).map(fetch_partition).collect();
        let topics = vec![FetchTopic { topic: Str::from(topic.as_str()), partitions, ..Default::default() }];
        FetchRequest { max_wait_ms, min_bytes: 1, max_bytes: 1 << 20, topics, ..Default::default() }
    };
    // 35 of these would fill the budget except for eight partitions, regardless of arrival order.
    let request = frame::request(11, 7, None, &poll(936, i32::MAX)).into_contiguous();
    let mut crowd: Vec<TcpStream> = (0..40).map(|_| connect(&broker)).collect();
    let received = || metrics::sum(&broker, "corelane_received_bytes_total");
    let expected_bytes = received() + (crowd.len() * request.len()) as f64;
    for stream in &mut crowd {
        stream.write_all(&request).unwrap();
    }
    // A fetch that is parked or complete no longer holds request memory.
    eventually_within(LONG_TIMEOUT, "all fetches are read", || {
        received() >= expected_bytes
            && !memory_in_use(&broker).iter().any(|(kind, _)| kind.contains("\"read\""))
    });
    let mut healthy = connect(&broker);
    for _ in 0..8 {
        let started = Instant::now();
        let response = call(&mut healthy, 11, &poll(10, 200)).unwrap();
        assert_eq!(response.throttle_time_ms, 0, "the fetch could not be parked");
        assert!(started.elapsed() >= Duration::from_millis(200), "{:?}", started.elapsed());
    }
}

/// Builds a `Metadata` request for `topics` topics with long names that start with `name`.
fn metadata_request(name: &str, topics: usize, allow_auto_topic_creation: bool) -> MetadataRequest {
    let topic = |number: usize| {
        let name = Some(Str::from(format!("{name}-{number:0>150}")));
        MetadataRequestTopic { name, ..Default::default() }
    };
    let topics = Some((0..topics).map(topic).collect());
    MetadataRequest { topics, allow_auto_topic_creation, ..Default::default() }
}

#[test]
fn metadata_does_not_wait_behind_topic_auto_creation() {
    let request_for = |client| metadata_request(&format!("{client}"), 50, true);
    for response in run_concurrent_creators(9, request_for) {
        assert_eq!(response.topics.len(), 50);
        assert!(response.topics.iter().all(|topic| topic.error_code == 0), "{response:?}");
    }
}

#[test]
fn metadata_does_not_wait_behind_offsets_topic_creation() {
    let group = |number: usize| Str::from(format!("{number:0>150}"));
    let request_for =
        |_| FindCoordinatorRequest { coordinator_keys: (0..50).map(group).collect(), ..Default::default() };
    for response in run_concurrent_creators(4, request_for) {
        assert_eq!(response.coordinators.len(), 50);
        assert!(response.coordinators.iter().all(|found| found.error_code == 0), "{response:?}");
        assert_eq!(response.coordinators[49].key, group(49));
    }
}

/// Sends requests larger than 4 KiB that create topics from 40 clients, and returns their responses. Asserts
/// that a read-only `Metadata` request completes before any of them.
fn run_concurrent_creators<R: Request>(version: i16, request_for: impl Fn(usize) -> R) -> Vec<R::Response> {
    let faults = Faults::none();
    let broker = Broker::spawn_in(None, &faults.env(), &["cores=1"]);
    let encode = |client| frame::request(version, 7, None, &request_for(client)).into_contiguous();
    let mut creators: Vec<TcpStream> = (0..40).map(|_| connect(&broker)).collect();
    let mut healthy = connect(&broker);
    assert!(is_served(&mut healthy));
    // Block the control thread while it creates the first topics.
    faults.set(&["sync */metadata/*.log* HELD=4000 times=1"]);
    let received = || metrics::sum(&broker, "corelane_received_bytes_total");
    let expected_bytes = received() + (creators.len() * encode(10).len()) as f64;
    for (stream, client) in creators.iter_mut().zip(10..) {
        stream.write_all(&encode(client)).unwrap();
    }
    metrics::wait_for(&broker, "corelane_received_bytes_total", expected_bytes);
    let response = call(&mut healthy, 9, &metadata_request("other", 50, false)).unwrap();
    assert_eq!(response.topics.len(), 50);
    for stream in &creators {
        stream.set_nonblocking(true).unwrap();
        let is_pending = stream.peek(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
        assert!(is_pending, "a topic creation completed before the read-only request");
    }
    let read_response = |stream: &mut TcpStream| {
        stream.set_nonblocking(false).unwrap();
        receive::<R>(stream, version).unwrap()
    };
    creators.iter_mut().map(read_response).collect()
}

#[test]
fn half_close_completes_long_polls_immediately() {
    let broker = Broker::spawn(&[]);
    let topic = Admin::new(&broker).create("quiet", 1);
    let mut stream = connect(&broker);
    stream.write_all(&long_poll(&topic, 1).repeat(3)).unwrap();
    let started = Instant::now();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut responses = Vec::new();
    stream.read_to_end(&mut responses).unwrap();
    let length = u32::from_be_bytes(*responses.first_chunk().unwrap()) as usize + 4;
    assert_eq!(responses.len(), 3 * length, "expected three responses of equal length");
    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
}

#[test]
fn slowly_read_response_arrives_intact() {
    let broker = Broker::spawn(&["connections.max.idle.ms=1000", "tail.bytes=4194304", "cores=1"]);
    let topic = Admin::new(&broker).create("slow", 1);
    let mut stream = connect(&broker);
    for _ in 0..30 {
        produce(&mut stream, &topic, 0, 900_000);
    }
    let partition = FetchPartition { partition_max_bytes: i32::MAX, ..Default::default() };
    let topics =
        vec![FetchTopic { topic: Str::from(topic), partitions: vec![partition], ..Default::default() }];
    let body = FetchRequest { min_bytes: 1, max_bytes: i32::MAX, topics, ..Default::default() };
    let request = frame::request(11, 7, None, &body).into_contiguous();
    let read = |pause: Duration| {
        let mut stream = connect(&broker);
        stream.write_all(&request).unwrap();
        let mut length = [0; 4];
        stream.read_exact(&mut length).unwrap();
        let mut response = vec![0; u32::from_be_bytes(length) as usize];
        for piece in response.chunks_mut(1 << 20) {
            stream
                .read_exact(piece)
                .expect("a connection that is making progress must not be closed as idle");
            std::thread::sleep(pause);
        }
        response
    };
    let (fast, started) = (read(Duration::ZERO), Instant::now());
    let slow = read(Duration::from_millis(150));
    assert!(started.elapsed() > Duration::from_secs(2) && fast.len() > 20_000_000, "{} bytes", fast.len());
    assert!(fast == slow, "the response should not depend on the read rate");
}

#[test]
fn header_validation_rejects_impossible_record_count() {
    let broker = Broker::spawn(&["record.validation=header", "delay.headers.ignore=true"]);
    let topic = Admin::new(&broker).create("claims", 1);
    let mut stream = connect(&broker);
    for (offset, codec) in [Codec::None, Codec::Zstd].into_iter().enumerate() {
        let mut batch = BatchBuilder::new(codec);
        batch.push(&NewRecord { timestamp: 1, ..Default::default() });
        let valid = batch.build().unwrap();
        let mut header = BatchHeader::parse(&valid).unwrap();
        (header.record_count, header.last_offset_delta) = (i32::MAX, i32::MAX - 1);
        let mut forged = valid.to_vec();
        forged[..HEADER_LEN].copy_from_slice(&header.to_bytes());
        set_crc(&mut forged);
        let forged = Bytes::from(forged);
        let mut send = |batch: &Bytes| {
            let response = call(&mut stream, 9, &produce_request_with(&topic, 0, batch.clone())).unwrap();
            let response = &response.responses[0].partition_responses[0];
            (response.error_code, response.base_offset)
        };
        // If accepted, each such batch would force a segment roll.
        assert_eq!(send(&forged).0, ErrorCode::InvalidRecord as i16);
        assert_eq!(send(&valid), (0, offset as i64));
    }
}

/// Keeps the broker saturated by repeating one request on many connections, with `pipeline_depth` requests in
/// flight on each.
struct Crowd {
    request: Vec<u8>,
    pipeline_depth: usize,
    stop: AtomicBool,
    responses: AtomicUsize,
}

impl Crowd {
    const CONNECTIONS: usize = 100;

    fn new<R: Request>(version: i16, body: &R, pipeline_depth: usize) -> Crowd {
        let request = frame::request(version, 7, Some(&Str::from("crowd")), body).into_contiguous().to_vec();
        Crowd { request, pipeline_depth, stop: AtomicBool::new(false), responses: AtomicUsize::new(0) }
    }

    /// Times `count` calls of `request` while the crowd is running. Returns their lower-quartile latency and
    /// the result of [`run`](Self::run).
    fn measure(&self, broker: &Broker, count: usize, mut request: impl FnMut()) -> (Duration, Duration) {
        std::thread::scope(|scope| {
            let stop_guard = SetOnDrop(&self.stop);
            let round = scope.spawn(|| self.run(broker));
            while self.responses.load(Ordering::Relaxed) < Self::CONNECTIONS && !round.is_finished() {
                std::thread::yield_now();
            }
            let mut timed = || {
                let started = Instant::now();
                request();
                started.elapsed()
            };
            // Use the lower quartile and not the median, because no request is served while other processes
            // occupy the cores.
            let latency = quartile((0..count).map(|_| timed()).collect(), 1);
            drop(stop_guard);
            (latency, round.join().unwrap())
        })
    }

    /// Sends requests until `stop` is set. Returns the median time for one response on every connection.
    fn run(&self, broker: &Broker) -> Duration {
        let mut streams: Vec<_> = (0..Self::CONNECTIONS).map(|_| connect(broker)).collect();
        for stream in &mut streams {
            stream.write_all(&self.request.repeat(self.pipeline_depth)).unwrap();
        }
        let mut rounds = Vec::new();
        while !self.stop.load(Ordering::Relaxed) {
            let started = Instant::now();
            for stream in &mut streams {
                let mut length = [0; 4];
                stream.read_exact(&mut length).unwrap();
                stream.read_exact(&mut vec![0; u32::from_be_bytes(length) as usize]).unwrap();
                stream.write_all(&self.request).unwrap();
                self.responses.fetch_add(1, Ordering::Relaxed);
            }
            rounds.push(started.elapsed());
        }
        quartile(rounds, 2)
    }
}

fn quartile(mut times: Vec<Duration>, quarters: usize) -> Duration {
    times.sort_unstable();
    times[times.len() * quarters / 4]
}

fn latest_offsets_request(topic: &Str, partitions: i32) -> ListOffsetsRequest {
    let latest =
        |partition_index| ListOffsetsPartition { partition_index, timestamp: -1, ..Default::default() };
    let topic = ListOffsetsTopic { name: topic.clone(), partitions: (0..partitions).map(latest).collect() };
    ListOffsetsRequest { replica_id: -1, topics: vec![topic], ..Default::default() }
}

#[test]
fn small_request_does_not_queue_behind_100_busy_connections() {
    /// This version has no per-partition leader epoch, so a request for 320 partitions is smaller than 4 KiB.
    const VERSION: i16 = 3;
    let broker = Broker::spawn(&[]);
    let admin = Admin::new(&broker);
    let wide = Str::from(admin.create("wide", broker_kafka::limits::SMALL_METADATA_PARTITIONS_MAX as i32));
    // Two partitions, so that the request has to wait for both shards.
    let narrow = latest_offsets_request(&Str::from(admin.create("narrow", 2)), 2);
    let topic = MetadataRequestTopic { name: Some(wide.clone()), ..Default::default() };
    let metadata = MetadataRequest { topics: Some(vec![topic]), ..Default::default() };
    let crowds = [
        ("metadata", Crowd::new(9, &metadata, 8)),
        ("offsets", Crowd::new(VERSION, &latest_offsets_request(&wide, 320), 8)),
    ];
    for (api, crowd) in &crowds {
        assert!(
            crowd.request.len() < broker_kafka::limits::WORK_THRESHOLD_BYTES,
            "the request must be too small to need working memory"
        );
        let mut stream = connect(&broker);
        let (light, round) = crowd.measure(&broker, 80, || _ = call(&mut stream, VERSION, &narrow).unwrap());
        println!("{api}: {light:?} for a small request, {round:?} for one round of the crowd");
        assert!(light * 6 < round, "{api}: a small request took {light:?}, one round of the crowd {round:?}");
    }
}

#[test]
fn large_response_waiter_holding_shared_memory_skips_ahead_of_others() {
    const CROWD: usize = 400;
    let broker = Broker::spawn(&["cores=1"]);
    let wide = Str::from(Admin::new(&broker).create("wide", 5_000));
    let encode = |padding: usize| {
        let mut body = metadata_request("absent", padding, false);
        let topic = MetadataRequestTopic { name: Some(wide.clone()), ..Default::default() };
        body.topics.get_or_insert_default().push(topic);
        frame::request(9, 7, Some(&Str::from("crowd")), &body).into_contiguous()
    };
    // Twelve requests of 18 KB exceed the medium tier of the `describe` pool.
    let requests = [vec![encode(0); CROWD], vec![encode(115); 12]].concat();
    let mut crowd: Vec<TcpStream> = requests.iter().map(|_| connect(&broker)).collect();
    let mut healthy = connect_from_other_address(&broker);
    assert!(crowd.iter_mut().all(is_served) && is_served(&mut healthy));
    let received = metrics::sum(&broker, "corelane_received_bytes_total");
    for (stream, request) in crowd.iter_mut().zip(&requests) {
        stream.write_all(request).unwrap();
    }
    let sent: usize = requests.iter().map(Bytes::len).sum();
    metrics::wait_for(&broker, "corelane_received_bytes_total", received + sent as f64);
    assert_eq!(call(&mut healthy, 9, &metadata_request("other", 115, false)).unwrap().topics.len(), 115);
    let is_pending = |stream: &TcpStream| {
        stream.set_nonblocking(true).unwrap();
        stream.peek(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    };
    assert!(crowd[..CROWD].iter().any(is_pending), "the request waited for the entire crowd");
}

#[test]
fn large_transfer_does_not_queue_behind_100_bulk_connections() {
    const LARGE_BYTES: usize = 900_000;
    let broker = Broker::spawn(&["cores=1"]);
    let topic = Admin::new(&broker).create("large", 1);
    let mut stream = connect_from_other_address(&broker);
    (0..2).for_each(|_| produce(&mut stream, &topic, 0, LARGE_BYTES));
    let fetch = |batches: usize| {
        let partition_max_bytes = (batches * (LARGE_BYTES + 1_000)) as i32;
        let partitions = vec![FetchPartition { partition_max_bytes, ..Default::default() }];
        let topic = FetchTopic { topic: Str::from(topic.clone()), partitions, ..Default::default() };
        FetchRequest { topics: vec![topic], ..Default::default() }
    };
    let crowd = Crowd::new(4, &fetch(2), 1);
    let (light, round) = crowd.measure(&broker, 40, || {
        let response = call(&mut stream, 4, &fetch(1)).unwrap();
        assert!(response.responses[0].partitions[0].records.len() > LARGE_BYTES);
    });
    println!("{light:?} for a large fetch, {round:?} for one round of the crowd");
    assert!(light * 6 < round, "the fetch took {light:?}, one round of the crowd {round:?}");
    // The topic does not exist, so no disk I/O is involved.
    let send = produce_request("nowhere", 0, LARGE_BYTES);
    let crowd = Crowd::new(9, &send, 2);
    let (light, round) = crowd.measure(&broker, 40, || _ = call(&mut stream, 9, &send).unwrap());
    println!("{light:?} for a large request, {round:?} for one round of the crowd");
    assert!(light * 6 < round, "the request took {light:?}, one round of the crowd {round:?}");
}

/// Retries a group request until `is_done` accepts the response, which gives the coordinator time to load.
fn retry_until_coordinator_ready<R: Request>(
    stream: &mut TcpStream,
    version: i16,
    body: &R,
    is_done: impl Fn(&R::Response) -> bool,
) {
    eventually_within(TIMEOUT, "the group coordinator is ready", || {
        is_done(&call(stream, version, body).unwrap())
    });
}

#[test]
fn unread_large_responses_do_not_block_other_clients() {
    const CLIENTS: u32 = 20;
    let broker = Broker::spawn(&["cores=1", "offsets.topic.num.partitions=1"]);
    let topic = Admin::new(&broker).create("positions", 100);
    let mut stream = connect(&broker);
    let group = |number: i32| Str::from(format!("group{number}"));
    let text = Some(Str::from("m".repeat(4_000)));
    let commit_partition = |partition_index| OffsetCommitRequestPartition {
        partition_index,
        committed_offset: 5,
        committed_metadata: text.clone(),
        ..Default::default()
    };
    let find = FindCoordinatorRequest { key: group(0), ..Default::default() };
    retry_until_coordinator_ready(&mut stream, 1, &find, |found| found.error_code == 0);
    for number in 0..20 {
        let partitions = (0..100).map(commit_partition).collect();
        let topics = vec![OffsetCommitRequestTopic {
            name: Str::from(topic.clone()),
            partitions,
            ..Default::default()
        }];
        let commit = OffsetCommitRequest {
            group_id: group(number),
            generation_id_or_member_epoch: -1,
            topics,
            ..Default::default()
        };
        retry_until_coordinator_ready(&mut stream, 7, &commit, |done| {
            done.topics[0].partitions[0].error_code == 0
        });
    }
    // Each response is 8 MB, of which the socket buffers absorb about half.
    let all_offsets =
        |number| OffsetFetchRequestGroup { group_id: group(number), topics: None, ..Default::default() };
    let request = OffsetFetchRequest { groups: (0..20).map(all_offsets).collect(), ..Default::default() };
    let started = Instant::now();
    let crowd: Vec<_> = (0..CLIENTS)
        .map(|name| {
            let mut stream = connect(&broker);
            let name = Str::from(format!("name{name}"));
            stream.write_all(&frame::request(8, 7, Some(&name), &request).into_contiguous()).unwrap();
            stream
        })
        .collect();
    // Wait for the start of every response, and read no further.
    for mut stream in &crowd {
        stream.read_exact(&mut [0; 4]).unwrap();
    }
    let elapsed = started.elapsed();
    assert!(elapsed < Duration::from_millis(100) * CLIENTS, "{elapsed:?}");
}
