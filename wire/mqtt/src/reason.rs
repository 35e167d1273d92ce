//! Reason codes (section 2.4), and their closest equivalents in MQTT 3.
#![allow(missing_docs, reason = "the variants have the names that the specification gives them")]

/// A reason code that the broker sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum ReasonCode {
    Success = 0x00,
    NoSubscriptionExisted = 0x11,
    UnspecifiedError = 0x80,
    MalformedPacket = 0x81,
    ProtocolError = 0x82,
    ImplementationSpecificError = 0x83,
    UnsupportedProtocolVersion = 0x84,
    ClientIdentifierNotValid = 0x85,
    NotAuthorized = 0x87,
    ServerUnavailable = 0x88,
    ServerBusy = 0x89,
    ServerShuttingDown = 0x8B,
    BadAuthenticationMethod = 0x8C,
    KeepAliveTimeout = 0x8D,
    SessionTakenOver = 0x8E,
    TopicNameInvalid = 0x90,
    PacketIdentifierNotFound = 0x92,
    TopicAliasInvalid = 0x94,
    PacketTooLarge = 0x95,
    QuotaExceeded = 0x97,
    AdministrativeAction = 0x98,
    MaximumConnectTime = 0xA0,
}

impl ReasonCode {
    /// Returns whether the code reports that the client has sent an invalid packet.
    pub fn is_violation(self) -> bool {
        matches!(
            self,
            Self::MalformedPacket
                | Self::ProtocolError
                | Self::UnsupportedProtocolVersion
                | Self::ClientIdentifierNotValid
                | Self::TopicNameInvalid
                | Self::TopicAliasInvalid
                | Self::PacketTooLarge
        )
    }

    /// Returns a failure with this code.
    pub fn because(self, reason: impl Into<String>) -> Failure {
        Failure { code: self, reason: reason.into().into() }
    }

    /// Returns the return code of an MQTT 3 CONNACK, or `None` if the connection is closed without that packet.
    pub(crate) fn connect_return_code(self) -> Option<u8> {
        match self {
            Self::MalformedPacket | Self::ProtocolError | Self::PacketTooLarge | Self::TopicNameInvalid => {
                None
            }
            Self::Success => Some(0),
            Self::UnsupportedProtocolVersion => Some(1),
            Self::ClientIdentifierNotValid => Some(2),
            Self::NotAuthorized => Some(5),
            _ => Some(3),
        }
    }
}

/// An error that ends a connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code:?}: {reason}")]
pub struct Failure {
    /// The code for the CONNACK or DISCONNECT packet.
    pub code: ReasonCode,
    /// The explanation for the log and for the packet's Reason String.
    pub reason: Box<str>,
}
