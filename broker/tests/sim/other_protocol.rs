//! A minimal second protocol, built only on `broker_server`.
//!
//! Each frame, in either direction, is an operation byte, a two-byte length and a body.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_config::listener::ListenerId;
use broker_config::{BrokerConfig, Settings};
use broker_metadata::view::TopicRef;
use broker_node::start::simulated::{self, Broker};
use broker_server::append::{AppendRequest, TopicKey, append};
use broker_server::auth::Authenticator;
use broker_server::context::Context;
use broker_server::net::connection::Connection;
use broker_server::net::frame_reader::{Frame, FrameError, FrameHead, FrameReader};
use broker_server::net::listener;
use broker_server::net::outgoing::{OutgoingFrame, Records};
use broker_server::net::protocol::Protocol;
use broker_server::peer::Caller;
use broker_server::read::{PartitionRead, ReadRequest, read};
use broker_server::route::Reach;
use broker_server::transactions::verification::TxnVerification;
use broker_shard::Acks;
use broker_shard::budgets::permit::RequestPermit;
use broker_shard::budgets::requests::RequestClass;
use broker_shard::partition::Isolation;
use bytes::{Buf as _, Bytes, BytesMut};
use reactor::sim::{Options, Simulation};
use reactor::{Priority, TcpStream};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{CreatableTopic, CreateTopicsRequest};
use wire::kafka::record_batch::single_batch;

use crate::checkers::budgets;
use crate::client::Client;

const TOPIC: &str = "events";
/// The body is a SASL PLAIN message. The response is the name of the authenticated user.
const LOGIN: u8 = b'L';
/// The body is a partition index and a record value. The response is the offset, or the error, as text.
const PUT: u8 = b'P';
/// The body is a partition index and an offset. The response is the record batches from that offset on.
const GET: u8 = b'G';
const HEAD_LEN: u8 = 3;

struct TinyProtocol;

impl Protocol for TinyProtocol {
    type FrameKind = u8;

    fn frame_head(buffered: &[u8], frame_bytes_max: usize) -> Result<Option<FrameHead<u8>>, FrameError> {
        let Some(&[kind, high, low]) = buffered.first_chunk() else { return Ok(None) };
        let len = usize::from(u16::from_be_bytes([high, low]));
        if len > frame_bytes_max {
            return Err(FrameError::Length(len as i32));
        }
        let class = if kind == PUT { RequestClass::Write } else { RequestClass::Read };
        Ok(Some(FrameHead { prefix_len: HEAD_LEN, len, class, may_share_buffer: false, kind }))
    }

    async fn serve(self: &Rc<Self>, connection: &Connection) {
        let Connection { context, activity, .. } = connection;
        let (peer, mut reader) = (connection.peer(), FrameReader::<Self>::new(connection));
        let mut authenticator = Authenticator::new(context, peer, None);
        assert!(authenticator.select("PLAIN").is_ok());
        let message = reader.read_uncharged(authenticator.frame_bytes_max()).await.unwrap();
        let Ok((_, Some(_))) = authenticator.authenticate(message).await else { return };
        connection.mark_authenticated();
        let session = peer.session.borrow().clone();
        let key = context.client_keys.key_for(session.address, "");
        let caller = Caller { peer, session: &session, client_id: "", key };
        let mut response = text_frame(LOGIN, session.principal.user().unwrap());
        while connection.send(&mut vec![response], || 0).await.is_ok()
            && let Ok(head) = reader.read_head(|| activity.frame_started()).await
            && let Ok(frame) = reader.read_frame(&head, activity).await
        {
            activity.frame_read(false);
            response = match head.kind {
                PUT => put(context, &caller, frame).await,
                _ => get(context, &caller, frame).await,
            };
            activity.request_completed();
        }
    }
}

async fn put(
    context: &Rc<Context>,
    caller: &Caller<'_>,
    Frame { mut bytes, mut permit }: Frame,
) -> OutgoingFrame {
    let request = AppendRequest {
        acks: Some(Acks::All),
        reach: Reach::Node,
        // This version of Produce allows every feature of record batches.
        version: 13,
        verified: TxnVerification::default(),
        forwarding: None,
        arrived: reactor::now(),
        frame_bytes: bytes.len(),
        quota_bytes: bytes.len(),
    };
    let (index, mut batch) = (i32::from(bytes.get_u8()), BatchBuilder::new(Codec::None));
    batch.push(&NewRecord {
        timestamp: reactor::wall_clock_ms(),
        value: Some(&bytes),
        ..NewRecord::default()
    });
    let batches = [(index, Some(batch.build().unwrap()))].into_iter();
    let topics = [(TopicKey::Name(TOPIC.into()), batches)].into_iter();
    let mut pending = append(context, caller, &mut permit, topics, &request).await;
    let (_, result) = pending.finish().await.flat_map(|(_, results)| results).next().unwrap();
    text_frame(
        PUT,
        &result.map_or_else(|error| format!("{:?}", error.code), |done| done.base_offset.to_string()),
    )
}

async fn get(context: &Rc<Context>, caller: &Caller<'_>, frame: Frame) -> OutgoingFrame {
    let partition = PartitionRead {
        topic: TopicRef::Name(TOPIC),
        index: frame.bytes[0].into(),
        offset: frame.bytes[1].into(),
        bytes_max: u16::MAX.into(),
        current_leader_epoch: -1,
        last_fetched_epoch: -1,
    };
    // The frame's memory is released before the long poll.
    drop(frame);
    let request = ReadRequest {
        reach: Reach::Node,
        isolation: Isolation::Committed,
        includes_hidden: false,
        includes_parked: false,
        rack: None,
        bytes_min: 1,
        bytes_max: partition.bytes_max,
        timeout: Duration::from_secs(10),
    };
    let mut result =
        read(context, caller, &RequestPermit::default(), [partition].into_iter(), &request).await;
    let (outcome, mut response) = (result.outcomes.remove(0), OutgoingFrame::default());
    response.push_bytes(head(GET, outcome.bytes));
    response.push_records(Records { source: result.items[0].source(&outcome), parts: outcome.parts });
    response
}

fn head(operation: u8, len: usize) -> Bytes {
    let [high, low] = u16::try_from(len).unwrap().to_be_bytes();
    vec![operation, high, low].into()
}

fn text_frame(operation: u8, text: &str) -> OutgoingFrame {
    let mut frame = OutgoingFrame::default();
    frame.push_bytes(head(operation, text.len()));
    frame.push_bytes(text.to_owned().into());
    frame
}

/// Sends one request and returns the body of its response.
async fn call(stream: &TcpStream, operation: u8, body: &[u8]) -> Bytes {
    stream.send(vec![head(operation, body.len()), Bytes::copy_from_slice(body)]).await.unwrap();
    let receive = async |len: usize| {
        let (received, bytes) = stream.recv_into(BytesMut::with_capacity(len), len).await;
        assert_eq!(received.unwrap(), len);
        bytes.freeze()
    };
    let mut head = receive(HEAD_LEN.into()).await;
    assert_eq!(head.get_u8(), operation);
    receive(head.get_u16().into()).await
}

async fn login(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).await.unwrap();
    assert_eq!(call(&stream, LOGIN, b"\0alice\0secret").await, "alice");
    stream
}

/// Starts a broker with two shards, and serves the tiny protocol on shard 1 at the returned address.
async fn start_broker() -> (Broker, SocketAddr) {
    let [kafka, tiny] = [9092, 7000].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let jaas = r#"org.apache.kafka.common.security.plain.PlainLoginModule required user_alice="secret";"#;
    let mut settings = Settings::default();
    for (name, value) in [
        // The test binds a port of its own, and borrows only the security settings of the second listener.
        ("listeners", "PLAINTEXT://127.0.0.1:9092,SASL_PLAINTEXT://127.0.0.1:7001"),
        ("sasl.enabled.mechanisms", "PLAIN"),
        ("listener.name.sasl_plaintext.plain.sasl.jaas.config", jaas),
        ("log.dirs", "/data"),
        ("admin.listener", "none"),
        ("auto.shard.balance.enable", "false"),
    ] {
        settings.set(name, value, None).unwrap();
    }
    let mut config = BrokerConfig::new(settings).unwrap();
    config.store.commit_log_bytes = 2 << 20;
    // A simulated broker binds only its first listener.
    let broker = Broker::start(config, kafka, 2).await.unwrap();
    let topic =
        CreatableTopic { name: TOPIC.into(), num_partitions: 2, replication_factor: 1, ..Default::default() };
    let request = CreateTopicsRequest { topics: vec![topic], ..Default::default() };
    assert_eq!(Client::new(kafka, "admin").call(7, &request).await.unwrap().topics[0].error_code, 0);
    let listen = move |context| async move {
        let socket = Rc::new(listener::bind(tiny).unwrap());
        let accepting = listener::accept(context, ListenerId(1), socket, Rc::new(TinyProtocol));
        reactor::spawn(Priority::Latency, "accept", accepting).detach();
    };
    let first = simulated::contexts().into_iter().find(|context| context.shard.index == ShardId(0)).unwrap();
    first.on_shard_uncounted(ShardId(1), listen).await.unwrap();
    (broker, tiny)
}

async fn append_and_read(address: SocketAddr) {
    let (writer, reader) = (login(address).await, login(address).await);
    // One partition is on the connection's shard, and the other is reached over the mesh.
    for index in 0..2 {
        assert_eq!(call(&writer, PUT, &[index, b'a']).await, "0");
        // This value is too large for the path that small frames take.
        let value = vec![b'x' + index; 40_000];
        let put_later = async {
            reactor::sleep(Duration::from_secs(1)).await;
            call(&writer, PUT, &[&[index][..], &value].concat()).await
        };
        let (offset, records) = futures_util::future::join(put_later, call(&reader, GET, &[index, 1])).await;
        assert_eq!(offset, "1");
        assert_eq!(single_batch(&records).unwrap().header.base_offset, 1);
        assert!(records.windows(value.len()).any(|window| window == value));
    }
    assert_eq!(call(&writer, PUT, &[2, b'a']).await, "UnknownTopicOrPartition");
}

#[test]
fn second_protocol_authenticates_appends_and_long_polls() {
    let sim = Simulation::new(Options::new(1));
    let is_done = Rc::new(Cell::new(false));
    let done = is_done.clone();
    sim.start(sim.machine(4 << 30, None), move || async move {
        let (_broker, address) = start_broker().await;
        append_and_read(address).await;
        reactor::sleep(Duration::from_secs(1)).await;
        for shard in simulated::shards() {
            assert_eq!(shard.metrics.appended_records.get(), 2);
            budgets::check_released(&shard).unwrap();
        }
        done.set(true);
    });
    let deadline = reactor::now() + Duration::from_secs(60);
    while !is_done.get() {
        assert!(sim.step() && reactor::now() < deadline, "the test did not finish");
    }
}
