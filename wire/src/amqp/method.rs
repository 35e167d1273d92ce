//! The methods of AMQP 0-9-1 and of RabbitMQ's extensions. Their fields are named as in the specification, and each
//! reserved field starts with `reserved`.
#![allow(missing_docs, clippy::struct_excessive_bools, reason = "the specification defines the fields")]

use bytes::Bytes;

use super::field::{Cursor, DecodeError, put_long_string, put_short_string, put_sized};
use super::table::Table;
use crate::kafka::Str;

/// The ID of the `connection` class, whose methods use channel 0.
pub const CONNECTION_CLASS: u16 = 10;
/// The ID of the `basic` class.
pub const BASIC_CLASS: u16 = 60;

macro_rules! methods {
    ($($class:literal $id:literal $text:literal $name:ident { $($field:ident: $kind:ty),* })+) => {
        $(
            #[doc = concat!("The arguments of `", $text, "`.")]
            #[derive(Debug, Clone, Default, PartialEq)]
            pub struct $name { $(pub $field: $kind,)* }

            impl From<$name> for Method {
                fn from(arguments: $name) -> Self {
                    Self::$name(arguments)
                }
            }
        )+

        /// A method with its arguments.
        #[derive(Debug, Clone, PartialEq)]
        pub enum Method { $($name($name),)+ }

        impl Method {
            /// Returns the class ID and the method ID.
            pub fn id(&self) -> (u16, u16) {
                match self { $(Self::$name(_) => ($class, $id),)+ }
            }

            /// Returns the name in the specification, such as `basic.publish`.
            pub fn name(&self) -> &'static str {
                match self { $(Self::$name(_) => $text,)+ }
            }

            /// Decodes the payload of a method frame. Short strings and long strings are slices of `payload`, so
            /// they must be copied if they are kept.
            pub fn decode(payload: &Bytes) -> Result<Self, DecodeError> {
                let reader = &mut Reader { payload, cursor: Cursor(payload), bits: (0, 0) };
                let method = match (u16::read(reader)?, u16::read(reader)?) {
                    $(($class, $id) => Self::$name($name { $($field: Argument::read(reader)?,)* }),)+
                    (class, id) => return Err(DecodeError::UnknownMethod(class, id)),
                };
                reader.cursor.finish().map(|()| method)
            }

            /// Appends the payload of a method frame to `out`. A short string is cut to 255 bytes.
            pub fn encode(&self, out: &mut Vec<u8>) {
                let (writer, (class, id)) = (&mut Writer { out, bits: (0, 0) }, self.id());
                class.write(writer);
                id.write(writer);
                match self { $(Self::$name($name { $($field,)* }) => { $($field.write(writer);)* })+ }
            }
        }
    };
}

methods! {
    10 10 "connection.start" ConnectionStart {
        version_major: u8, version_minor: u8, server_properties: Table, mechanisms: Bytes, locales: Bytes
    }
    10 11 "connection.start-ok" ConnectionStartOk {
        client_properties: Table, mechanism: Str, response: Bytes, locale: Str
    }
    10 20 "connection.secure" ConnectionSecure { challenge: Bytes }
    10 21 "connection.secure-ok" ConnectionSecureOk { response: Bytes }
    10 30 "connection.tune" ConnectionTune { channel_max: u16, frame_max: u32, heartbeat: u16 }
    10 31 "connection.tune-ok" ConnectionTuneOk { channel_max: u16, frame_max: u32, heartbeat: u16 }
    10 40 "connection.open" ConnectionOpen { virtual_host: Str, reserved_1: Str, reserved_2: bool }
    10 41 "connection.open-ok" ConnectionOpenOk { reserved: Str }
    10 50 "connection.close" ConnectionClose { reply_code: u16, reply_text: Str, class_id: u16, method_id: u16 }
    10 51 "connection.close-ok" ConnectionCloseOk {}
    10 60 "connection.blocked" ConnectionBlocked { reason: Str }
    10 61 "connection.unblocked" ConnectionUnblocked {}
    10 70 "connection.update-secret" ConnectionUpdateSecret { new_secret: Bytes, reason: Str }
    10 71 "connection.update-secret-ok" ConnectionUpdateSecretOk {}

    20 10 "channel.open" ChannelOpen { reserved: Str }
    20 11 "channel.open-ok" ChannelOpenOk { reserved: Bytes }
    20 20 "channel.flow" ChannelFlow { active: bool }
    20 21 "channel.flow-ok" ChannelFlowOk { active: bool }
    20 40 "channel.close" ChannelClose { reply_code: u16, reply_text: Str, class_id: u16, method_id: u16 }
    20 41 "channel.close-ok" ChannelCloseOk {}

    30 10 "access.request" AccessRequest {
        realm: Str, exclusive: bool, passive: bool, active: bool, write: bool, read: bool
    }
    30 11 "access.request-ok" AccessRequestOk { ticket: u16 }

    40 10 "exchange.declare" ExchangeDeclare {
        reserved: u16, exchange: Str, kind: Str, passive: bool, durable: bool, auto_delete: bool, internal: bool,
        no_wait: bool, arguments: Table
    }
    40 11 "exchange.declare-ok" ExchangeDeclareOk {}
    40 20 "exchange.delete" ExchangeDelete { reserved: u16, exchange: Str, if_unused: bool, no_wait: bool }
    40 21 "exchange.delete-ok" ExchangeDeleteOk {}
    40 30 "exchange.bind" ExchangeBind {
        reserved: u16, destination: Str, source: Str, routing_key: Str, no_wait: bool, arguments: Table
    }
    40 31 "exchange.bind-ok" ExchangeBindOk {}
    40 40 "exchange.unbind" ExchangeUnbind {
        reserved: u16, destination: Str, source: Str, routing_key: Str, no_wait: bool, arguments: Table
    }
    40 51 "exchange.unbind-ok" ExchangeUnbindOk {}

    50 10 "queue.declare" QueueDeclare {
        reserved: u16, queue: Str, passive: bool, durable: bool, exclusive: bool, auto_delete: bool, no_wait: bool,
        arguments: Table
    }
    50 11 "queue.declare-ok" QueueDeclareOk { queue: Str, message_count: u32, consumer_count: u32 }
    50 20 "queue.bind" QueueBind {
        reserved: u16, queue: Str, exchange: Str, routing_key: Str, no_wait: bool, arguments: Table
    }
    50 21 "queue.bind-ok" QueueBindOk {}
    50 30 "queue.purge" QueuePurge { reserved: u16, queue: Str, no_wait: bool }
    50 31 "queue.purge-ok" QueuePurgeOk { message_count: u32 }
    50 40 "queue.delete" QueueDelete { reserved: u16, queue: Str, if_unused: bool, if_empty: bool, no_wait: bool }
    50 41 "queue.delete-ok" QueueDeleteOk { message_count: u32 }
    50 50 "queue.unbind" QueueUnbind { reserved: u16, queue: Str, exchange: Str, routing_key: Str, arguments: Table }
    50 51 "queue.unbind-ok" QueueUnbindOk {}

    60 10 "basic.qos" BasicQos { prefetch_size: u32, prefetch_count: u16, global: bool }
    60 11 "basic.qos-ok" BasicQosOk {}
    60 20 "basic.consume" BasicConsume {
        reserved: u16, queue: Str, consumer_tag: Str, no_local: bool, no_ack: bool, exclusive: bool, no_wait: bool,
        arguments: Table
    }
    60 21 "basic.consume-ok" BasicConsumeOk { consumer_tag: Str }
    60 30 "basic.cancel" BasicCancel { consumer_tag: Str, no_wait: bool }
    60 31 "basic.cancel-ok" BasicCancelOk { consumer_tag: Str }
    60 40 "basic.publish" BasicPublish {
        reserved: u16, exchange: Str, routing_key: Str, mandatory: bool, immediate: bool
    }
    60 50 "basic.return" BasicReturn { reply_code: u16, reply_text: Str, exchange: Str, routing_key: Str }
    60 60 "basic.deliver" BasicDeliver {
        consumer_tag: Str, delivery_tag: u64, redelivered: bool, exchange: Str, routing_key: Str
    }
    60 70 "basic.get" BasicGet { reserved: u16, queue: Str, no_ack: bool }
    60 71 "basic.get-ok" BasicGetOk {
        delivery_tag: u64, redelivered: bool, exchange: Str, routing_key: Str, message_count: u32
    }
    60 72 "basic.get-empty" BasicGetEmpty { reserved: Str }
    60 80 "basic.ack" BasicAck { delivery_tag: u64, multiple: bool }
    60 90 "basic.reject" BasicReject { delivery_tag: u64, requeue: bool }
    60 100 "basic.recover-async" BasicRecoverAsync { requeue: bool }
    60 110 "basic.recover" BasicRecover { requeue: bool }
    60 111 "basic.recover-ok" BasicRecoverOk {}
    60 120 "basic.nack" BasicNack { delivery_tag: u64, multiple: bool, requeue: bool }

    85 10 "confirm.select" ConfirmSelect { no_wait: bool }
    85 11 "confirm.select-ok" ConfirmSelectOk {}

    90 10 "tx.select" TxSelect {}
    90 11 "tx.select-ok" TxSelectOk {}
    90 20 "tx.commit" TxCommit {}
    90 21 "tx.commit-ok" TxCommitOk {}
    90 30 "tx.rollback" TxRollback {}
    90 31 "tx.rollback-ok" TxRollbackOk {}
}

/// Consecutive Boolean arguments share an octet, starting at its lowest bit. `bits` holds the position after the
/// current such octet, and the number of its bits that are used. No method has more than eight in a row.
struct Reader<'a> {
    payload: &'a Bytes,
    cursor: Cursor<'a>,
    bits: (usize, u8),
}

/// See [`Reader`] for `bits`.
struct Writer<'a> {
    out: &'a mut Vec<u8>,
    bits: (usize, u8),
}

trait Argument: Sized {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError>;
    fn write(&self, writer: &mut Writer<'_>);
}

macro_rules! integer_arguments {
    ($($kind:ty),+) => {$(
        impl Argument for $kind {
            fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                reader.cursor.array().map(Self::from_be_bytes)
            }

            fn write(&self, writer: &mut Writer<'_>) {
                writer.out.extend(self.to_be_bytes());
            }
        }
    )+};
}

integer_arguments!(u8, u16, u32, u64);

impl Argument for bool {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let position = reader.payload.len() - reader.cursor.0.len();
        if reader.bits.0 != position {
            reader.cursor.octet()?;
            reader.bits = (position + 1, 0);
        }
        let (end, bit) = reader.bits;
        reader.bits.1 += 1;
        Ok(reader.payload[end - 1] & 1 << bit != 0)
    }

    fn write(&self, writer: &mut Writer<'_>) {
        if writer.bits.0 != writer.out.len() {
            writer.out.push(0);
            writer.bits = (writer.out.len(), 0);
        }
        writer.out[writer.bits.0 - 1] |= u8::from(*self) << writer.bits.1;
        writer.bits.1 += 1;
    }
}

impl Argument for Str {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Self::try_from(reader.payload.slice_ref(reader.cursor.short_string()?)).map_err(|_| DecodeError::Utf8)
    }

    fn write(&self, writer: &mut Writer<'_>) {
        put_short_string(writer.out, self.as_bytes());
    }
}

impl Argument for Bytes {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(reader.payload.slice_ref(reader.cursor.long_string()?))
    }

    fn write(&self, writer: &mut Writer<'_>) {
        put_long_string(writer.out, self);
    }
}

impl Argument for Table {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Self::decode(reader.cursor.long_string()?)
    }

    fn write(&self, writer: &mut Writer<'_>) {
        put_sized(writer.out, |out| self.encode(out));
    }
}
