//! Opens a connection: reads CONNECT, authenticates the client, attaches its session and writes CONNACK.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use broker_gateway::limits::CLOSE_TIMEOUT;
use broker_gateway::{ByteStream, Input, InputError};
use broker_messaging::auth::Client;
use broker_messaging::stats::ConnectionInfo;
use broker_messaging::temporary;
use broker_metrics::CloseReason;
use broker_mqtt_sessions::{ConnectOptions, Session, SessionError, SessionKey, Will};
use broker_server::limits::AUTH_TIMEOUT;
use broker_server::net::connection::Connection;
use broker_server::net::handshake::{TIMED_OUT, report_rejection};
use bytes::BytesMut;
use reactor::sync::Notify;
use wire::amqp::Table;
use wire::kafka::Str;
use wire_mqtt::properties::Property;
use wire_mqtt::{Connect, Encoder, Failure, Header, ReasonCode, Version};

use crate::access::{Access, bridge_of};
use crate::connection::{MqttConnection, Terms, session_failure};
use crate::limits::{PACKET_BYTES_MAX, TOPIC_ALIASES_MAX};
use crate::login::Login;
use crate::protocol::MqttProtocol;
use crate::reader::to_publication;

/// The WebSocket subprotocols of MQTT 3.1.1 and 5, and of MQTT 3.1.
const SUBPROTOCOLS: [&str; 2] = ["mqtt", "mqttv3.1"];

/// The handshake of one connection.
struct Handshake<'a> {
    protocol: &'a MqttProtocol,
    stream: ByteStream,
    input: Input,
    /// The encoder for CONNACK, which uses MQTT 3.1.1 until the client's version is known.
    encoder: Encoder,
}

/// The reason why a handshake ends without an open connection.
enum Rejection {
    /// The client has disconnected or timed out.
    Disconnected,
    /// Authentication has failed, which is already logged.
    Login,
    Failed(Failure),
}

impl From<Failure> for Rejection {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

/// Runs the handshake, and leaves CONNACK in the output buffer. Returns `None` if the connection must be closed.
pub(crate) async fn open(
    protocol: &MqttProtocol,
    connection: &Connection,
) -> Option<(Rc<MqttConnection>, Input)> {
    let (stream, input) =
        before_deadline(connection, ByteStream::accept(connection, &SUBPROTOCOLS)).await.ok()??;
    let encoder = Encoder { version: Version::V311, packet_bytes_max: usize::MAX };
    let mut handshake = Handshake { protocol, stream, input, encoder };
    let failure = match handshake.negotiate(connection).await {
        Ok(open) => return Some((open, handshake.input)),
        Err(Rejection::Disconnected) => return None,
        Err(Rejection::Login) => {
            ReasonCode::NotAuthorized.because("the login was refused; see the broker's log")
        }
        Err(Rejection::Failed(failure)) => {
            let stage = if failure.code.is_violation() {
                CloseReason::Malformed
            } else {
                CloseReason::Authentication
            };
            report_rejection(&connection.context, connection.peer(), stage, &failure.reason);
            failure
        }
    };
    let _ = reactor::timeout(CLOSE_TIMEOUT, handshake.refuse(&failure)).await;
    None
}

impl Handshake<'_> {
    async fn negotiate(&mut self, connection: &Connection) -> Result<Rc<MqttConnection>, Rejection> {
        let packet = before_deadline(connection, self.read_connect()).await??;
        let (mut connect, _) = Connect::decode(&packet)?;
        self.encoder.packet_bytes_max = connect.packet_bytes_max;
        let (messaging, is_v5) = (&self.protocol.mqtt.messaging, self.encoder.is_v5());
        let authenticating = Login::authenticate(messaging, &self.stream, &connect);
        let login = before_deadline(connection, authenticating).await?.ok_or(Rejection::Login)?;
        let (client_id, mechanism) = (login.client_id(&connect, is_v5)?, login.mechanism);
        let client = Client::open(messaging, login.user, login.vhost, Some(connection.peer().connection))
            .map_err(|exception| {
                // A login that names an unknown virtual host fails in the same way.
                report_rejection(
                    &connection.context,
                    connection.peer(),
                    CloseReason::Authentication,
                    &exception.reason,
                );
                Rejection::Login
            })?;
        // An MQTT 3 client cannot be told about the limit, so its session follows later changes of the setting.
        let expiry_max_s = messaging.context.shard.dynamic_settings().mqtt.session_expiry_max_s;
        let shortened_expiry_s = expiry_max_s.filter(|max_s| is_v5 && *max_s < connect.session_expiry_s);
        connect.session_expiry_s = shortened_expiry_s.unwrap_or(connect.session_expiry_s);
        self.input.authenticated(&self.protocol.gateway, &client.owner);
        client.mqtt_client_id.get_or_init(|| client_id.clone());

        let mqtt = &self.protocol.mqtt;
        let key = Arc::new(SessionKey { vhost: client.vhost.to_string(), client_id });
        let access = Access::new(&mqtt.messaging, client);
        // A mosquitto bridge has this will by default, and works without it.
        connect.will.take_if(|will| {
            bridge_of(will.message.topic).is_some() && !access.may_publish(will.message.topic)
        });
        let will_topic = connect.will.as_ref().map(|will| will.message.topic);
        if let Some(topic) = will_topic.filter(|topic| !access.authorize_publish(topic)) {
            mqtt.counters.denied.add(1);
            let reason =
                format!("user '{}' may not publish a will to '{topic:.100}'", access.client.user.name);
            return Err(ReasonCode::NotAuthorized.because(reason).into());
        }
        before_deadline(connection, temporary::synchronized(&mqtt.messaging)).await?;
        let connecting =
            Session::connect(mqtt, &access.client, session_options(&connect, &key, self.encoder.version));
        let (session, is_present) = connecting.await.map_err(|error| match error {
            SessionError::QuotaExceeded => session_failure(error),
            _ => ReasonCode::ServerUnavailable.because(error.to_string()),
        })?;

        let terms = Terms {
            key,
            encoder: self.encoder,
            keep_alive_s: connect.keep_alive_s,
            is_persistent: connect.session_expiry_s > 0,
            is_bridge: connect.is_bridge,
        };
        let info = describe(connection, &access.client, mechanism, &terms);
        let open = MqttConnection::new(mqtt, self.stream.clone(), session, access, terms, info);
        let mut properties = vec![
            Property::MaximumPacketSize(PACKET_BYTES_MAX as u32),
            Property::TopicAliasMaximum(TOPIC_ALIASES_MAX),
        ];
        properties.extend(shortened_expiry_s.map(Property::SessionExpiry));
        if connect.client_id.is_empty() {
            properties.push(Property::AssignedClientIdentifier(&open.terms.key.client_id));
        }
        open.output.put_response(|out| self.encoder.accept(out, is_present, &properties));
        Ok(open)
    }

    /// Removes the first packet from the input.
    async fn read_connect(&mut self) -> Result<BytesMut, Rejection> {
        loop {
            let buffer = &mut self.input.buffer;
            self.encoder.version = Version::of_connect(buffer).unwrap_or(Version::V311);
            let packet_bytes = match Header::parse(buffer)? {
                Some(header) if !header.is_connect() => {
                    return Err(ReasonCode::ProtocolError
                        .because("the first packet is not an MQTT CONNECT")
                        .into());
                }
                Some(header) if header.packet_bytes <= buffer.len() => {
                    return Ok(buffer.split_to(header.packet_bytes));
                }
                header => header.map_or(0, |header| header.packet_bytes),
            };
            self.input.receive(packet_bytes).await.map_err(|error| match error {
                InputError::TooLarge => ReasonCode::PacketTooLarge.because(error.to_string()).into(),
                _ => Rejection::Disconnected,
            })?;
        }
    }

    async fn refuse(&mut self, failure: &Failure) {
        let mut packet = Vec::new();
        self.encoder.refuse(&mut packet, failure);
        if !packet.is_empty() && self.stream.send(packet.into()).await.is_ok() {
            self.stream.finish_sending().await;
            self.input.discard_rest().await;
        }
    }
}

/// Runs a step of the handshake within the rest of the connection's [`AUTH_TIMEOUT`].
async fn before_deadline<T>(connection: &Connection, step: impl Future<Output = T>) -> Result<T, Rejection> {
    let peer = connection.peer();
    reactor::timeout(AUTH_TIMEOUT.saturating_sub(peer.opened.elapsed()), step).await.map_err(|_| {
        report_rejection(&connection.context, peer, CloseReason::Authentication, TIMED_OUT);
        Rejection::Disconnected
    })
}

fn session_options(connect: &Connect<'_>, key: &Arc<SessionKey>, version: Version) -> ConnectOptions {
    let will = connect.will.clone().map(|wire_mqtt::Will { mut message, delay_s }| {
        let message_expiry_s = message.expiry_s.take().filter(|seconds| *seconds > 0);
        Will { publication: to_publication(key, &message), delay_s, message_expiry_s }
    });
    ConnectOptions {
        key: Arc::clone(key),
        clean_start: connect.is_clean_start,
        expiry_s: connect.session_expiry_s,
        receive_maximum: connect.receive_maximum.unwrap_or(u16::MAX),
        will,
        stops_at_failure: version != Version::V5,
    }
}

/// Returns the connection's entry for the management API.
fn describe(
    connection: &Connection,
    client: &Client,
    mechanism: &'static str,
    terms: &Terms,
) -> ConnectionInfo {
    ConnectionInfo {
        peer: Rc::clone(connection.peer()),
        user: client.user.name.clone(),
        vhost: client.vhost.clone(),
        mechanism: Str::from_static(mechanism),
        client_properties: Table::default()
            .with("client_id", terms.key.client_id.as_str())
            .with("protocol", terms.encoder.version.name())
            .to_bytes(),
        tuning: (0, PACKET_BYTES_MAX as u32, terms.keep_alive_s),
        is_blocked: Cell::new(false),
        bytes: Default::default(),
        channels: RefCell::default(),
        close_reason: RefCell::default(),
        close_requested: Notify::new(),
    }
}
