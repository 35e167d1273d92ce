//! Encodes frames into the output buffer of a connection.

use broker_messaging::Message;
use wire::amqp::frame;
use wire::amqp::method::Method;

use crate::session::Session;

impl Session {
    /// Writes a method without content.
    pub(crate) fn put_method(&self, channel: u16, method: impl Into<Method>) {
        self.output.put_response(|out| frame::put_method(out, channel, &method.into()));
    }

    /// Writes a method with the properties and body of `message`.
    pub(crate) fn put_message(&self, channel: u16, method: impl Into<Method>, message: &Message) {
        let method = method.into();
        let encode = |out: &mut Vec<u8>| {
            frame::put_method(out, channel, &method);
            frame::put_content(out, channel, &message.properties, &message.body, self.frame_max());
        };
        if matches!(method, Method::BasicDeliver(_)) {
            self.output.put_delivery(encode);
        } else {
            self.output.put_response(encode);
        }
    }

    pub(crate) fn put_heartbeat(&self) {
        self.output.put_delivery(|out| out.extend(frame::HEARTBEAT));
    }

    /// Writes a method of the closing handshake, after which only such methods are sent.
    pub(crate) fn put_last(&self, method: impl Into<Method>) {
        self.output.set_sealed(false);
        self.put_method(0, method);
        self.output.set_sealed(true);
    }
}
