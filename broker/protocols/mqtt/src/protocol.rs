//! Implements [`Protocol`] for MQTT listeners.

use std::rc::Rc;

use broker_gateway::Gateway;
use broker_mqtt_sessions::Mqtt;
use broker_server::net::connection::Connection;
use broker_server::net::frame_reader::{FrameError, FrameHead};
use broker_server::net::protocol::Protocol;

use crate::handshake;

/// Serves the MQTT listeners of one shard.
pub struct MqttProtocol {
    pub(crate) gateway: Rc<Gateway>,
    pub(crate) mqtt: Rc<Mqtt>,
}

impl MqttProtocol {
    /// Creates the protocol for [`Gateway::spawn_acceptor`].
    pub fn new(gateway: &Rc<Gateway>, mqtt: &Rc<Mqtt>) -> Rc<Self> {
        Rc::new(Self { gateway: Rc::clone(gateway), mqtt: Rc::clone(mqtt) })
    }
}

impl Protocol for MqttProtocol {
    type FrameKind = ();

    /// Packets are read through [`broker_gateway::Input`], which does not call this.
    fn frame_head(_: &[u8], _: usize) -> Result<Option<FrameHead<()>>, FrameError> {
        Ok(None)
    }

    async fn serve(self: &Rc<Self>, connection: &Connection) {
        let opening = Box::pin(handshake::open(self, connection));
        let mut opened = connection.activity.unless_closed(opening).await.flatten();
        if let Some((open, input)) = &mut opened {
            open.serve(&self.gateway, input).await;
        }
    }
}
