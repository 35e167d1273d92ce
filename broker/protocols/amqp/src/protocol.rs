//! Connects the AMQP front end to the listeners of a shard.

use std::rc::Rc;

use broker_gateway::Gateway;
use broker_server::net::connection::Connection;
use broker_server::net::frame_reader::{FrameError, FrameHead, FrameReader};
use broker_server::net::protocol::Protocol;
use bytes::{Bytes, BytesMut};

use crate::handshake::{Accepted, Handshake};
use crate::session::Session;
use crate::{connection, input};

/// Serves the AMQP listeners of one shard.
pub struct AmqpProtocol {
    gateway: Rc<Gateway>,
}

impl AmqpProtocol {
    /// Creates the protocol for [`Gateway::spawn_acceptor`].
    pub fn new(gateway: &Rc<Gateway>) -> Rc<Self> {
        Rc::new(Self { gateway: Rc::clone(gateway) })
    }
}

impl Protocol for AmqpProtocol {
    type FrameKind = ();

    fn frame_head(buffered: &[u8], frame_bytes_max: usize) -> Result<Option<FrameHead<()>>, FrameError> {
        input::run_head(buffered, frame_bytes_max)
    }

    async fn serve(self: &Rc<Self>, connection: &Connection) {
        let Gateway { messaging, content_pool, .. } = &*self.gateway;
        let (mut reader, mut run) = (FrameReader::<Self>::new(connection), Bytes::new());
        let handshake = Handshake { messaging, connection, reader: &mut reader, run: &mut run };
        let accepted = connection.activity.unless_closed(Box::pin(handshake.run())).await.flatten();
        let (client, info) = match accepted {
            Some(Accepted::Open(client, info)) => (client, *info),
            Some(Accepted::Amqp10(header)) => {
                let mut received = BytesMut::from(header);
                received.extend_from_slice(&reader.into_buffered());
                return broker_amqp10::serve(&self.gateway, connection, received).await;
            }
            None => return connection.close(false).await,
        };
        connection.mark_authenticated();
        let session = Rc::new(Session::new(Rc::clone(messaging), client, info, content_pool.clone()));
        let id = connection.peer().connection;
        self.gateway.register(id, Rc::<Session>::downgrade(&session));
        connection::serve(&self.gateway, &session, connection, reader, run).await;
        self.gateway.unregister(id);
    }
}
