//! A blocking MQTT 3.1.1 client with a persistent session, which sends and expects single packets.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use bytes::BytesMut;

use crate::mqtt_packet::{CONNACK, PUBACK, Packet, QOS_1, RETAIN};

/// One connection. Methods without `try_` panic if it fails.
pub struct Client {
    stream: TcpStream,
    input: BytesMut,
}

impl Client {
    /// Connects to a loopback port, and asserts the Session Present flag if the broker accepts.
    #[track_caller]
    pub fn try_connect(port: u16, client_id: &str, expects_session: bool) -> io::Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        stream.set_nodelay(true)?;
        let mut client = Self { stream, input: BytesMut::new() };
        let response = client.try_call(&Packet::connect(client_id), CONNACK)?;
        if response.body[1] != 0 {
            return Err(io::Error::other(format!("refused with {response:?}")));
        }
        assert_eq!(response.body[0], u8::from(expects_session), "Session Present of {client_id}");
        Ok(client)
    }

    /// Sends `request`, and asserts that the next packet has `response_type`.
    #[track_caller]
    pub fn try_call(&mut self, request: &Packet, response_type: u8) -> io::Result<Packet> {
        self.stream.write_all(&request.encode())?;
        let response = self.try_receive()?;
        assert_eq!(response.first_byte, response_type, "{response:?}");
        Ok(response)
    }

    #[track_caller]
    pub fn call(&mut self, request: &Packet, response_type: u8) -> Packet {
        self.try_call(request, response_type).unwrap()
    }

    #[track_caller]
    pub fn send(&mut self, packet: &Packet) {
        self.stream.write_all(&packet.encode()).unwrap();
    }

    #[track_caller]
    pub fn receive(&mut self) -> Packet {
        self.try_receive().unwrap()
    }

    pub fn retain(&mut self, topic: &str, payload: &str) {
        self.call(&Packet::publish(QOS_1 | RETAIN, 1, topic, payload), PUBACK);
    }

    fn try_receive(&mut self) -> io::Result<Packet> {
        loop {
            if let Some(packet) = Packet::decode(&mut self.input) {
                return Ok(packet);
            }
            let mut buffer = [0; 4096];
            match self.stream.read(&mut buffer)? {
                0 => return Err(io::Error::other("the broker has closed the connection")),
                bytes => self.input.extend_from_slice(&buffer[..bytes]),
            }
        }
    }
}
