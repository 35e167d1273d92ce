//! The server side of WebSocket (RFC 6455), without extensions.
//!
//! The payloads of all data frames form one stream of bytes. Fragmented messages are never reassembled, so this layer
//! needs no message buffer or size limit. Only the limits of MQTT or STOMP apply.

pub(crate) mod frame;
mod origin;
mod upgrade;

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use broker_metrics::CloseReason;
use broker_server::net::connection::Connection;
use broker_server::net::handshake::report_rejection;
use bytes::{Bytes, BytesMut};
use reactor::Priority;
use reactor::sync::Semaphore;

use self::frame::{Decoder, End, Opcode};
use self::origin::OriginPolicy;
pub(crate) use self::origin::Trust;

const NORMAL_CLOSURE: u16 = 1000;
const PROTOCOL_ERROR: u16 = 1002;

/// The state of an upgraded connection.
pub(crate) struct WebSocket {
    pub(crate) trust: Trust,
    /// Held during each send, so that a control frame never lands inside a data frame.
    pub(crate) send_permit: Semaphore,
    connection: Connection,
    decoder: RefCell<Decoder>,
    end: Cell<Option<End>>,
    is_sending_pongs: Cell<bool>,
    has_sent_close: Cell<bool>,
}

impl WebSocket {
    /// Reads the rest of the HTTP request that starts in `buffer`, and responds to it. On success, `buffer` holds the
    /// payload that followed the request.
    pub(crate) async fn accept(
        connection: &Connection,
        buffer: &mut BytesMut,
        subprotocols: &[&str],
    ) -> Option<Rc<Self>> {
        let Connection { context, stream, .. } = connection;
        let listener = connection.peer().session.borrow().listener;
        let policy = OriginPolicy {
            allowed: &context.config.websocket.allowed_origins,
            has_tls: context.config.listeners[listener.0].protocol.has_tls(),
        };
        let accepted = loop {
            match upgrade::negotiate(buffer, subprotocols, &policy) {
                Ok(Some(accepted)) => break accepted,
                Ok(None) => {}
                Err(rejection) => {
                    report_rejection(
                        context,
                        connection.peer(),
                        CloseReason::Handshake,
                        &rejection.to_string(),
                    );
                    stream.send(vec![rejection.response().into()]).await.ok()?;
                    return None;
                }
            }
            stream
                .recv(|received| buffer.extend_from_slice(received))
                .await
                .ok()
                .filter(|bytes| *bytes > 0)?;
        };
        stream.send(vec![accepted.response.into()]).await.ok()?;
        let websocket = Rc::new(Self {
            trust: accepted.trust,
            send_permit: Semaphore::new(1),
            connection: connection.clone(),
            decoder: RefCell::default(),
            end: Cell::new(None),
            is_sending_pongs: Cell::new(false),
            has_sent_close: Cell::new(false),
        });
        let received = std::mem::take(buffer);
        websocket.decode(&received[accepted.request_bytes..], buffer);
        Some(websocket)
    }

    /// Returns whether the client has sent a close frame or an invalid frame.
    pub(crate) fn has_input_ended(&self) -> bool {
        self.end.get().is_some()
    }

    /// Appends the data in `received` to `payload`, and handles the control frames.
    pub(crate) fn decode(self: &Rc<Self>, received: &[u8], payload: &mut BytesMut) {
        self.end.set(self.decoder.borrow_mut().decode(received, payload).err());
        if let Some(End::Invalid(reason)) = self.end.get() {
            report_rejection(
                &self.connection.context,
                self.connection.peer(),
                CloseReason::Malformed,
                reason,
            );
        }
        // Send pongs from a separate task, so that a client that is not reading cannot block the reader.
        if self.decoder.borrow().last_ping.is_some() && !self.is_sending_pongs.replace(true) {
            reactor::spawn(Priority::Latency, "websocket-pong", Rc::clone(self).send_pongs()).detach();
        }
    }

    /// Sends the close frame once, if the socket accepts it immediately.
    pub(crate) async fn send_close(&self) {
        if let Some(_permit) = self.send_permit.try_acquire(1)
            && !self.has_sent_close.replace(true)
        {
            let code =
                if matches!(self.end.get(), Some(End::Invalid(_))) { PROTOCOL_ERROR } else { NORMAL_CLOSURE };
            let _ = self.connection.stream.send_now(control_frame(Opcode::Close, &code.to_be_bytes())).await;
        }
    }

    async fn send_pongs(self: Rc<Self>) {
        loop {
            let _permit = self.send_permit.acquire(1).await;
            let ping = self.decoder.borrow_mut().last_ping.take();
            let Some(payload) = ping.filter(|_| !self.has_sent_close.get()) else { break };
            // The reader notices if the connection has failed.
            let _ = self.connection.stream.send(control_frame(Opcode::Pong, &payload)).await;
        }
        self.is_sending_pongs.set(false);
    }
}

fn control_frame(opcode: Opcode, payload: &[u8]) -> Vec<Bytes> {
    vec![frame::header(opcode, payload.len()).chain(payload.iter().copied()).collect()]
}
