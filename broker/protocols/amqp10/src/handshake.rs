//! Opens a connection: SASL (section 5.3), the protocol headers, and `open` with its choice of a virtual host.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use broker_gateway::{ByteStream, Gateway, Input, plain_credentials, server_properties};
use broker_messaging::auth::{self, Client, User};
use broker_messaging::stats::containers::{self, ClaimError, ContainerClaim};
use broker_messaging::stats::{AMQP_1_0_PROTOCOL, ConnectionInfo, node_name};
use broker_messaging::{Messaging, temporary};
use broker_metrics::CloseReason;
use broker_server::limits::AUTH_TIMEOUT;
use broker_server::net::handshake::{TIMED_OUT, report_rejection};
use bytes::{Bytes, BytesMut};
use reactor::sync::Notify;
use wire::kafka::Str;
use wire_amqp10::{
    AMQP_HEADER, Close, Map, Open, Performative, SASL_HEADER, SaslChallenge, SaslMechanisms, SaslOutcome,
    Value, condition, put_frame,
};

use crate::failure::Failure;
use crate::peer::Peer;
use crate::{framing, limits};

const SOLE_CONNECTION: &str = "sole-connection-for-container";
const CAPABILITIES: [&str; 5] =
    ["ANONYMOUS-RELAY", "LINK_PAIR_V1_0", "SHARED-SUBS", "DELAYED_DELIVERY", SOLE_CONNECTION];
/// The codes of `sasl-outcome` (section 5.3.3.6).
const SASL_OK: u8 = 0;
const SASL_AUTH: u8 = 1;

/// The handshake of one connection.
pub(crate) struct Handshake<'a> {
    pub(crate) gateway: &'a Rc<Gateway>,
    pub(crate) stream: &'a ByteStream,
    pub(crate) input: &'a mut Input,
}

/// A connection whose `open` is in its output.
pub(crate) struct Opened {
    pub(crate) peer: Rc<Peer>,
    /// How long the client waits for a frame before it disconnects.
    pub(crate) idle_timeout: Option<Duration>,
    pub(crate) claim: Option<ContainerClaim>,
}

/// The reason why a handshake ends without an open connection.
enum Rejection {
    /// The client has disconnected, or its login has failed, which is already logged.
    Silent,
    /// The connection is closed without waiting for the client.
    TimedOut,
    /// The client has made an error at a point where no frame can report it.
    Malformed(String),
    /// The client is sent `open` and `close`.
    Refused(Failure),
}

type Result<T = ()> = std::result::Result<T, Rejection>;

impl Handshake<'_> {
    /// Runs the handshake from the client's first protocol header. Returns `None` if the connection must be closed.
    pub(crate) async fn run(mut self) -> Option<Opened> {
        match self.negotiate().await {
            Ok(opened) => return Some(opened),
            Err(Rejection::TimedOut) => self.report(CloseReason::Authentication, TIMED_OUT),
            Err(rejection) => _ = reactor::timeout(limits::CLOSE_TIMEOUT, self.reject(rejection)).await,
        }
        None
    }

    async fn negotiate(&mut self) -> Result<Opened> {
        let timeout = AUTH_TIMEOUT.saturating_sub(self.stream.connection().peer().opened.elapsed());
        let (user, mechanism) =
            within(timeout, self.authenticate()).await.map_err(|rejection| match rejection {
                Rejection::Refused(failure) => Rejection::Malformed(failure.to_string()),
                other => other,
            })?;
        self.stream.connection().mark_authenticated();
        let open = within(limits::OPEN_TIMEOUT, self.receive_open()).await?;
        within(AUTH_TIMEOUT, self.accept(user, mechanism, open)).await
    }

    async fn receive_open(&mut self) -> Result<Box<Open>> {
        self.exchange_headers(
            &AMQP_HEADER[..],
            "the client did not send the AMQP 1.0 protocol header after SASL",
        )
        .await?;
        let Performative::Open(open) = self.receive().await? else {
            return Err(refuse(condition::ILLEGAL_STATE, "the first frame must be open"));
        };
        Ok(open)
    }

    async fn accept(&self, user: User, mechanism: &'static str, open: Box<Open>) -> Result<Opened> {
        let (messaging, peer) = (&self.gateway.messaging, self.stream.connection().peer());
        let idle_timeout = open.idle_time_out.filter(|ms| *ms > 0).map(|ms| Duration::from_millis(ms.into()));
        temporary::synchronized(messaging).await;
        check_supported(&open, idle_timeout)?;
        let vhost = open.hostname.as_deref().and_then(|name| name.strip_prefix("vhost:")).unwrap_or("/");
        let client = Client::open(messaging, user, vhost, Some(peer.connection))
            .map_err(|exception| Rejection::Refused(exception.into()))?;
        let claim = if open.desired_capabilities.iter().any(|name| name == SOLE_CONNECTION) {
            let claim = containers::claim(messaging, &client.vhost, &open.container_id).await;
            Some(claim.map_err(|error| match error {
                ClaimError::InUse => container_in_use(&open.container_id),
                ClaimError::NoResponse(node) => container_unchecked(&open.container_id, node),
            })?)
        } else {
            None
        };
        // A revocation during the claim would not find this connection.
        client.check_still_allowed(messaging).map_err(|exception| Rejection::Refused(exception.into()))?;

        let settings = &messaging.context.config.amqp;
        let sessions_max = settings.channel_max.min(u32::from(open.channel_max) + 1) as u16;
        let frame_bytes_max = open.max_frame_size.min(limits::FRAME_BYTES_MAX as u32);
        let properties = open
            .properties
            .to_table()
            .with("protocol", AMQP_1_0_PROTOCOL)
            .with("container_id", open.container_id.as_str());
        let info = ConnectionInfo {
            peer: Rc::clone(peer),
            user: client.user.name.clone(),
            vhost: client.vhost.clone(),
            mechanism: Str::from_static(mechanism),
            client_properties: properties.to_bytes(),
            tuning: (sessions_max, frame_bytes_max, settings.heartbeat_seconds as u16),
            is_blocked: Cell::new(false),
            bytes: Default::default(),
            channels: RefCell::default(),
            close_reason: RefCell::default(),
            close_requested: Notify::new(),
        };
        let peer = Peer::new(self.gateway, self.stream, client, info, &open);
        peer.put(0, &broker_open(messaging, false));
        Ok(Opened { peer, idle_timeout, claim })
    }

    /// Runs the SASL layer, and returns the user and the mechanism.
    async fn authenticate(&mut self) -> Result<(User, &'static str)> {
        self.exchange_headers(
            &SASL_HEADER[..],
            "the AMQP 1.0 client does not use SASL; give it a user name and a password",
        )
        .await?;
        let (gateway, stream) = (self.gateway, self.stream);
        let messaging = &gateway.messaging;
        let offered = [
            Some("PLAIN"),
            auth::certificate_user(messaging, stream.connection().peer()).map(|_| "EXTERNAL"),
            (auth::is_guest_enabled(messaging)
                || auth::has_anonymous_user(messaging, stream.connection().peer()))
            .then_some("ANONYMOUS"),
        ];
        let sasl_server_mechanisms = offered.into_iter().flatten().map(Str::from_static).collect();
        self.send(Performative::SaslMechanisms(SaslMechanisms { sasl_server_mechanisms })).await?;
        let Performative::SaslInit(init) = self.receive().await? else {
            return Err(Rejection::Malformed("the first frame must be sasl-init".to_owned()));
        };
        let (mechanism, mut response) = (init.mechanism.as_str(), init.initial_response.unwrap_or_default());
        if mechanism == "PLAIN" && response.is_empty() {
            self.send(Performative::SaslChallenge(SaslChallenge::default())).await?;
            if let Performative::SaslResponse(received) = self.receive().await? {
                response = received.response;
            }
        }
        let credentials = plain_credentials(&response).filter(|_| mechanism == "PLAIN");
        let login = if credentials.is_some() || offered[1..].contains(&Some(mechanism)) {
            stream.login(messaging, credentials).await
        } else {
            let reason = format!("mechanism {mechanism:.20} was not offered, or its response is malformed");
            self.report(CloseReason::Authentication, &reason);
            None
        };
        let code = if login.is_some() { SASL_OK } else { SASL_AUTH };
        self.send(Performative::SaslOutcome(SaslOutcome { code, ..SaslOutcome::default() })).await?;
        login.ok_or(Rejection::Silent)
    }

    /// Reads a protocol header, and responds with `expected` whether or not it matches (section 2.2).
    async fn exchange_headers(&mut self, expected: &'static [u8], mismatch: &str) -> Result {
        while self.input.buffer.len() < expected.len() {
            self.input.receive(0).await.map_err(|_| Rejection::Silent)?;
        }
        let matches = self.input.buffer.starts_with(expected);
        // The copy leaves the buffer that contains the password.
        self.input.buffer = BytesMut::from(&self.input.buffer[expected.len()..]);
        self.send_bytes(Bytes::from_static(expected)).await?;
        if matches { Ok(()) } else { Err(Rejection::Malformed(mismatch.to_owned())) }
    }

    /// Logs a rejection, reports it to the client, and waits until the client disconnects.
    async fn reject(&mut self, rejection: Rejection) {
        match rejection {
            Rejection::Silent | Rejection::TimedOut => {}
            Rejection::Malformed(reason) => self.report(CloseReason::Malformed, &reason),
            Rejection::Refused(failure) => {
                let is_denied = failure.error.condition == condition::NOT_ALLOWED;
                self.report(
                    if is_denied { CloseReason::Authentication } else { CloseReason::Malformed },
                    &failure.to_string(),
                );
                // With one send, a client that ignores the warning in `open` does not report success first.
                let mut frames = Vec::new();
                put_frame(&mut frames, 0, &broker_open(&self.gateway.messaging, true), 0);
                put_frame(&mut frames, 0, &Performative::Close(Close { error: Some(failure.error) }), 0);
                let _ = self.send_bytes(frames.into()).await;
            }
        }
        self.stream.finish_sending().await;
        self.input.discard_rest().await;
    }

    fn report(&self, stage: CloseReason, reason: &str) {
        report_rejection(&self.gateway.messaging.context, self.stream.connection().peer(), stage, reason);
    }

    async fn send(&self, body: Performative) -> Result {
        let mut frame = Vec::new();
        put_frame(&mut frame, 0, &body, 0);
        self.send_bytes(frame.into()).await
    }

    async fn send_bytes(&self, bytes: Bytes) -> Result {
        self.stream.connection().stream.send(vec![bytes]).await.map_err(|_| Rejection::Silent)
    }

    /// Returns the body of the next frame that has one.
    async fn receive(&mut self) -> Result<Performative> {
        let connection = self.stream.connection();
        let logins = &connection.context.security_for(connection.peer()).logins;
        let bytes_max = logins.frame_bytes_max(limits::HANDSHAKE_FRAME_BYTES_MAX);
        loop {
            let taken = framing::take_frame(&mut self.input.buffer, bytes_max);
            match taken.map_err(Rejection::Refused)?.map(|(frame, _)| frame.body) {
                Some(Some(body)) => return Ok(body),
                Some(None) => reactor::yield_if_needed().await,
                None => _ = self.input.receive(0).await.map_err(|_| Rejection::Silent)?,
            }
        }
    }
}

async fn within<T>(limit: Duration, step: impl Future<Output = Result<T>>) -> Result<T> {
    reactor::timeout(limit, step).await.unwrap_or(Err(Rejection::TimedOut))
}

fn check_supported(open: &Open, idle_timeout: Option<Duration>) -> Result {
    if (open.max_frame_size as usize) < limits::FRAME_BYTES_MIN {
        let reason = format!(
            "max-frame-size {} is below the minimum of {}",
            open.max_frame_size,
            limits::FRAME_BYTES_MIN
        );
        return Err(refuse(condition::INVALID_FIELD, &reason));
    }
    if let Some(timeout) = idle_timeout.filter(|timeout| *timeout < limits::IDLE_TIMEOUT_MIN) {
        let reason =
            format!("idle-time-out {timeout:?} is below the minimum of {:?}", limits::IDLE_TIMEOUT_MIN);
        return Err(refuse(condition::INVALID_FIELD, &reason));
    }
    Ok(())
}

/// Returns the broker's `open`. `is_refused` announces that `close` follows.
fn broker_open(messaging: &Messaging, is_refused: bool) -> Performative {
    let (config, image) = (&messaging.context.config, messaging.context.shard.image());
    let node = node_name(config.server.node_id);
    let properties = Map::build(&mut |map| {
        map.entry("node", Value::String(&node));
        for (name, value) in server_properties(&image) {
            map.entry(name, Value::String(value));
        }
        if is_refused {
            map.entry("amqp:connection-establishment-failed", Value::Bool(true));
        }
    });
    Performative::Open(Box::new(Open {
        container_id: node.into(),
        max_frame_size: limits::FRAME_BYTES_MAX as u32,
        channel_max: config.amqp.channel_max as u16 - 1,
        // Section 2.4.5 recommends announcing half of the interval.
        idle_time_out: Some(config.amqp.heartbeat_seconds * 500).filter(|ms| *ms > 0),
        offered_capabilities: CAPABILITIES.map(Str::from_static).to_vec(),
        properties,
        ..Open::default()
    }))
}

/// Returns the error that JMS clients report as `InvalidClientIDException`.
fn container_in_use(id: &str) -> Rejection {
    let mut failure = Failure::connection(
        condition::INVALID_FIELD,
        format!("container ID '{id}' is in use by another connection"),
    );
    failure.error.info = Map::build(&mut |map| _ = map.entry("invalid-field", Value::Symbol("container-id")));
    Rejection::Refused(failure)
}

/// Returns a refusal after which clients reconnect, unlike after that of a duplicate.
fn container_unchecked(id: &str, node: i32) -> Rejection {
    let reason = format!("node {node} did not respond, so container ID '{id}' may be in use; try again");
    refuse(condition::CONNECTION_FORCED, &reason)
}

fn refuse(condition: &'static str, reason: &str) -> Rejection {
    Rejection::Refused(Failure::connection(condition, reason))
}
