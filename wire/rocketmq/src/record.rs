//! Converts messages to Kafka records and back. Usual messages are converted without allocating.

use std::borrow::Cow;
use std::net::{Ipv4Addr, SocketAddrV4};

use bytes::Bytes;
use smallvec::SmallVec;
use wire::kafka::Str;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::record_view::RecordView;
use wire::kafka::reserved_headers as header;

use crate::compression::Compression;
use crate::cursor::lossy;
use crate::limits::PROPERTIES_BYTES_MAX;
use crate::message::{Message, Schedule};
use crate::property::{
    self, COMPRESSED_HEADER, DELAY, ENVELOPE_HEADER, KEYS, NAME_END, PGROUP, Properties, RETRY_TOPIC, TAGS,
    TIMER_OUT_MS, UNIQ_KEY, VALUE_END, header_name, unescaped,
};
use crate::system::is_transient;

const SHARDING_KEY: &str = "__SHARDINGKEY";
/// The properties on which clients depend, with their headers. They come first, so that others cannot displace them.
const ESSENTIAL: [(&str, &str); 5] = [
    (RETRY_TOPIC, RETRY_TOPIC),
    (TAGS, header::TAG),
    (UNIQ_KEY, header::MESSAGE_ID),
    (PGROUP, PGROUP),
    (KEYS, header::KEYS),
];
/// An upper bound on a record's fixed fields, its envelope without the sender, and its delay header.
const RECORD_OVERHEAD_BYTES: usize = 176;
/// An upper bound on the two headers of a compressed value.
const COMPRESSION_OVERHEAD_BYTES: usize = 64;
/// An upper bound on the growth of a property as a header: two lengths and the escape prefix.
const HEADER_OVERHEAD_BYTES: usize = 16;

/// One element for each property, on the stack for a usual message.
type PerProperty<T> = SmallVec<[T; 16]>;

/// The contents of the header [`ENVELOPE_HEADER`].
pub(crate) struct Envelope<'a> {
    pub(crate) flag: i32,
    pub(crate) born_ms: i64,
    pub(crate) reconsume_times: i32,
    pub(crate) born_host: SocketAddrV4,
    sender: Option<&'a str>,
}

/// A record as RocketMQ clients see it.
pub(crate) struct MessageView<'a> {
    pub(crate) envelope: Envelope<'a>,
    pub(crate) compression: Option<Compression>,
    essential: [Option<&'a [u8]>; ESSENTIAL.len()],
    /// The due time, if the record is or was delayed.
    due_ms: Option<&'a [u8]>,
    record: RecordView<'a>,
}

/// Returns the user who sent a half message, if the record names one. A Kafka producer can forge it.
pub fn sender<'a>(record: &RecordView<'a>) -> Option<&'a str> {
    Envelope::parse(record.header(ENVELOPE_HEADER)?)?.sender
}

/// Returns the value of the property `name` in a record of any protocol, for filters.
pub fn property_value<'a>(record: &RecordView<'a>, name: &str) -> Option<&'a [u8]> {
    let stored = record.header(&header_name(name));
    match name {
        KEYS if record.header(ENVELOPE_HEADER).is_none() => {
            stored.or(record.key).or_else(|| record.header(name))
        }
        TAGS | UNIQ_KEY => stored.or_else(|| record.header(name)),
        _ => stored,
    }
}

impl Message {
    /// Copies a record of any protocol. Headers that the format of properties cannot carry are omitted.
    pub fn from_record(record: &RecordView<'_>) -> Self {
        let (view, mut properties) = (MessageView::new(record), Vec::new());
        view.put_properties(&mut properties);
        let Envelope { flag, born_ms, reconsume_times, born_host, sender } = view.envelope;
        Self {
            flag,
            born_ms,
            born_host,
            reconsume_times,
            sender: sender.map(Str::from),
            properties: Properties(lossy(&properties).into_owned()),
            compression: view.compression,
            body: Bytes::copy_from_slice(record.value.unwrap_or_default()),
        }
    }

    /// Returns an upper bound on the bytes that [`push_to`](Self::push_to) adds to a batch.
    pub fn record_bytes_max(&self) -> usize {
        let text = &self.properties.0;
        let count = text.bytes().filter(|byte| *byte == NAME_END).count();
        // The key and the group of a half message each repeat the value of a property.
        let headers = 2 * text.len()
            + count * HEADER_OVERHEAD_BYTES
            + self.compression.map_or(0, |_| COMPRESSION_OVERHEAD_BYTES);
        RECORD_OVERHEAD_BYTES + self.sender.as_deref().map_or(0, str::len) + headers + self.body.len()
    }

    /// Appends the message with its [`schedule`](Self::schedule) as a record with the timestamp `now_ms`. The record's
    /// key is the sharding key, or `KEYS` if the topic is compacted.
    pub fn push_to(&self, batch: &mut BatchBuilder, schedule: Schedule, now_ms: i64, is_compacted: bool) {
        let properties: PerProperty<_> =
            self.properties.iter().filter(|(name, _)| !is_transient(name)).collect();
        let get =
            |wanted: &str| properties.iter().rfind(|(name, _)| *name == wanted).map(|(_, value)| *value);
        let mut digits = itoa::Buffer::new();
        let schedule = match schedule {
            Schedule::Now => None,
            Schedule::Half => get(PGROUP).map(|group| (header::HALF, group)),
            Schedule::Level(delay_ms) | Schedule::After(delay_ms) => {
                Some((header::DELAY, digits.format(delay_ms)))
            }
            Schedule::At(time_ms) => Some((header::DELIVER_AT, digits.format(time_ms))),
        };
        let names: PerProperty<Cow<'_, str>> = properties.iter().map(|(name, _)| header_name(name)).collect();
        let envelope = self.envelope();
        let compressed = self.compression.map(|each| (each.content_encoding(), each.mark(&self.body)));
        let mut headers = PerProperty::<(&str, Option<&[u8]>)>::new();
        headers.extend(
            names.iter().zip(&properties).map(|(name, (_, value))| (&**name, Some(value.as_bytes()))),
        );
        if let Some((name, value)) = schedule {
            headers.push((name, Some(value.as_bytes())));
        }
        if let Some((encoding, mark)) = &compressed {
            headers.push((header::CONTENT_ENCODING, Some(encoding.as_bytes())));
            headers.push((COMPRESSED_HEADER, Some(mark.as_bytes())));
        }
        headers.push((ENVELOPE_HEADER, Some(envelope.as_slice())));
        let key = get(KEYS).filter(|_| is_compacted).or_else(|| get(SHARDING_KEY)).map(str::as_bytes);
        batch.push(&NewRecord { timestamp: now_ms, key, value: Some(&self.body), headers: &headers });
    }

    fn envelope(&self) -> SmallVec<[u8; 96]> {
        let mut text = SmallVec::<[u8; 96]>::from_slice(b"1");
        let fields = [i64::from(self.flag), self.born_ms, self.reconsume_times.into()];
        let address = self.born_host.ip().octets().map(i64::from);
        let numbers = fields.into_iter().chain(address).chain([i64::from(self.born_host.port())]);
        for (number, separator) in numbers.zip(*b",,,,...:") {
            text.push(separator);
            text.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
        }
        if let Some(sender) = &self.sender {
            text.push(b',');
            text.extend_from_slice(sender.as_bytes());
        }
        text
    }
}

impl<'a> Envelope<'a> {
    fn parse(value: &'a [u8]) -> Option<Self> {
        let mut parts = str::from_utf8(value).ok()?.strip_prefix("1,")?.splitn(5, ',');
        Some(Self {
            flag: parts.next()?.parse().ok()?,
            born_ms: parts.next()?.parse().ok()?,
            reconsume_times: parts.next()?.parse().ok()?,
            born_host: parts.next()?.parse().ok()?,
            sender: parts.next(),
        })
    }
}

impl<'a> MessageView<'a> {
    pub(crate) fn new(record: &RecordView<'a>) -> Self {
        let (mut envelope, mut essential, mut due_ms) = (None, [None; ESSENTIAL.len()], None);
        let mut mark = None;
        for (name, value) in record.headers() {
            if name == ENVELOPE_HEADER.as_bytes() {
                envelope = value;
            } else if name == header::DELIVER_AT.as_bytes() {
                due_ms = value;
            } else if name == COMPRESSED_HEADER.as_bytes() {
                mark = value;
            } else if let Some(index) = ESSENTIAL.iter().position(|(_, stored)| stored.as_bytes() == name) {
                essential[index] = value;
            }
        }
        let envelope = envelope.and_then(Envelope::parse).unwrap_or_else(|| {
            let [.., keys] = &mut essential;
            *keys = keys.or(record.key);
            let born_host = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);
            Envelope { flag: 0, born_ms: record.timestamp, reconsume_times: 0, born_host, sender: None }
        });
        let compression = mark.and_then(|mark| Compression::from_mark(mark, record.value?));
        Self { envelope, compression, essential, due_ms, record: *record }
    }

    /// Returns the due time and the time of the send, if the record is the delivered copy of a RocketMQ timer.
    fn delivered_timer(&self) -> Option<(&'a [u8], &'a [u8])> {
        let times = (self.due_ms?, self.record.header(header::SENT_AT)?);
        let level = self.record.header(DELAY).and_then(|text| str::from_utf8(text).ok()?.parse::<i64>().ok());
        let has = |name| self.record.header(name).is_some();
        (level.unwrap_or(0) <= 0 && has(ENVELOPE_HEADER) && !has(TIMER_OUT_MS)).then_some(times)
    }

    /// Appends at most [`PROPERTIES_BYTES_MAX`] bytes of valid properties. A client that cannot decode a message
    /// silently skips it and the rest of the pull, so every header that does not fit the format is omitted.
    pub(crate) fn put_properties(&self, out: &mut Vec<u8>) {
        let end_max = out.len() + PROPERTIES_BYTES_MAX;
        let mut put = |name: &str, value: &[u8]| property::put(out, end_max, name, value);
        let essential =
            ESSENTIAL.into_iter().zip(self.essential).filter_map(|((name, _), value)| Some((name, value?)));
        for (name, value) in essential.clone() {
            put(name, value);
        }
        if let Some((due_ms, sent_ms)) = self.delivered_timer() {
            put(TIMER_OUT_MS, due_ms);
            put("TIMER_ENQUEUE_MS", sent_ms);
            put("TIMER_DEQUEUE_MS", itoa::Buffer::new().format(self.record.timestamp).as_bytes());
        }
        // The client undoes this encoding. The producer may have set a property with the same name.
        let mut encoding = self.compression.map(|each| Some(each.content_encoding().as_bytes()));
        for (name, value) in self.record.headers() {
            if encoding.take_if(|own| name == header::CONTENT_ENCODING.as_bytes() && *own == value).is_some()
            {
                continue;
            }
            if let Some(name) = str::from_utf8(name).ok().and_then(unescaped)
                && !name.is_empty()
                && !name.bytes().any(|byte| matches!(byte, NAME_END | VALUE_END))
                && !essential.clone().any(|(written, _)| written == name)
            {
                put(name, value.unwrap_or_default());
            }
        }
        // Only the last separator can exceed the limit, and it is optional.
        out.truncate(end_max);
    }
}
