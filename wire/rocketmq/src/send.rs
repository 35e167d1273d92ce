//! The three forms of a send: with long field names, with one-letter names, and with a batch as its body.

use std::net::{SocketAddr, SocketAddrV4};

use bytes::Bytes;

use crate::command::Command;
use crate::compression::Compression;
use crate::cursor::{Cursor, lossy};
use crate::error::DecodeError;
use crate::fields::Fields;
use crate::limits::{GROUP_BYTES_MAX, PROPERTIES_BYTES_MAX};
use crate::message::{Message, Schedule};
use crate::property::{self, Properties, REPLY_TO_CLIENT};
use crate::request_code::SEND_BATCH_MESSAGE;
use crate::system::TRACE_PROPERTIES;

/// The clients' default for `defaultTopicQueueNums`.
const DEFAULT_QUEUE_COUNT: i32 = 4;

/// The fields of a send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SendHeader<'a> {
    /// The producer group, which can be empty.
    pub group: &'a str,
    /// The topic's wire name.
    pub topic: &'a str,
    /// The number of queues, if the send creates the topic.
    pub default_queue_count: i32,
    /// The queue, or a negative number if the broker should choose.
    pub queue: i32,
    /// The system flags; see [`compression`](Self::compression).
    pub sys_flag: i32,
    /// The number of failed deliveries, in a send to a retry topic.
    pub reconsume_times: i32,
    /// The consumer's limit on retries, in a send to a retry topic.
    pub reconsume_times_max: Option<i32>,
    /// Whether the body is a batch of messages.
    pub is_batch: bool,
    flag: i32,
    born_ms: i64,
    properties: &'a str,
}

impl<'a> SendHeader<'a> {
    /// Reads the fields of a send. Fails if the topic is missing or a number is invalid.
    pub fn parse(command: &'a Command) -> Result<Self, DecodeError> {
        let fields = &command.fields;
        let is_short = fields.text("b").is_some();
        let name = |short: &'static str, long: &'static str| if is_short { short } else { long };
        Ok(Self {
            group: fields.text(name("a", "producerGroup")).unwrap_or(""),
            topic: fields.required_text(name("b", "topic"))?,
            default_queue_count: fields
                .optional(name("d", "defaultTopicQueueNums"))?
                .unwrap_or(DEFAULT_QUEUE_COUNT),
            queue: fields.optional(name("e", "queueId"))?.unwrap_or(-1),
            sys_flag: fields.optional(name("f", "sysFlag"))?.unwrap_or(0),
            reconsume_times: fields.optional(name("j", "reconsumeTimes"))?.unwrap_or(0),
            reconsume_times_max: fields.optional(name("l", "maxReconsumeTimes"))?,
            is_batch: command.code == SEND_BATCH_MESSAGE || fields.is_true(name("m", "batch")),
            flag: fields.optional(name("h", "flag"))?.unwrap_or(0),
            born_ms: fields.optional(name("g", "bornTimestamp"))?.unwrap_or(0),
            properties: fields.text(name("i", "properties")).unwrap_or(""),
        })
    }

    /// Returns a property of the message, or of the batch as a whole.
    pub fn property(&self, name: &str) -> Option<&'a str> {
        property::entries(self.properties).filter(|(other, _)| *other == name).last().map(|(_, value)| value)
    }

    /// Returns the ID of the client that waits for a reply, if the message is a request or a reply.
    pub fn requester(&self) -> Option<&'a str> {
        // Searching the text is much faster than splitting it, and most messages have no such property.
        self.properties.contains(REPLY_TO_CLIENT).then(|| self.property(REPLY_TO_CLIENT))?
    }

    /// Returns the fields with which a reply is pushed to its requester, apart from `storeHost`.
    pub fn reply_fields(&self, born_host: SocketAddr, now_ms: i64) -> Fields {
        let mut properties = Properties::from(self.properties);
        for (name, value) in TRACE_PROPERTIES {
            properties.set(name, value);
        }
        properties.set("PUSH_REPLY_TIME", now_ms);
        Fields::new()
            .with("producerGroup", &self.group[..self.group.floor_char_boundary(GROUP_BYTES_MAX)])
            .with("topic", self.topic)
            .with("defaultTopic", "TBW102")
            .with("defaultTopicQueueNums", self.default_queue_count)
            .with("queueId", self.queue)
            .with("sysFlag", self.sys_flag)
            .with("bornTimestamp", self.born_ms)
            .with("flag", self.flag)
            .with("properties", properties.0)
            .with("reconsumeTimes", self.reconsume_times)
            .with("unitMode", false)
            .with("bornHost", format_args!("{}:{}", born_host.ip().to_canonical(), born_host.port()))
            .with("storeTimestamp", now_ms)
    }

    /// Returns the compression of the body, and fails if it is unknown.
    pub fn compression(&self) -> Result<Option<Compression>, DecodeError> {
        Compression::from_sys_flag(self.sys_flag)
    }

    /// Returns the messages in the uncompressed `body`, whose memory they share.
    ///
    /// There is at least one item, and none after an error. A truncated batch, a batch that is delayed as a whole and
    /// oversized properties are errors.
    pub fn messages(
        &self,
        body: Bytes,
        born_host: SocketAddrV4,
    ) -> impl Iterator<Item = Result<Message, DecodeError>> + use<'a> {
        let (header, mut unread, mut is_first) = (*self, Some(body), true);
        std::iter::from_fn(move || {
            let body = unread.take()?;
            if !header.is_batch {
                return Some(header.message(header.flag, header.properties, body, born_host));
            }
            if std::mem::take(&mut is_first)
                && Schedule::of(Properties::from(header.properties).iter(), &[]) != Ok(Schedule::Now)
            {
                return Some(Err(DecodeError::Malformed("a batch cannot be delayed or transactional")));
            }
            Some(header.split_batch(&body, born_host).map(|(message, rest)| {
                unread = (!rest.is_empty()).then_some(rest);
                message
            }))
        })
    }

    /// Returns the first message of a batch, and the bytes that follow it.
    fn split_batch(&self, batch: &Bytes, born_host: SocketAddrV4) -> Result<(Message, Bytes), DecodeError> {
        let mut cursor = Cursor(batch);
        cursor.take(12)?; // The size, and a magic number and checksum that clients leave at zero.
        let flag = cursor.i32()?;
        let body = batch.slice_ref(cursor.prefixed::<4>()?);
        let message = self.message(flag, &lossy(cursor.prefixed::<2>()?), body, born_host)?;
        Ok((message, batch.slice_ref(cursor.0)))
    }

    fn message(
        &self,
        flag: i32,
        properties: &str,
        body: Bytes,
        born_host: SocketAddrV4,
    ) -> Result<Message, DecodeError> {
        if properties.len() > PROPERTIES_BYTES_MAX {
            return Err(DecodeError::Malformed("the message's properties exceed 32767 bytes"));
        }
        let Self { born_ms, reconsume_times, .. } = *self;
        Ok(Message {
            flag,
            born_ms,
            born_host,
            reconsume_times,
            sender: None,
            compression: None,
            properties: properties.into(),
            body,
        })
    }
}
