//! Tests graceful shutdown on SIGTERM under load: the broker completes the requests that it has read, reads
//! no more, exits promptly and loses nothing.

mod cluster;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::message::DeliveryResult;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _, ProducerContext, ThreadedProducer};
use rdkafka::{ClientConfig, TopicPartitionList};
use testkit::{Broker, SetOnDrop};
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::{Str, frame};

/// Counts acknowledged records.
struct AckCounter(&'static AtomicUsize);

impl rdkafka::ClientContext for AckCounter {}

impl ProducerContext for AckCounter {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): Self::DeliveryOpaque) {
        if result.is_ok() {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }
}

#[test]
fn shutdown_under_load_is_prompt_and_keeps_acked_records() {
    static ACKNOWLEDGED: AtomicUsize = AtomicUsize::new(0);
    let mut broker = Broker::spawn(&["num.partitions=4"]);
    let producer: ThreadedProducer<AckCounter> = ClientConfig::new()
        .set("bootstrap.servers", broker.bootstrap())
        .set("enable.idempotence", "true")
        .set("linger.ms", "1")
        .set("queue.buffering.max.messages", "5000")
        .create_with_context(AckCounter(&ACKNOWLEDGED))
        .unwrap();
    // A parked fetch must not delay the shutdown either. The consumer does not subscribe, because librdkafka
    // hangs when it is closed with an assignment that it has not processed (confluentinc/librdkafka#4041,
    // #4884).
    let consumer: BaseConsumer = ClientConfig::new()
        .set("bootstrap.servers", broker.bootstrap())
        .set("group.id", "parked")
        .set("fetch.wait.max.ms", "30000")
        .set("fetch.min.bytes", "10000000")
        .create()
        .unwrap();
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition_range("load", 0, 3);
    consumer.assign(&partitions).unwrap();
    let stop = AtomicBool::new(false);
    let elapsed = std::thread::scope(|scope| {
        let _stop_guard = SetOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(Ordering::SeqCst) {
                let record: BaseRecord<'_, (), str> =
                    BaseRecord::to("load").payload("a record of some length");
                if producer.send(record).is_err() {
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
        });
        let started = Instant::now();
        while ACKNOWLEDGED.load(Ordering::SeqCst) < 1_000 {
            consumer.poll(Duration::from_millis(20));
            assert!(started.elapsed() < Duration::from_secs(60), "timed out waiting for acknowledgments");
        }
        let stop_requested = Instant::now();
        broker.stop();
        stop_requested.elapsed()
    });
    let acknowledged = ACKNOWLEDGED.load(Ordering::SeqCst);
    assert!(elapsed < Duration::from_secs(5), "shutdown took {elapsed:?}");
    broker.restart();
    let reader: BaseConsumer = ClientConfig::new()
        .set("bootstrap.servers", broker.bootstrap())
        .set("group.id", "count")
        .create()
        .unwrap();
    let stored: i64 = (0..4)
        .map(|partition| reader.fetch_watermarks("load", partition, Duration::from_secs(30)).unwrap())
        .map(|(low, high)| high - low)
        .sum();
    assert!(
        stored >= acknowledged as i64,
        "{acknowledged} records were acknowledged, but only {stored} are stored"
    );
    // Both clients wait for the broker when they are dropped, so drop them while it is up.
    drop((producer, consumer));
}

/// Produces more data than the socket buffers can hold, half on each shard. Returns a request that fetches
/// all of it.
fn fill(broker: &Broker) -> Vec<u8> {
    let producer: BaseProducer =
        ClientConfig::new().set("bootstrap.servers", broker.bootstrap()).create().unwrap();
    let value = vec![7; 900_000];
    for number in 0..40 {
        let record: BaseRecord<'_, (), [u8]> =
            BaseRecord::to("long").partition(number % 2).payload(&value[..]);
        assert!(producer.send(record).is_ok());
        producer.flush(Duration::from_secs(30)).unwrap();
    }
    let fetch_partition =
        |partition| FetchPartition { partition, partition_max_bytes: i32::MAX, ..Default::default() };
    let partitions = (0..2).map(fetch_partition).collect();
    let topics = vec![FetchTopic { topic: Str::from("long"), partitions, ..Default::default() }];
    let body = FetchRequest { min_bytes: 1, max_bytes: i32::MAX, topics, ..Default::default() };
    frame::request(11, 7, None, &body).into_contiguous().to_vec()
}

/// Sends `request`, and returns the connection and the length of the response.
fn start_fetch(broker: &Broker, request: &[u8]) -> (TcpStream, usize) {
    let mut stream = TcpStream::connect(broker.bootstrap()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    stream.write_all(request).unwrap();
    let mut length = [0; 4];
    stream.read_exact(&mut length).unwrap();
    (stream, u32::from_be_bytes(length) as usize)
}

#[test]
fn shutdown_finishes_response_that_is_being_read() {
    let mut broker = Broker::spawn(&["num.partitions=2"]);
    let request = fill(&broker);
    let (mut stream, length) = start_fetch(&broker, &request);
    assert!(length > 30_000_000, "{length} bytes");
    let (progress_tx, progress_rx) = std::sync::mpsc::channel();
    let reader = std::thread::spawn(move || {
        let mut buffer = vec![0; 1_000_000];
        let mut remaining = length;
        while remaining > 0 {
            let chunk_len = remaining.min(buffer.len());
            stream
                .read_exact(&mut buffer[..chunk_len])
                .unwrap_or_else(|error| panic!("{remaining} bytes left: {error}"));
            remaining -= chunk_len;
            let _ = progress_tx.send(());
            // Requests that are sent during the shutdown get no response, and must do no harm.
            let _ = stream.write_all(&request);
            // Read steadily, but not at full speed.
            std::thread::sleep(Duration::from_millis(40));
        }
    });
    progress_rx.recv().unwrap();
    broker.stop();
    reader.join().unwrap();
}

#[test]
fn shutdown_does_not_wait_for_client_that_never_reads() {
    let mut broker = Broker::spawn(&["num.partitions=2"]);
    let request = fill(&broker);
    let _unread = start_fetch(&broker, &request);
    let stop_requested = Instant::now();
    broker.stop();
    assert!(stop_requested.elapsed() < Duration::from_secs(6), "{:?}", stop_requested.elapsed());
}
