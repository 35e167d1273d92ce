//! Just enough of each protocol to leave a message in a broker, and to take it out again.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::BytesMut;
use ring::hmac;
use serde_json::{Value, json};
use testkit::mqtt_packet::{CONNACK, CONNECT, Packet};
use testkit::{LONG_TIMEOUT, free_port};
use wire::amqp::method::{BasicGet, ChannelOpen, Method};
use wire_client::amqp::{Incoming, Options, Session};

// The descriptors of AMQP 1.0.
const OPEN: u8 = 0x10;
const BEGIN: u8 = 0x11;
const ATTACH: u8 = 0x12;
const FLOW: u8 = 0x13;
const TRANSFER: u8 = 0x14;
const DISPOSITION: u8 = 0x15;
const ACCEPTED: u8 = 0x24;
const SOURCE: u8 = 0x28;
const TARGET: u8 = 0x29;
const SASL_INIT: u8 = 0x41;
const SASL_OUTCOME: u8 = 0x44;
// Its values of one byte.
const NULL: &[u8] = &[0x40];
const TRUE: &[u8] = &[0x41];
const FALSE: &[u8] = &[0x42];
const ZERO: &[u8] = &[0x43];
const HUNDRED: &[u8] = &[0x52, 100];

/// The ports of a node, other than that for Kafka.
#[derive(Clone, Copy)]
pub(super) struct Ports {
    amqp: u16,
    pub(super) mqtt: u16,
    stomp: u16,
    rocketmq: u16,
}

/// An AMQP 0-9-1 connection with one channel.
pub(super) struct Channel {
    stream: TcpStream,
    session: Session,
}

/// An AMQP 1.0 connection with one link to a JMS queue.
pub(super) struct JmsLink(TcpStream);

/// An MQTT 5 connection with a session that never expires.
pub(super) struct Mqtt5 {
    stream: TcpStream,
    input: BytesMut,
}

impl Ports {
    pub(super) fn new() -> Self {
        Self { amqp: free_port(), mqtt: free_port(), stomp: free_port(), rocketmq: free_port() }
    }

    pub(super) fn listeners(self, kafka: u16) -> String {
        let Self { amqp, mqtt, stomp, rocketmq } = self;
        let all =
            [("PLAINTEXT", kafka), ("AMQP", amqp), ("MQTT", mqtt), ("STOMP", stomp), ("ROCKETMQ", rocketmq)];
        format!(
            "listeners={}",
            all.map(|(protocol, port)| format!("{protocol}://127.0.0.1:{port}")).join(",")
        )
    }

    /// Sends one STOMP frame after logging in, and returns the response to it.
    pub(super) fn stomp(self, frame: &str) -> String {
        let mut stream = connect(self.stomp);
        write!(stream, "CONNECT\naccept-version:1.2\nhost:/\nlogin:guest\npasscode:guest\n\n\0{frame}\0")
            .unwrap();
        String::from_utf8(BufReader::new(stream).split(0).nth(1).unwrap().unwrap()).unwrap()
    }

    /// Sends a RocketMQ request. Returns the fields and the body of the response, or its header if it is an error.
    pub(super) fn rocketmq(self, code: i32, fields: &Value, body: &[u8]) -> Result<(Value, Vec<u8>), Value> {
        let mut fields: BTreeMap<String, String> = serde_json::from_value(fields.clone()).unwrap();
        fields.insert("AccessKey".to_owned(), "guest".to_owned());
        let signed = [fields.values().map(String::as_str).collect::<String>().as_bytes(), body].concat();
        let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, b"guest-secret");
        fields.insert("Signature".to_owned(), BASE64_STANDARD.encode(hmac::sign(&key, &signed)));
        let header = json!({"code": code, "language": "JAVA", "version": 409, "opaque": 1, "flag": 0, "extFields": fields});
        let header = header.to_string();
        let lengths =
            [4 + header.len() + body.len(), header.len()].map(|length| (length as u32).to_be_bytes());
        let mut stream = connect(self.rocketmq);
        stream.write_all(&[lengths.as_flattened(), header.as_bytes(), body].concat()).unwrap();
        let length = read_u32(&mut stream);
        let frame = read_bytes(&mut stream, length);
        let (length, rest) = frame.split_first_chunk().unwrap();
        let (header, body) = rest.split_at(u32::from_be_bytes(*length) as usize);
        let header: Value = serde_json::from_slice(header).unwrap();
        if header["code"] == 0 { Ok((header["extFields"].clone(), body.to_vec())) } else { Err(header) }
    }
}

impl Channel {
    pub(super) fn open(ports: Ports) -> Self {
        let session = Session::new(Options {
            user: "guest".to_owned(),
            password: "guest".to_owned(),
            vhost: "/".to_owned(),
            name: "test".to_owned(),
            frame_bytes_max: 128 << 10,
            heartbeat_seconds: 0,
        });
        let mut channel = Self { stream: connect(ports.amqp), session };
        channel.receive();
        channel.send(ChannelOpen::default());
        channel.receive();
        channel
    }

    /// Takes the next message of a queue, if it has one.
    pub(super) fn get(&mut self, queue: &str, no_ack: bool) -> Option<Incoming> {
        self.send(BasicGet { queue: queue.into(), no_ack, ..Default::default() });
        let response = self.receive();
        match &response.method {
            Method::BasicGetOk(_) => Some(response),
            Method::BasicGetEmpty(_) => None,
            other => panic!("unexpected {other:?}"),
        }
    }

    /// Acknowledges the messages of a queue, and returns their bodies.
    pub(super) fn drain(&mut self, queue: &str) -> Vec<String> {
        std::iter::from_fn(|| self.get(queue, true))
            .map(|message| String::from_utf8(message.body).unwrap())
            .collect()
    }

    /// Queues a method, which the next call sends.
    pub(super) fn send(&mut self, method: impl Into<Method>) {
        self.session.send(&method.into());
    }

    fn receive(&mut self) -> Incoming {
        loop {
            if let Some(incoming) = self.session.receive().unwrap() {
                return incoming;
            }
            self.stream.write_all(&self.session.take_output()).unwrap();
            self.session.push(&read_some(&mut self.stream));
        }
    }
}

impl JmsLink {
    /// Sends an encoded message to a queue, and waits until it is accepted.
    pub(super) fn send(ports: Ports, queue: &str, message: &[u8]) {
        let mut link = Self::attach(ports, queue, FALSE);
        link.read_until(FLOW);
        link.write(
            0,
            &[&described(TRANSFER, &[ZERO, ZERO, &short(0xa0, "t"), ZERO, FALSE]), message].concat(),
        );
        assert!(contains(&link.read_until(DISPOSITION), &[0, 0x53, ACCEPTED]));
    }

    /// Returns the frame with the next message of a queue.
    pub(super) fn receive(ports: Ports, queue: &str) -> Vec<u8> {
        let mut link = Self::attach(ports, queue, TRUE);
        link.write(0, &described(FLOW, &[ZERO, HUNDRED, ZERO, HUNDRED, ZERO, ZERO, HUNDRED]));
        link.read_until(TRANSFER)
    }

    fn attach(ports: Ports, queue: &str, is_receiver: &[u8]) -> Self {
        let mut link = Self(connect(ports.amqp));
        link.exchange_headers(3);
        link.write(1, &described(SASL_INIT, &[&short(0xa3, "PLAIN"), &short(0xa0, "\0guest\0guest")]));
        link.read_until(SASL_OUTCOME);
        link.exchange_headers(0);
        link.write(0, &described(OPEN, &[&short(0xa1, "test")]));
        link.write(0, &described(BEGIN, &[NULL, ZERO, HUNDRED, HUNDRED]));
        // The last field of a terminus has its capabilities.
        let (address, capability) = (short(0xa1, queue), short(0xa3, "queue"));
        let terminus = |code, between| {
            described(code, &[&[&address[..]], &vec![NULL; between][..], &[&capability[..]]].concat())
        };
        let (source, target) = if is_receiver == TRUE {
            (terminus(SOURCE, 9), described(TARGET, &[]))
        } else {
            (described(SOURCE, &[]), terminus(TARGET, 5))
        };
        let name = short(0xa1, "link");
        link.write(
            0,
            &described(ATTACH, &[&name, ZERO, is_receiver, NULL, NULL, &source, &target, NULL, NULL, ZERO]),
        );
        link.read_until(ATTACH);
        link
    }

    fn exchange_headers(&mut self, protocol: u8) {
        let header = [b'A', b'M', b'Q', b'P', protocol, 1, 0, 0];
        self.0.write_all(&header).unwrap();
        assert_eq!(read_bytes(&mut self.0, header.len()), header);
    }

    fn write(&mut self, frame_type: u8, body: &[u8]) {
        self.0
            .write_all(&[&(8 + body.len() as u32).to_be_bytes(), &[2, frame_type, 0, 0], body].concat())
            .unwrap();
    }

    fn read_until(&mut self, descriptor: u8) -> Vec<u8> {
        loop {
            let length = read_u32(&mut self.0);
            let frame = read_bytes(&mut self.0, length - 4);
            match frame.get(6) {
                Some(found) if *found == descriptor => return frame,
                // These detach the link, end the session and close the connection.
                Some(0x16..=0x18) => panic!("{}", String::from_utf8_lossy(&frame)),
                _ => {}
            }
        }
    }
}

impl Mqtt5 {
    pub(super) fn connect(ports: Ports, client_id: &str) -> Self {
        let string = |text: &str| [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat();
        let (header, session_expiry) = ([5, 0xC0, 0, 0], [5, 0x11, 0xff, 0xff, 0xff, 0xff]);
        let guest = string("guest");
        let mut client = Self { stream: connect(ports.mqtt), input: BytesMut::new() };
        client.send(&Packet::new(
            CONNECT,
            &[&string("MQTT"), &header, &session_expiry, &string(client_id), &guest, &guest],
        ));
        let response = client.receive();
        assert_eq!((response.first_byte, response.body[1]), (CONNACK, 0));
        client
    }

    pub(super) fn send(&mut self, packet: &Packet) {
        self.stream.write_all(&packet.encode()).unwrap();
    }

    pub(super) fn receive(&mut self) -> Packet {
        loop {
            if let Some(packet) = Packet::decode(&mut self.input) {
                return packet;
            }
            self.input.extend_from_slice(&read_some(&mut self.stream));
        }
    }
}

pub(super) fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

/// Encodes a described list of AMQP 1.0.
fn described(descriptor: u8, fields: &[&[u8]]) -> Vec<u8> {
    let content = fields.concat();
    [&[0, 0x53, descriptor, 0xc0, 1 + content.len() as u8, fields.len() as u8], &content[..]].concat()
}

/// Encodes a binary, a string or a symbol of AMQP 1.0.
fn short(constructor: u8, text: &str) -> Vec<u8> {
    [&[constructor, text.len() as u8], text.as_bytes()].concat()
}

fn connect(port: u16) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(LONG_TIMEOUT)).unwrap();
    stream
}

fn read_some(stream: &mut TcpStream) -> Vec<u8> {
    let mut buffer = vec![0; 16 << 10];
    let bytes = stream.read(&mut buffer).unwrap();
    assert!(bytes > 0, "the broker has closed the connection");
    buffer.truncate(bytes);
    buffer
}

fn read_bytes(stream: &mut TcpStream, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).unwrap();
    bytes
}

fn read_u32(stream: &mut TcpStream) -> usize {
    u32::from_be_bytes(read_bytes(stream, 4).try_into().unwrap()) as usize
}
