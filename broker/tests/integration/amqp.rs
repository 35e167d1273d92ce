//! AMQP 0-9-1, with the protocols that share its logins and limits. The suites in `broker/tests/e2e` cover
//! them with real clients.

mod anonymous;
mod consumers;
mod definitions;
mod delays;
mod listings;
mod message_size;
mod oauth;
mod partition_shares;
mod queue_limit;
mod silent_nodes;
mod temporary_topics;
mod transactions;

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use bytes::BytesMut;
use serde_json::Value;
use testkit::mqtt_packet::{CONNECT, Packet};
use testkit::{Broker, free_port};
use wire::amqp::Table;
use wire::amqp::method::{BasicGet, BasicPublish, ChannelOpen, ConfirmSelect, Method, QueueDeclare};
use wire::amqp::properties::Properties;
use wire_client::amqp::{Incoming, Options, Session};

/// The `Authorization` header of the development user.
const GUEST: &str = "Basic Z3Vlc3Q6Z3Vlc3Q=";

/// A broker with a listener for each protocol.
struct Node {
    broker: Broker,
    amqp_port: u16,
    mqtt_port: u16,
    stomp_port: u16,
    management_port: u16,
}

/// A connection with one channel, usually in confirm mode.
struct Channel {
    stream: TcpStream,
    session: Session,
}

/// An MQTT 3.1.1 connection.
struct Device {
    stream: TcpStream,
    input: BytesMut,
}

impl Node {
    fn start(settings: &[&str]) -> Self {
        let node = Self::launch(free_port(), settings);
        node.broker.wait_ready();
        node
    }

    /// Launches a node with its Kafka listener on `port`, without waiting for it to become ready.
    fn launch(port: u16, settings: &[&str]) -> Self {
        let [amqp_port, mqtt_port, stomp_port, management_port] = [(); 4].map(|()| free_port());
        let listeners = format!(
            "listeners=PLAINTEXT://127.0.0.1:{port},AMQP://127.0.0.1:{amqp_port},MQTT://127.0.0.1:{mqtt_port},\
             STOMP://127.0.0.1:{stomp_port},MANAGEMENT://127.0.0.1:{management_port}"
        );
        let defaults = [listeners.as_str(), "commit.log.bytes=8388608", "unrestricted.access=loopback"];
        let broker = Broker::launch(port, None, &[], &[&defaults, settings].concat());
        Self { broker, amqp_port, mqtt_port, stomp_port, management_port }
    }

    fn guest(&self) -> Channel {
        self.log_in("guest", "guest").unwrap()
    }

    /// Opens a channel, or returns the reply code with which the broker refuses the connection.
    fn log_in(&self, user: &str, password: &str) -> Result<Channel, u16> {
        self.log_in_to("/", user, password)
    }

    fn log_in_to(&self, vhost: &str, user: &str, password: &str) -> Result<Channel, u16> {
        let mut channel = self.open_channel(vhost, user, password)?;
        channel.call(ConfirmSelect::default())?;
        Ok(channel)
    }

    /// Opens a channel that is in neither confirm mode nor transaction mode.
    fn open_channel(&self, vhost: &str, user: &str, password: &str) -> Result<Channel, u16> {
        let session = Session::new(Options {
            user: user.to_owned(),
            password: password.to_owned(),
            vhost: vhost.to_owned(),
            name: "test".to_owned(),
            frame_bytes_max: 128 << 10,
            heartbeat_seconds: 0,
        });
        let mut channel = Channel { stream: connect(self.amqp_port), session };
        channel.receive()?;
        channel.call(ChannelOpen::default())?;
        Ok(channel)
    }

    /// Connects over MQTT, or returns `None` if the broker refuses.
    fn device(&self, credentials: Option<(&str, &str)>) -> Option<Device> {
        let string = |text: &str| [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat();
        let login = credentials.map(|(user, password)| [string(user), string(password)].concat());
        let flags = if login.is_some() { 0xC2 } else { 0x02 };
        let parts: [&[u8]; 4] = [&string("MQTT"), &[4, flags, 0, 0], &string(""), &login.unwrap_or_default()];
        let mut device = Device { stream: connect(self.mqtt_port), input: BytesMut::new() };
        (device.call(&Packet::new(CONNECT, &parts)).body[1] == 0).then_some(device)
    }

    /// Sends STOMP frames, and returns the first `count` frames of the response.
    fn stomp(&self, frames: &str, count: usize) -> Vec<String> {
        let mut stream = connect(self.stomp_port);
        stream.write_all(frames.as_bytes()).unwrap();
        let responses = BufReader::new(stream).split(0).take(count);
        responses.map(|frame| String::from_utf8(frame.unwrap()).unwrap().trim_start().to_owned()).collect()
    }

    /// Returns the status and the body of a management request, which is a PUT or a POST if it has a body.
    fn request(&self, authorization: &str, path: &str, body: Option<&Value>) -> (u16, Value) {
        let agent = ureq::Agent::config_builder().http_status_as_error(false).proxy(None).build().new_agent();
        let url = format!("http://127.0.0.1:{}/api/{path}", self.management_port);
        let response = match body {
            Some(body) if path.starts_with("policies/") => {
                agent.put(url).header("authorization", authorization).send(body.to_string())
            }
            Some(body) => agent.post(url).header("authorization", authorization).send(body.to_string()),
            None => agent.get(url).header("authorization", authorization).call(),
        };
        let mut response = response.unwrap();
        let text = response.body_mut().read_to_string().unwrap();
        (response.status().as_u16(), serde_json::from_str(&text).unwrap_or_default())
    }
}

impl Channel {
    /// Returns the next method, or the reply code with which the broker closes the channel or the connection.
    fn receive(&mut self) -> Result<Incoming, u16> {
        match self.next_method() {
            Incoming { method: Method::ChannelClose(close), .. } => Err(close.reply_code),
            Incoming { method: Method::ConnectionClose(close), .. } => Err(close.reply_code),
            incoming => Ok(incoming),
        }
    }

    fn next_method(&mut self) -> Incoming {
        loop {
            if let Some(incoming) = self.session.receive().unwrap() {
                return incoming;
            }
            self.stream.write_all(&self.session.take_output()).unwrap();
            let mut buffer = [0; 16 << 10];
            let bytes = self.stream.read(&mut buffer).unwrap();
            assert!(bytes > 0, "the broker has closed the connection");
            self.session.push(&buffer[..bytes]);
        }
    }

    fn call(&mut self, method: impl Into<Method>) -> Result<Incoming, u16> {
        self.session.send(&method.into());
        self.receive()
    }

    fn declare(&mut self, queue: &str, arguments: Table) -> Result<(), u16> {
        self.call(QueueDeclare { queue: queue.into(), durable: true, arguments, ..Default::default() })
            .map(drop)
    }

    fn publish(&mut self, exchange: &str, key: &str, body: &[u8]) -> Result<(), u16> {
        self.publish_with(exchange, key, &Properties::default(), body)
    }

    /// Publishes a message, and waits for its confirm.
    fn publish_with(
        &mut self,
        exchange: &str,
        key: &str,
        properties: &Properties<'_>,
        body: &[u8],
    ) -> Result<(), u16> {
        let mut encoded = Vec::new();
        properties.encode(&mut encoded);
        let method =
            BasicPublish { exchange: exchange.into(), routing_key: key.into(), ..Default::default() };
        self.session.publish(method, &encoded, body);
        let response = self.receive()?.method;
        assert!(matches!(response, Method::BasicAck(_)), "{response:?}");
        Ok(())
    }

    /// Takes the next message of a queue, and returns its body.
    fn get(&mut self, queue: &str) -> Option<Vec<u8>> {
        let response =
            self.call(BasicGet { queue: queue.into(), no_ack: true, ..Default::default() }).unwrap();
        matches!(response.method, Method::BasicGetOk(_)).then_some(response.body)
    }
}

impl Device {
    fn call(&mut self, request: &Packet) -> Packet {
        self.stream.write_all(&request.encode()).unwrap();
        self.receive()
    }

    fn receive(&mut self) -> Packet {
        loop {
            if let Some(packet) = Packet::decode(&mut self.input) {
                return packet;
            }
            let mut buffer = [0; 4 << 10];
            let bytes = self.stream.read(&mut buffer).unwrap();
            assert!(bytes > 0, "the broker has closed the connection");
            self.input.extend_from_slice(&buffer[..bytes]);
        }
    }

    /// Returns whether the broker grants a subscription.
    fn subscribe(&mut self, filter: &str) -> bool {
        self.call(&Packet::subscribe(filter)).body[2] < 0x80
    }
}

fn connect(port: u16) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream
}

/// Returns the arguments of a queue whose messages move to `target` at once, as dead letters.
fn expiring_into(target: &str) -> Table {
    Table::default()
        .with("x-message-ttl", wire::amqp::Value::Long(1))
        .with("x-dead-letter-exchange", "")
        .with("x-dead-letter-routing-key", target)
}
