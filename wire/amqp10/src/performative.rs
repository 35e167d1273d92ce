//! The bodies of AMQP frames (AMQP 1.0, section 2.7) and of SASL frames (section 5.3.3).

use bytes::Bytes;
use wire::kafka::Str;

use crate::composite::{Field, Map, WRONG_TYPE, composites};
use crate::error::{DecodeError, Result};
use crate::state::{DeliveryState, Error};
use crate::terminus::{Source, Target};
use crate::value::Value;
use crate::writer::Writer;

macro_rules! performatives {
    ($($name:ident($type:ty),)+) => {
        /// The body of a frame.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum Performative {
            $(#[doc = concat!("See [`", stringify!($name), "`].")] $name($type),)+
        }

        impl Field for Performative {
            fn read(value: Value<'_>, frame: &Bytes) -> Result<Self> {
                match value {
                    $(Value::Described(kind, _) if $name::has_descriptor(kind) => {
                        Field::read(value, frame).map(Self::$name)
                    })+
                    _ => Err(DecodeError::Invalid("performative")),
                }
            }

            fn write(&self, list: &mut Writer<'_>) {
                match self {
                    $(Self::$name(body) => Field::write(body, list),)+
                }
            }
        }
    };
}

performatives! {
    Open(Box<Open>),
    Begin(Box<Begin>),
    Attach(Box<Attach>),
    Flow(Flow),
    Transfer(Transfer),
    Disposition(Disposition),
    Detach(Detach),
    End(End),
    Close(Close),
    SaslMechanisms(SaslMechanisms),
    SaslInit(SaslInit),
    SaslChallenge(SaslChallenge),
    SaslResponse(SaslResponse),
    SaslOutcome(SaslOutcome),
}

composites! {
    /// Negotiates the parameters of a connection.
    Open(0x10, "open") {
        /// Mandatory, but some clients send null for an empty ID.
        container_id: Str = Str::default(),
        hostname: Option<Str>,
        max_frame_size: u32 = u32::MAX,
        channel_max: u16 = u16::MAX,
        /// In milliseconds.
        idle_time_out: Option<u32>,
        outgoing_locales: Vec<Str>,
        incoming_locales: Vec<Str>,
        offered_capabilities: Vec<Str>,
        desired_capabilities: Vec<Str>,
        properties: Map,
    }

    /// Begins a session. The windows count transfer frames.
    Begin(0x11, "begin") {
        remote_channel: Option<u16>,
        next_outgoing_id: u32,
        incoming_window: u32,
        outgoing_window: u32,
        handle_max: u32 = u32::MAX,
        offered_capabilities: Vec<Str>,
        desired_capabilities: Vec<Str>,
        properties: Map,
    }

    /// Attaches a link to a session.
    Attach(0x12, "attach") {
        name: Str,
        handle: u32,
        role: Role,
        snd_settle_mode: SenderSettleMode = SenderSettleMode::Mixed,
        rcv_settle_mode: ReceiverSettleMode = ReceiverSettleMode::First,
        source: Option<Source>,
        target: Option<Target>,
        unsettled: Map,
        incomplete_unsettled: bool = false,
        initial_delivery_count: Option<u32>,
        /// In bytes. Zero also means no limit.
        max_message_size: Option<u64>,
        offered_capabilities: Vec<Str>,
        desired_capabilities: Vec<Str>,
        properties: Map,
    }

    /// Updates the windows of a session and, with a handle, the credit of a link.
    Flow(0x13, "flow") {
        next_incoming_id: Option<u32>,
        incoming_window: u32,
        next_outgoing_id: u32,
        outgoing_window: u32,
        handle: Option<u32>,
        delivery_count: Option<u32>,
        link_credit: Option<u32>,
        available: Option<u32>,
        drain: bool = false,
        echo: bool = false,
        properties: Map,
    }

    /// Precedes a message, or a part of one. The encoded size does not depend on the Boolean fields.
    Transfer(0x14, "transfer") {
        handle: u32,
        delivery_id: Option<u32>,
        delivery_tag: Option<Bytes>,
        message_format: Option<u32>,
        /// A delivery is settled if any of its transfers says so. A sender must then repeat it in the later ones.
        settled: bool = false,
        more: bool = false,
        rcv_settle_mode: Option<ReceiverSettleMode>,
        state: Option<DeliveryState>,
        resume: bool = false,
        aborted: bool = false,
        batchable: bool = false,
    }

    /// Reports the state of the deliveries from `first` to `last`, inclusive.
    Disposition(0x15, "disposition") {
        role: Role,
        first: u32,
        last: Option<u32>,
        settled: bool = false,
        state: Option<DeliveryState>,
        batchable: bool = false,
    }

    /// Detaches a link from its session.
    Detach(0x16, "detach") {
        handle: u32,
        closed: bool = false,
        error: Option<Box<Error>>,
    }

    /// Ends a session.
    End(0x17, "end") {
        error: Option<Box<Error>>,
    }

    /// Closes a connection.
    Close(0x18, "close") {
        error: Option<Box<Error>>,
    }

    /// Lists the server's mechanisms, most preferred first.
    SaslMechanisms(0x40, "sasl-mechanisms") {
        sasl_server_mechanisms: Vec<Str>,
    }

    /// Selects a mechanism.
    SaslInit(0x41, "sasl-init") {
        mechanism: Str as symbol,
        initial_response: Option<Bytes>,
        hostname: Option<Str>,
    }

    /// Asks the client for more data.
    SaslChallenge(0x42, "sasl-challenge") {
        challenge: Bytes,
    }

    /// Responds to a challenge.
    SaslResponse(0x43, "sasl-response") {
        response: Bytes = Bytes::new(),
    }

    /// Ends the authentication.
    SaslOutcome(0x44, "sasl-outcome") {
        /// 0 for success, 1 for invalid credentials, and 2 to 4 for system errors.
        code: u8,
        additional_data: Option<Bytes>,
    }
}

macro_rules! choices {
    ($($(#[$doc:meta])* $name:ident($type:ty) { $($(#[$meta:meta])* $variant:ident = $value:literal,)+ })+) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $($(#[$meta])* $variant,)+
        }

        impl Field for $name {
            fn read(value: Value<'_>, frame: &Bytes) -> Result<Self> {
                match <$type>::read(value, frame) {
                    $(Ok($value) => Ok(Self::$variant),)+
                    _ => Err(WRONG_TYPE),
                }
            }

            fn write(&self, list: &mut Writer<'_>) {
                <$type>::write(match self { $(Self::$variant => &$value,)+ }, list);
            }
        }
    )+};
}

choices! {
    /// The end of a link from which a frame comes.
    Role(bool) {
        /// The end that sends messages.
        #[default]
        Sender = false,
        /// The end that receives messages.
        Receiver = true,
    }

    /// Whether a sender settles deliveries as it sends them.
    SenderSettleMode(u8) {
        /// Never.
        Unsettled = 0,
        /// Always.
        Settled = 1,
        /// The sender decides for each delivery.
        #[default]
        Mixed = 2,
    }

    /// When a receiver settles deliveries.
    ReceiverSettleMode(u8) {
        /// Together with the outcome.
        #[default]
        First = 0,
        /// After the sender has settled.
        Second = 1,
    }
}
