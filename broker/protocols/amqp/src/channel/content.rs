//! Assembles a published message from its method frame, content header frame and body frames.

use broker_ledger::Charge;
use broker_messaging::Message;
use bytes::Bytes;
use wire::amqp::ReplyCode;
use wire::amqp::frame::{ContentHeader, FrameKind};
use wire::amqp::method::{BASIC_CLASS, BasicPublish};

use crate::failure::{Failure, PUBLISH};
use crate::input::Frame;
use crate::limits;

/// A published message, which may be incomplete. A body that fits into one frame is not copied.
pub(super) struct Content {
    pub(super) message: Message,
    pub(super) is_mandatory: bool,
    /// The memory for the whole message, if it is charged.
    pub(super) memory: Option<Charge>,
    /// The size of the body, once the header has arrived.
    body_bytes: Option<usize>,
    /// The start of a body that has several frames.
    partial_body: Vec<u8>,
    /// Whether the message keeps no run alive.
    is_detached: bool,
}

impl Content {
    pub(super) fn new(publish: &BasicPublish) -> Self {
        let (exchange, routing_key) =
            (publish.exchange.as_bytes().clone(), publish.routing_key.as_bytes().clone());
        Self {
            message: Message { exchange, routing_key, ..Message::default() },
            is_mandatory: publish.mandatory,
            memory: None,
            body_bytes: None,
            partial_body: Vec::new(),
            is_detached: false,
        }
    }

    /// Adds the next frame of the channel.
    pub(super) fn push(&mut self, frame: Frame, body_bytes_max: u32) -> Result<(), Failure> {
        let unexpected = |reason| Err(Failure::new(PUBLISH, ReplyCode::UnexpectedFrame, reason));
        match (self.body_bytes, frame.kind) {
            (None, FrameKind::Header) => self.push_header(&frame.payload, body_bytes_max),
            (None, _) => {
                unexpected("expected content header for class 60, got non content header frame instead")
            }
            (Some(body_bytes), FrameKind::Body) => self.push_body(frame.payload, body_bytes),
            (Some(_), _) => unexpected("expected content body, got non content body frame instead"),
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.body_bytes == Some(self.message.body.len())
    }

    /// Returns the memory that the complete message needs.
    pub(super) fn memory_bytes(&self) -> usize {
        limits::CONTENT_OVERHEAD_BYTES + self.message.properties.len() + self.body_bytes.unwrap_or(0)
    }

    /// Copies the parts that are slices of a run.
    pub(super) fn detach(&mut self) {
        if !std::mem::replace(&mut self.is_detached, true) {
            self.message = self.message.detached();
        }
    }

    fn push_header(&mut self, payload: &Bytes, body_bytes_max: u32) -> Result<(), Failure> {
        let header = ContentHeader::parse(payload).map_err(|error| Failure::malformed((0, 0), error))?;
        if header.class_id != BASIC_CLASS {
            let class = header.class_id;
            let reason = format!("expected content header for class 60, got one for class {class} instead");
            return Err(Failure::new(PUBLISH, ReplyCode::UnexpectedFrame, reason));
        }
        if header.body_bytes > body_bytes_max.into() {
            let reason = format!(
                "message size {} is larger than configured max size {body_bytes_max}",
                header.body_bytes
            );
            return Err(Failure::new(PUBLISH, ReplyCode::PreconditionFailed, reason));
        }
        self.message.properties = payload.slice_ref(header.properties);
        (self.body_bytes, self.is_detached) = (Some(header.body_bytes as usize), false);
        Ok(())
    }

    fn push_body(&mut self, part: Bytes, body_bytes: usize) -> Result<(), Failure> {
        let missing_bytes = body_bytes - self.partial_body.len();
        if part.len() > missing_bytes {
            let reason = format!("the body is longer than the {body_bytes} bytes that its header declares");
            return Err(Failure::new(PUBLISH, ReplyCode::FrameError, reason));
        }
        if part.len() == body_bytes {
            (self.message.body, self.is_detached) = (part, false);
            return Ok(());
        }
        self.partial_body.reserve_exact(missing_bytes);
        self.partial_body.extend_from_slice(&part);
        if part.len() == missing_bytes {
            self.message.body = std::mem::take(&mut self.partial_body).into();
        }
        Ok(())
    }
}

/// Returns the failure for a content frame that follows no `basic.publish`.
pub(super) fn expected_method() -> Failure {
    ReplyCode::UnexpectedFrame.because("expected method frame, got non method frame instead").into()
}
