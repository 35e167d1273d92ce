//! Limits of connections and request memory, on the real binary: who is kept waiting, who is closed, and who is not.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test stops at the first surprise")]

mod support;

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use support::Broker;
use support::admin::Admin;
use support::faults::Faults;
use support::{SetAtEnd, figures};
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

const PATIENCE: Duration = Duration::from_secs(30);

fn connect(broker: &Broker) -> TcpStream {
    let stream = TcpStream::connect(broker.bootstrap()).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream
}

/// As a client at another address of this machine.
fn connect_from_elsewhere(broker: &Broker) -> TcpStream {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
    let connected = async {
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.bind(([127, 0, 0, 2], 0).into())?;
        socket.connect(broker.bootstrap().parse().unwrap()).await?.into_std()
    };
    let stream = runtime.block_on(connected).unwrap();
    stream.set_nonblocking(false).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream
}

fn ask<R: Request>(stream: &mut TcpStream, version: i16, body: &R) -> io::Result<R::Response> {
    stream.write_all(&frame::request(version, 7, Some(&Str::from("limits")), body).into_contiguous())?;
    receive::<R>(stream, version)
}

fn receive<R: Request>(stream: &mut TcpStream, version: i16) -> io::Result<R::Response> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut answer = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut answer)?;
    let mut reader = Reader::new(Bytes::from(answer));
    ResponseHeader::decode(&mut reader, R::API_KEY, version).unwrap();
    Ok(R::Response::decode(&mut reader, version).unwrap())
}

/// Whether the broker serves this connection.
fn is_served(stream: &mut TcpStream) -> bool {
    ask(stream, 0, &ApiVersionsRequest::default()).is_ok()
}

fn produce_request(topic: &str, index: i32, value_bytes: usize) -> ProduceRequest {
    let mut batch = BatchBuilder::new(Codec::None);
    batch.push(&NewRecord { timestamp: 1, value: Some(&vec![7; value_bytes]), ..Default::default() });
    request_with(topic, index, batch.build().unwrap())
}

fn request_with(topic: &str, index: i32, batch: Bytes) -> ProduceRequest {
    let data = PartitionProduceData { index, records: Some(batch) };
    let topic = TopicProduceData { name: Str::from(topic), partition_data: vec![data], ..Default::default() };
    ProduceRequest { acks: -1, timeout_ms: 30_000, topic_data: vec![topic], ..Default::default() }
}

fn produce(stream: &mut TcpStream, topic: &str, index: i32, value_bytes: usize) {
    let answer = ask(stream, 9, &produce_request(topic, index, value_bytes)).unwrap();
    assert_eq!(answer.responses[0].partition_responses[0].error_code, 0);
}

fn eventually_served(broker: &Broker) -> TcpStream {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let mut stream = connect(broker);
        if is_served(&mut stream) {
            return stream;
        }
        assert!(Instant::now() < deadline, "a place is not given back");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn an_address_has_so_many_connections_and_one_more_is_closed() {
    let broker = Broker::spawn(&["max.connections.per.ip=1", "max.connections.per.ip.overrides=127.0.0.1:3"]);
    // The harness has looked whether the broker answers; its connection may still be counted.
    let mut open: Vec<TcpStream> = (0..3).map(|_| eventually_served(&broker)).collect();
    for _ in 0..5 {
        assert!(!is_served(&mut connect(&broker)), "whatever shard it meets");
    }
    assert!(open.iter_mut().all(is_served), "the others go on");
    drop(open.pop());
    open.push(eventually_served(&broker));
    assert!(broker.said().contains("max.connections.per.ip"));
}

#[test]
fn above_the_total_a_connection_waits_for_another_to_end() {
    let broker = Broker::spawn(&["max.connections=2"]);
    let (mut first, mut second) = (eventually_served(&broker), eventually_served(&broker));
    let mut third = connect(&broker);
    third.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    let request = frame::request(0, 7, None, &ApiVersionsRequest::default()).into_contiguous();
    third.write_all(&request).unwrap();
    let waited = third.read(&mut [0; 4]).unwrap_err();
    assert!(matches!(waited.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut), "{waited}");
    assert!(is_served(&mut first) && is_served(&mut second));
    drop(first);
    third.set_read_timeout(Some(PATIENCE)).unwrap();
    assert_eq!(third.read(&mut [0; 4]).unwrap(), 4, "it is answered now");
}

#[test]
fn who_has_opened_all_connections_loses_some_to_those_who_come() {
    let broker = Broker::spawn(&["cores=1", "descriptors=400"]);
    let crowd: Vec<TcpStream> = (0..400).map(|_| connect(&broker)).collect();
    for number in 0..200 {
        assert!(is_served(&mut connect(&broker)), "connection {number}");
    }
    let closed = figures::samples(&broker, "corelane_connections_closed_total");
    let of_crowd = closed.iter().find(|(labels, _)| labels.contains("\"crowd\"")).unwrap().1;
    assert!((1.0..=crowd.len() as f64).contains(&of_crowd), "{closed:?}");
    // Files have theirs.
    Admin::new(&broker).create("late", 20);
}

#[test]
fn who_has_opened_all_connections_to_one_shard_loses_some_to_those_who_come_to_another() {
    let broker = Broker::spawn(&["cores=2", "descriptors=400", "listen=direct"]);
    let (host, port) = broker.bootstrap().rsplit_once(':').unwrap();
    let port: u16 = port.parse().unwrap();
    let connect_to = |shard: u16| {
        let stream = TcpStream::connect((host, port + 1 + shard)).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream
    };
    // One more would be of the last quarter, and cost the crowd some.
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
fn who_fetches_old_records_of_very_many_partitions_leaves_descriptors_to_others() {
    const PARTITIONS: i32 = 600;
    let mut broker = Broker::spawn(&["cores=1", "descriptors=400"]);
    let topic = Admin::new(&broker).create("old", PARTITIONS);
    let mut stream = connect(&broker);
    (0..PARTITIONS).for_each(|index| produce(&mut stream, &topic, index, 100));
    broker.stop();
    broker.restart();
    let (mut stream, mut unread) = (connect(&broker), (0..PARTITIONS).collect::<Vec<i32>>());
    while !unread.is_empty() {
        let asked =
            |&partition| FetchPartition { partition, partition_max_bytes: 1 << 20, ..Default::default() };
        let partitions = unread.iter().map(asked).collect();
        let topics = vec![FetchTopic { topic: Str::from(&*topic), partitions, ..Default::default() }];
        let answer = ask(&mut stream, 11, &FetchRequest { max_bytes: 1 << 20, topics, ..Default::default() });
        let answers = answer.unwrap().responses.remove(0).partitions;
        let left = answers.iter().filter(|told| told.records.is_empty()).map(|told| told.partition_index);
        let before = std::mem::replace(&mut unread, left.collect()).len();
        assert!(unread.len() < before, "it gets nothing of {before} partitions");
    }
    assert!(!broker.said().contains("wait for descriptors"));
}

#[test]
fn only_a_produce_request_may_be_as_large_as_the_setting_says() {
    let broker = Broker::spawn(&["cores=1"]);
    let mut stream = connect(&broker);
    let length = broker::limits::FRAME_WITHOUT_RECORDS_BYTES_MAX as u32 + 1;
    stream
        .write_all(
            &[&length.to_be_bytes()[..], &(CreateTopicsRequest::API_KEY as i16).to_be_bytes()].concat(),
        )
        .unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0, "it is closed before it has sent more");
    let topic = Admin::new(&broker).create("large", 1);
    let answer = ask(&mut connect(&broker), 9, &produce_request(&topic, 0, length as usize)).unwrap();
    assert_eq!(answer.responses[0].partition_responses[0].error_code, ErrorCode::MessageTooLarge.code());
}

#[test]
fn connections_are_accepted_at_the_rate_that_is_set() {
    let broker = Broker::spawn(&["max.connection.creation.rate=20"]);
    let started = Instant::now();
    let mut open: Vec<TcpStream> = (0..80).map(|_| connect(&broker)).collect();
    assert!(open.iter_mut().all(is_served), "late, but all");
    // A second's worth may come at once; the kernel spreads the rest unevenly over the shards.
    let taken = started.elapsed();
    assert!(taken > Duration::from_secs(2), "{taken:?}");
}

#[test]
fn a_connection_that_says_nothing_for_too_long_is_closed_and_one_that_waits_is_not() {
    let broker = Broker::spawn(&["connections.max.idle.ms=1000"]);
    let topic = Admin::new(&broker).create("quiet", 1);
    let (mut silent, mut lively, mut waiting) = (connect(&broker), connect(&broker), connect(&broker));
    assert!(is_served(&mut silent) && is_served(&mut lively));
    let began = Instant::now();
    // A fetch that waits for longer than a connection may be idle: it is the broker that is silent.
    let partitions = vec![FetchPartition { partition_max_bytes: 1 << 20, ..Default::default() }];
    let topics = vec![FetchTopic { topic: Str::from(topic.as_str()), partitions, ..Default::default() }];
    let fetch =
        FetchRequest { max_wait_ms: 3000, min_bytes: 1, max_bytes: 1 << 20, topics, ..Default::default() };
    let fetch =
        std::thread::spawn(move || ask(&mut waiting, 11, &fetch).map(|answer| (answer, began.elapsed())));
    let watch = std::thread::spawn(move || {
        let read = silent.read(&mut [0; 4]);
        (read, began.elapsed())
    });
    while began.elapsed() < Duration::from_secs(4) {
        assert!(is_served(&mut lively), "it says something every now and then");
        std::thread::sleep(Duration::from_millis(300));
    }
    let (read, closed_after) = watch.join().unwrap();
    assert_eq!(read.unwrap(), 0, "closed in order");
    // Half as long again, and some time for a machine that is busy.
    assert!((900..3500).contains(&closed_after.as_millis()), "{closed_after:?}");
    let (answer, answered_after) = fetch.join().unwrap().expect("an answer");
    assert_eq!(answer.responses[0].partitions[0].error_code, 0);
    assert!(answered_after >= Duration::from_secs(3), "{answered_after:?}");
    let idle = figures::samples(&broker, "corelane_connections_closed_total");
    let idle: f64 = idle.iter().filter(|(labels, _)| labels.contains("\"idle\"")).map(|(_, n)| n).sum();
    // The harness and its admin client had connections too.
    assert!(idle >= 1.0, "{idle}");
    assert!(broker.said().contains("idle connection closed"));
}

/// A connection with a request of a mebibyte that begins, and does not go on.
fn half_a_request(broker: &Broker, sent_bytes: usize) -> TcpStream {
    let mut stream = connect(broker);
    stream.set_write_timeout(Some(Duration::from_millis(20))).unwrap();
    let mut bytes = vec![0; sent_bytes];
    bytes[..8].copy_from_slice(&[0, 0x10, 0, 0, 0, 0, 0, 9]);
    // Without memory the broker does not read on.
    let _ = stream.write_all(&bytes);
    stream
}

#[test]
fn a_healthy_client_works_beside_five_hundred_requests_that_stand_still() {
    let broker = Broker::spawn(&[]);
    let topic = Admin::new(&broker).create("healthy", 2);
    // A few bytes of each cost little; most of each is more than there is memory for.
    for sent_bytes in [20_000, 400_000] {
        let hostile: Vec<TcpStream> = (0..500).map(|_| half_a_request(&broker, sent_bytes)).collect();
        let (mut worst, mut worst_small) = (Duration::ZERO, Duration::ZERO);
        // Several connections, so that both shards are met.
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
        // These have memory of their own; what is left is what the machine does.
        assert!(
            worst_small < Duration::from_secs(1),
            "a small request waited for large ones: {worst_small:?}"
        );
        println!("{sent_bytes} bytes of 500 requests: the slowest answer beside them took {worst:?}");
        // One of them is found out in a second; all of them, as many at a time as have room, in six to ten.
        assert!(worst < Duration::from_secs(5), "{worst:?}");
        drop(hostile);
    }
    assert!(broker.said().contains("its request stood still while others waited for memory"));
}

#[test]
fn who_fills_the_memory_and_sends_slowly_keeps_no_other_address_waiting() {
    const STEP_BYTES: usize = 64 << 10;
    if TcpListener::bind("[::1]:0").is_err() {
        return println!("this machine has only one address");
    }
    let mut broker = Broker::spawn(&["cores=1"]);
    let topic = Admin::new(&broker).create("healthy", 1);
    let port = broker.bootstrap().rsplit_once(':').unwrap().1.to_owned();
    broker.stop();
    broker.set(&format!("listeners=PLAINTEXT://:{port}"));
    broker.try_restart().unwrap();
    // Together more than there is.
    let hostile: Vec<TcpStream> = (0..100).map(|_| half_a_request(&broker, 200_000)).collect();
    while figures::sum(&broker, "corelane_request_memory_waiters") < 1.0 {
        std::thread::sleep(Duration::from_millis(5));
    }
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _over = SetAtEnd(&is_over);
        scope.spawn(|| {
            let step = vec![0; STEP_BYTES];
            while !is_over.load(Ordering::Relaxed) {
                for mut stream in &hostile {
                    let _ = stream.write(&step);
                }
                std::thread::sleep(Duration::from_millis(400));
            }
        });
        let mut healthy = TcpStream::connect(format!("[::1]:{port}")).unwrap();
        healthy.set_read_timeout(Some(PATIENCE)).unwrap();
        let began = Instant::now();
        for value_bytes in [20_000, 900_000, 20_000, 900_000] {
            produce(&mut healthy, &topic, 0, value_bytes);
        }
        let took = began.elapsed();
        assert!(figures::sum(&broker, "corelane_request_memory_waiters") > 0.0, "the others wait");
        assert!(took < Duration::from_secs(3), "{took:?}");
    });
}

#[test]
fn requests_of_which_only_the_length_has_come_leave_the_memory_to_others() {
    let broker = Broker::spawn(&["cores=1"]);
    let topic = Admin::new(&broker).create("large", 4);
    // One that needs nearly all there is, and many that need much.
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
        let answer = ask(&mut healthy, 9, &request).unwrap();
        assert!(answer.responses[0].partition_responses.iter().all(|partition| partition.error_code == 0));
    }
    assert!(!broker.said().contains("stood still"), "somebody waited for memory");
    drop(announced);
}

#[test]
fn small_requests_that_begin_and_do_not_go_on_hold_no_memory() {
    let broker = Broker::spawn(&["cores=1"]);
    // Of a produce request and a fetch of 16 KiB each: the length and the API.
    let begun = [[0, 0, 0x40, 0, 0, 0], [0, 0, 0x40, 0, 0, 1]];
    let mut hostile: Vec<TcpStream> = (0..700).map(|_| connect(&broker)).collect();
    for (number, stream) in hostile.iter_mut().enumerate() {
        stream.write_all(&begun[number % 2]).unwrap();
    }
    let mut healthy = connect(&broker);
    assert!((0..10).all(|_| is_served(&mut healthy)));
    figures::wait_for(&broker, "corelane_connections", 700.0);
    assert!(figures::sum(&broker, "corelane_memory_used_bytes") < 1.0);
    assert!(!broker.said().contains("stood still"), "nobody waited for memory");
}

#[test]
fn a_flood_of_refused_connections_leaves_few_lines_in_the_log() {
    let broker = Broker::spawn(&[]);
    let started = Instant::now();
    let refused = 500;
    for _ in 0..refused {
        let mut stream = connect(&broker);
        stream.write_all(&[0xff; 8]).unwrap();
        // Closed with what was not read: an end or a reset.
        let _ = stream.read(&mut [0]);
    }
    let shards = 2;
    let seconds = started.elapsed().as_secs() as usize + 2;
    let lines = broker.said().lines().filter(|line| line.contains("frame length refused")).count();
    let most = shards * seconds * broker::limits::CLIENT_LINES_PER_SECOND as usize;
    println!("{lines} lines for {refused} connections, at most {most}");
    assert!((1..=most.min(refused - 1)).contains(&lines), "{lines} lines");
}

#[test]
fn more_honest_requests_than_there_is_memory_for_are_all_answered() {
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
    assert!(!broker.said().contains("stood still"), "nobody was closed");
}

/// A fetch that waits for records that never come, and names its partition so many times.
fn long_poll(topic: &str, times: usize) -> Vec<u8> {
    let asked = FetchPartition { partition_max_bytes: 1, ..Default::default() };
    let topic = FetchTopic { topic: Str::from(topic), partitions: vec![asked; times], ..Default::default() };
    let body =
        FetchRequest { max_wait_ms: i32::MAX, min_bytes: 1, topics: vec![topic], ..Default::default() };
    frame::request(11, 7, None, &body).into_contiguous().to_vec()
}

#[test]
fn a_connection_that_waits_takes_little_memory_which_is_given_back_when_very_many_have_gone() {
    const COUNT: usize = 6000;
    let descriptors = reactor::process::raise_descriptor_limit().unwrap();
    assert!(descriptors > COUNT as u64 * 3 / 2, "{descriptors} descriptors are too few for this test");
    let broker = Broker::spawn(&["cores=2"]);
    let poll = long_poll(&Admin::new(&broker).create("quiet", 1), 1);
    let resident = || figures::sum(&broker, "process_resident_memory_bytes");
    let before = resident();
    let mut waiting: Vec<TcpStream> = (0..COUNT).map(|_| connect(&broker)).collect();
    for stream in &mut waiting {
        stream.write_all(&poll).unwrap();
    }
    figures::wait_for(&broker, "corelane_fetches_parked", COUNT as f64);
    let taken = resident() - before;
    let each = taken / COUNT as f64;
    println!("{each:.0} bytes each");
    assert!(each < broker::limits::CONNECTION_BYTES as f64, "each takes {each:.0} bytes");
    drop(waiting);
    let gone = Instant::now();
    while resident() - before > taken / 3.0 {
        assert!(gone.elapsed() < PATIENCE, "{:.0} of {taken:.0} bytes are kept", resident() - before);
        std::thread::sleep(Duration::from_millis(100));
    }
    println!("{:.0} of {taken:.0} bytes are kept after {:?}", resident() - before, gone.elapsed());
}

#[test]
fn those_who_wait_keep_nobody_from_being_read_and_leave_nothing_behind() {
    let broker = Broker::spawn(&[]);
    let admin = Admin::new(&broker);
    let (quiet, busy) = (admin.create("quiet", 1), admin.create("busy", 2));
    let polls = long_poll(&quiet, 400).repeat(64);
    let mut waiting: Vec<TcpStream> = (0..60).map(|_| connect(&broker)).collect();
    for stream in &mut waiting {
        stream.set_write_timeout(Some(Duration::from_millis(20))).unwrap();
        // No more is taken than the first.
        let _ = stream.write_all(&polls);
    }
    let mut worst = Duration::ZERO;
    for round in 0..6 {
        let (mut healthy, started) = (connect(&broker), Instant::now());
        produce(&mut healthy, &busy, round % 2, 100);
        worst = worst.max(started.elapsed());
    }
    assert!(worst < Duration::from_secs(1), "a small request waited for {worst:?}");
    figures::wait_for(&broker, "corelane_fetches_parked", 60.0);
    let sum = |name: &str| figures::sum(&broker, name);
    drop(waiting);
    let gone = Instant::now();
    // The harness and its clients have connections, too.
    while sum("corelane_memory_used_bytes") > 0.0 || sum("corelane_connections") > 10.0 {
        assert!(gone.elapsed() < Duration::from_secs(10), "not given back: {:?}", held(&broker));
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The most memory that the broker has had.
fn peak_bytes(broker: &Broker) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", broker.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() * 1024
}

#[test]
fn a_crowd_that_asks_for_tiny_batches_is_answered_within_the_budgets() {
    const COUNT: usize = 1500;
    /// `parked`, the lighter `work`, `reads`, `answers`; small `requests`.
    const BUDGETS_BYTES: usize = (12 + 6 + 2 + 8 + 4) << 20;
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
        let asked =
            |partition| FetchPartition { partition, partition_max_bytes: 1 << 20, ..Default::default() };
        let asked = FetchTopic {
            topic: Str::from(&*topic),
            partitions: (0..partitions).map(asked).collect(),
            ..Default::default()
        };
        let fetch = FetchRequest { max_bytes: 1 << 20, topics: vec![asked], ..Default::default() };
        let fetch = frame::request(11, 7, None, &fetch).into_contiguous();
        let before = peak_bytes(&broker);
        let mut crowd: Vec<TcpStream> = (0..COUNT).map(|_| connect(&broker)).collect();
        for stream in &mut crowd {
            stream.write_all(&fetch).unwrap();
        }
        for stream in &mut crowd {
            let answer = receive::<FetchRequest>(stream, 11).unwrap();
            assert!(!answer.responses[0].partitions[0].records.is_empty());
        }
        let taken = peak_bytes(&broker) - before;
        let each = broker::limits::CONNECTION_BYTES + broker::limits::CONNECTION_SHARD_BYTES;
        println!("{partitions} partitions: {taken} bytes");
        assert!(taken < COUNT * each + BUDGETS_BYTES, "{partitions} partitions: {taken} bytes");
    }
}

#[test]
fn what_waits_behind_answers_that_nobody_reads_takes_little_memory() {
    let broker = Broker::spawn(&["cores=1"]);
    // The first answers fill the socket. What comes then is refused in few bytes.
    let long = PartitionProduceData { index: 0, records: Some(Bytes::from_static(&[0; 20])) };
    let large = PartitionProduceData { index: 0, records: Some(Bytes::from(vec![0; 1_000_000])) };
    let request = |partition_data: Vec<PartitionProduceData>| {
        let topic = TopicProduceData { name: Str::from("nobody's"), partition_data, ..Default::default() };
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
                // Who keeps others from their memory may be closed.
                let _ = requests.try_for_each(|request| stream.write_all(request));
            });
        }
    });
    let resident = figures::sum(&broker, "process_resident_memory_bytes") / 1e6;
    println!("{resident} MB");
    assert!(resident < 250.0, "{resident} MB: {:?}", held(&broker));
    assert!(is_served(&mut connect(&broker)));
}

#[test]
fn small_requests_that_wait_for_the_control_thread_leave_their_memory_to_others() {
    let broker = Broker::spawn(&["cores=1"]);
    // Each takes the thread for milliseconds, and leaves nothing.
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
    let received = || figures::sum(&broker, "corelane_received_bytes_total");
    while received() < (crowd.len() * request.len()) as f64 {
        std::thread::sleep(Duration::from_millis(1));
    }
    loop {
        let held: f64 = held(&broker).iter().map(|(_, bytes)| bytes).sum();
        let answered = crowd.iter().filter(|stream| stream.peek(&mut [0]).is_ok()).count();
        assert!(answered < crowd.len() / 2, "{held} bytes are held for those who wait");
        if held < 10_000.0 {
            break;
        }
    }
}

fn held(broker: &Broker) -> Vec<(String, f64)> {
    figures::samples(broker, "corelane_memory_used_bytes").into_iter().filter(|(_, n)| *n > 0.0).collect()
}

#[test]
fn who_waits_is_charged_for_what_he_is_called() {
    let broker = Broker::spawn(&["cores=1"]);
    let quiet = Admin::new(&broker).create("quiet", 1);
    let asked = FetchPartition { partition_max_bytes: 1, ..Default::default() };
    let topics =
        vec![FetchTopic { topic: Str::from(quiet.as_str()), partitions: vec![asked], ..Default::default() }];
    let body = FetchRequest { max_wait_ms: i32::MAX, min_bytes: 1, topics, ..Default::default() };
    let name = Str::from("x".repeat(30_000));
    let mut stream = connect(&broker);
    stream.write_all(&frame::request(11, 7, Some(&name), &body).into_contiguous()).unwrap();
    figures::wait_for(&broker, "corelane_fetches_parked", 1.0);
    let parked = held(&broker).into_iter().find(|(kind, _)| kind.contains("\"parked\""));
    assert!(parked.as_ref().is_some_and(|(_, bytes)| *bytes >= 30_000.0), "{parked:?}");
}

#[test]
fn those_who_wait_for_very_many_partitions_leave_room_for_others_to_wait() {
    let broker = Broker::spawn(&["cores=1"]);
    let topic = Admin::new(&broker).create("wide", 1_000);
    let poll = |partitions: i32, max_wait_ms| {
        let asked =
            |partition| FetchPartition { partition, partition_max_bytes: 1 << 20, ..Default::default() };
        let partitions = (0..partitions).map(asked).collect();
        let topics = vec![FetchTopic { topic: Str::from(topic.as_str()), partitions, ..Default::default() }];
        FetchRequest { max_wait_ms, min_bytes: 1, max_bytes: 1 << 20, topics, ..Default::default() }
    };
    // 35 of them leave room for eight partitions, whatever comes first.
    let request = frame::request(11, 7, None, &poll(936, i32::MAX)).into_contiguous();
    let mut crowd: Vec<TcpStream> = (0..40).map(|_| connect(&broker)).collect();
    let received = || figures::sum(&broker, "corelane_received_bytes_total");
    let all = received() + (crowd.len() * request.len()) as f64;
    for stream in &mut crowd {
        stream.write_all(&request).unwrap();
    }
    // Who waits, or has his answer, holds no request any more.
    while received() < all || held(&broker).iter().any(|(kind, _)| kind.contains("\"requests\"")) {
        std::thread::sleep(Duration::from_millis(5));
    }
    let mut honest = connect(&broker);
    for _ in 0..8 {
        let started = Instant::now();
        let answer = ask(&mut honest, 11, &poll(10, 200)).unwrap();
        assert_eq!(answer.throttle_time_ms, 0, "there was no room to wait");
        assert!(started.elapsed() >= Duration::from_millis(200), "{:?}", started.elapsed());
    }
}

/// Metadata of so many topics with long names that begin with `name`.
fn metadata_of(name: &str, topics: usize, allow_auto_topic_creation: bool) -> MetadataRequest {
    let topic = |number: usize| {
        let name = Some(Str::from(format!("{name}-{number:0>150}")));
        MetadataRequestTopic { name, ..Default::default() }
    };
    let topics = Some((0..topics).map(topic).collect());
    MetadataRequest { topics, allow_auto_topic_creation, ..Default::default() }
}

#[test]
fn who_asks_for_topics_does_not_wait_for_those_who_have_some_made() {
    let making = |client| metadata_of(&format!("{client}"), 50, true);
    for answer in answers_of_makers(9, making) {
        assert_eq!(answer.topics.len(), 50);
        assert!(answer.topics.iter().all(|topic| topic.error_code == 0), "{answer:?}");
    }
}

#[test]
fn who_asks_for_topics_does_not_wait_for_those_who_look_for_the_first_coordinator() {
    let group = |number: usize| Str::from(format!("{number:0>150}"));
    let finding =
        |_| FindCoordinatorRequest { coordinator_keys: (0..50).map(group).collect(), ..Default::default() };
    for answer in answers_of_makers(4, finding) {
        assert_eq!(answer.coordinators.len(), 50);
        assert!(answer.coordinators.iter().all(|found| found.error_code == 0), "{answer:?}");
        assert_eq!(answer.coordinators[49].key, group(49));
    }
}

/// What 40 clients are answered whose requests of more than 4 KiB have topics made. Another one, who only asks, is answered before them.
fn answers_of_makers<R: Request>(version: i16, request_of: impl Fn(usize) -> R) -> Vec<R::Response> {
    let faults = Faults::none();
    let broker = Broker::spawn_in(None, &faults.env(), &["cores=1"]);
    let making = |client| frame::request(version, 7, None, &request_of(client)).into_contiguous();
    let mut makers: Vec<TcpStream> = (0..40).map(|_| connect(&broker)).collect();
    let mut honest = connect(&broker);
    assert!(is_served(&mut honest));
    // The control thread makes the first topics, and does nothing else meanwhile.
    faults.set(&["sync */metadata/*.log* HELD=4000 times=1"]);
    let received = || figures::sum(&broker, "corelane_received_bytes_total");
    let all = received() + (makers.len() * making(10).len()) as f64;
    for (stream, client) in makers.iter_mut().zip(10..) {
        stream.write_all(&making(client)).unwrap();
    }
    while received() < all {
        std::thread::sleep(Duration::from_millis(5));
    }
    let answer = ask(&mut honest, 9, &metadata_of("other", 50, false)).unwrap();
    assert_eq!(answer.topics.len(), 50);
    for stream in &makers {
        stream.set_nonblocking(true).unwrap();
        let waits = stream.peek(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
        assert!(waits, "the others have their answers already");
    }
    let answer = |stream: &mut TcpStream| {
        stream.set_nonblocking(false).unwrap();
        receive::<R>(stream, version).unwrap()
    };
    makers.iter_mut().map(answer).collect()
}

#[test]
fn a_client_that_closes_only_its_own_side_is_answered_at_once() {
    let broker = Broker::spawn(&[]);
    let topic = Admin::new(&broker).create("quiet", 1);
    let mut stream = connect(&broker);
    stream.write_all(&long_poll(&topic, 1).repeat(3)).unwrap();
    let started = Instant::now();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut answers = Vec::new();
    stream.read_to_end(&mut answers).unwrap();
    let length = u32::from_be_bytes(*answers.first_chunk().unwrap()) as usize + 4;
    assert_eq!(answers.len(), 3 * length, "three answers of one length");
    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
}

#[test]
fn an_answer_that_is_read_slowly_is_whole_and_keeps_no_memory() {
    let broker = Broker::spawn(&["connections.max.idle.ms=1000", "tail.bytes=4194304", "cores=1"]);
    let topic = Admin::new(&broker).create("slow", 1);
    let mut stream = connect(&broker);
    for _ in 0..30 {
        produce(&mut stream, &topic, 0, 900_000);
    }
    let asked = FetchPartition { partition_max_bytes: i32::MAX, ..Default::default() };
    let topics = vec![FetchTopic { topic: Str::from(topic), partitions: vec![asked], ..Default::default() }];
    let body = FetchRequest { min_bytes: 1, max_bytes: i32::MAX, topics, ..Default::default() };
    let request = frame::request(11, 7, None, &body).into_contiguous();
    let read = |pause: Duration| {
        let mut stream = connect(&broker);
        stream.write_all(&request).unwrap();
        let mut length = [0; 4];
        stream.read_exact(&mut length).unwrap();
        let mut answer = vec![0; u32::from_be_bytes(length) as usize];
        for piece in answer.chunks_mut(1 << 20) {
            stream.read_exact(piece).expect("bytes move, so it is not idle");
            std::thread::sleep(pause);
        }
        answer
    };
    let (fast, started) = (read(Duration::ZERO), Instant::now());
    let slow = read(Duration::from_millis(150));
    assert!(started.elapsed() > Duration::from_secs(2) && fast.len() > 20_000_000, "{} bytes", fast.len());
    assert!(fast == slow, "the same bytes, however they were read");
}

#[test]
fn a_batch_whose_header_is_believed_takes_no_more_offsets_than_its_bytes_may_have() {
    let broker = Broker::spawn(&["record.validation=header"]);
    let topic = Admin::new(&broker).create("claims", 1);
    let mut stream = connect(&broker);
    for (offset, codec) in [Codec::None, Codec::Zstd].into_iter().enumerate() {
        let mut batch = BatchBuilder::new(codec);
        batch.push(&NewRecord { timestamp: 1, ..Default::default() });
        let honest = batch.build().unwrap();
        let mut header = BatchHeader::parse(&honest).unwrap();
        (header.record_count, header.last_offset_delta) = (i32::MAX, i32::MAX - 1);
        let mut lying = honest.to_vec();
        lying[..HEADER_LEN].copy_from_slice(&header.to_bytes());
        set_crc(&mut lying);
        let lying = Bytes::from(lying);
        let mut send = |batch: &Bytes| {
            let answer = ask(&mut stream, 9, &request_with(&topic, 0, batch.clone())).unwrap();
            let answer = &answer.responses[0].partition_responses[0];
            (answer.error_code, answer.base_offset)
        };
        // Each would end the segment before it.
        assert_eq!(send(&lying).0, ErrorCode::InvalidRecord as i16);
        assert_eq!(send(&honest), (0, offset as i64));
    }
}

/// One request, again and again on each of many connections, some of them ahead: the broker always has more to do.
struct Crowd {
    request: Vec<u8>,
    ahead: usize,
    is_over: AtomicBool,
    answers: AtomicUsize,
}

impl Crowd {
    const CONNECTIONS: usize = 100;

    fn of<R: Request>(version: i16, body: &R, ahead: usize) -> Crowd {
        let request = frame::request(version, 7, Some(&Str::from("crowd")), body).into_contiguous().to_vec();
        Crowd { request, ahead, is_over: AtomicBool::new(false), answers: AtomicUsize::new(0) }
    }

    /// What a request of another client takes meanwhile, the quickest quarter of so many, and what [`run`](Self::run) says.
    fn beside(&self, broker: &Broker, count: usize, mut asked: impl FnMut()) -> (Duration, Duration) {
        std::thread::scope(|scope| {
            let over = SetAtEnd(&self.is_over);
            let round = scope.spawn(|| self.run(broker));
            while self.answers.load(Ordering::Relaxed) < Self::CONNECTIONS && !round.is_finished() {
                std::thread::yield_now();
            }
            let mut timed = || {
                let began = Instant::now();
                asked();
                began.elapsed()
            };
            // Not the median: while the machine's other programs have the cores, nobody is served.
            let took = quartile((0..count).map(|_| timed()).collect(), 1);
            drop(over);
            (took, round.join().unwrap())
        })
    }

    /// Asks until it is over. In what time each connection has an answer, the median.
    fn run(&self, broker: &Broker) -> Duration {
        let mut streams: Vec<_> = (0..Self::CONNECTIONS).map(|_| connect(broker)).collect();
        for stream in &mut streams {
            stream.write_all(&self.request.repeat(self.ahead)).unwrap();
        }
        let mut rounds = Vec::new();
        while !self.is_over.load(Ordering::Relaxed) {
            let began = Instant::now();
            for stream in &mut streams {
                let mut length = [0; 4];
                stream.read_exact(&mut length).unwrap();
                stream.read_exact(&mut vec![0; u32::from_be_bytes(length) as usize]).unwrap();
                stream.write_all(&self.request).unwrap();
                self.answers.fetch_add(1, Ordering::Relaxed);
            }
            rounds.push(began.elapsed());
        }
        quartile(rounds, 2)
    }
}

fn quartile(mut times: Vec<Duration>, quarters: usize) -> Duration {
    times.sort_unstable();
    times[times.len() * quarters / 4]
}

fn latest(topic: &Str, partitions: i32) -> ListOffsetsRequest {
    let latest =
        |partition_index| ListOffsetsPartition { partition_index, current_leader_epoch: -1, timestamp: -1 };
    let topic = ListOffsetsTopic { name: topic.clone(), partitions: (0..partitions).map(latest).collect() };
    ListOffsetsRequest { replica_id: -1, topics: vec![topic], ..Default::default() }
}

#[test]
fn a_small_request_does_not_wait_behind_a_hundred_connections_that_ask_for_more() {
    /// Without an epoch for each partition, 320 of them are asked for in less than 4 KiB.
    const VERSION: i16 = 3;
    let broker = Broker::spawn(&[]);
    let admin = Admin::new(&broker);
    let wide = Str::from(admin.create("wide", broker::limits::ANSWER_PARTITIONS_SHORT as i32));
    // On both shards, so that both are waited for.
    let narrow = latest(&Str::from(admin.create("narrow", 2)), 2);
    let topic = MetadataRequestTopic { name: Some(wide.clone()), ..Default::default() };
    let metadata = MetadataRequest { topics: Some(vec![topic]), ..Default::default() };
    let crowds =
        [("metadata", Crowd::of(9, &metadata, 8)), ("offsets", Crowd::of(VERSION, &latest(&wide, 320), 8))];
    for (asks_for, crowd) in &crowds {
        assert!(crowd.request.len() < broker::limits::WORK_FROM_BYTES, "it takes no turns of its own");
        let mut stream = connect(&broker);
        let (light, round) = crowd.beside(&broker, 80, || _ = ask(&mut stream, VERSION, &narrow).unwrap());
        println!("{asks_for}: {light:?} for a small request, {round:?} for one of each in the crowd");
        assert!(light * 6 < round, "{asks_for}: {light:?}, and {round:?} for all others");
    }
}

#[test]
fn who_waits_for_a_long_answer_with_memory_of_all_does_not_wait_behind_those_without() {
    const CROWD: usize = 400;
    let broker = Broker::spawn(&["cores=1"]);
    let wide = Str::from(Admin::new(&broker).create("wide", 5_000));
    let asking = |padding: usize| {
        let mut body = metadata_of("absent", padding, false);
        let topic = MetadataRequestTopic { name: Some(wide.clone()), ..Default::default() };
        body.topics.get_or_insert_default().push(topic);
        frame::request(9, 7, Some(&Str::from("crowd")), &body).into_contiguous()
    };
    // Twelve of 18 KB want more work than there is.
    let requests = [vec![asking(0); CROWD], vec![asking(115); 12]].concat();
    let mut crowd: Vec<TcpStream> = requests.iter().map(|_| connect(&broker)).collect();
    let mut honest = connect_from_elsewhere(&broker);
    assert!(crowd.iter_mut().all(is_served) && is_served(&mut honest));
    let received = figures::sum(&broker, "corelane_received_bytes_total");
    for (stream, request) in crowd.iter_mut().zip(&requests) {
        stream.write_all(request).unwrap();
    }
    let sent: usize = requests.iter().map(Bytes::len).sum();
    figures::wait_for(&broker, "corelane_received_bytes_total", received + sent as f64);
    assert_eq!(ask(&mut honest, 9, &metadata_of("other", 115, false)).unwrap().topics.len(), 115);
    let waits = |stream: &TcpStream| {
        stream.set_nonblocking(true).unwrap();
        stream.peek(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    };
    assert!(crowd[..CROWD].iter().any(waits), "it has waited for all of the crowd");
}

#[test]
fn a_megabyte_does_not_wait_behind_a_hundred_connections_that_fetch_or_send_more() {
    const LARGE_BYTES: usize = 900_000;
    let broker = Broker::spawn(&["cores=1"]);
    let topic = Admin::new(&broker).create("large", 1);
    let mut stream = connect_from_elsewhere(&broker);
    (0..2).for_each(|_| produce(&mut stream, &topic, 0, LARGE_BYTES));
    let fetch = |batches: usize| {
        let partition_max_bytes = (batches * (LARGE_BYTES + 1_000)) as i32;
        let partitions = vec![FetchPartition { partition_max_bytes, ..Default::default() }];
        let topic = FetchTopic { topic: Str::from(topic.clone()), partitions, ..Default::default() };
        FetchRequest { topics: vec![topic], ..Default::default() }
    };
    let crowd = Crowd::of(4, &fetch(2), 1);
    let (light, round) = crowd.beside(&broker, 40, || {
        let answer = ask(&mut stream, 4, &fetch(1)).unwrap();
        assert!(answer.responses[0].partitions[0].records.len() > LARGE_BYTES);
    });
    println!("{light:?} for a large fetch, {round:?} for one of each in the crowd");
    assert!(light * 6 < round, "{light:?}, and {round:?} for all others");
    // No disk is in this: there is no such topic.
    let send = produce_request("nowhere", 0, LARGE_BYTES);
    let crowd = Crowd::of(9, &send, 2);
    let (light, round) = crowd.beside(&broker, 40, || _ = ask(&mut stream, 9, &send).unwrap());
    println!("{light:?} for a large request, {round:?} for one of each in the crowd");
    assert!(light * 6 < round, "{light:?}, and {round:?} for all others");
}

/// Asks until the broker has made what it needs for groups.
fn coordinated<R: Request>(
    stream: &mut TcpStream,
    version: i16,
    body: &R,
    is_done: impl Fn(&R::Response) -> bool,
) {
    let deadline = Instant::now() + PATIENCE;
    while !is_done(&ask(stream, version, body).unwrap()) {
        assert!(Instant::now() < deadline, "groups are not served");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn nobody_waits_for_others_to_read_their_long_answers() {
    const NAMES: u32 = 20;
    let broker = Broker::spawn(&["cores=1", "offsets.topic.num.partitions=1"]);
    let topic = Admin::new(&broker).create("positions", 100);
    let mut stream = connect(&broker);
    let group = |number: i32| Str::from(format!("group{number}"));
    let text = Some(Str::from("m".repeat(4_000)));
    let position = |partition_index| OffsetCommitRequestPartition {
        partition_index,
        committed_offset: 5,
        committed_metadata: text.clone(),
        ..Default::default()
    };
    let find = FindCoordinatorRequest { key: group(0), ..Default::default() };
    coordinated(&mut stream, 1, &find, |found| found.error_code == 0);
    for number in 0..20 {
        let partitions = (0..100).map(position).collect();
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
        coordinated(&mut stream, 7, &commit, |done| done.topics[0].partitions[0].error_code == 0);
    }
    // Eight megabytes, of which sockets take half.
    let all =
        |number| OffsetFetchRequestGroup { group_id: group(number), topics: None, ..Default::default() };
    let much = OffsetFetchRequest { groups: (0..20).map(all).collect(), ..Default::default() };
    let started = Instant::now();
    let crowd: Vec<_> = (0..NAMES)
        .map(|name| {
            let mut stream = connect(&broker);
            let name = Str::from(format!("name{name}"));
            stream.write_all(&frame::request(8, 7, Some(&name), &much).into_contiguous()).unwrap();
            stream
        })
        .collect();
    // All have begun to be answered, and nobody reads on.
    for mut stream in &crowd {
        stream.read_exact(&mut [0; 4]).unwrap();
    }
    let took = started.elapsed();
    assert!(took < Duration::from_millis(100) * NAMES, "{took:?}");
}
