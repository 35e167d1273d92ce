//! The format in which pulls, queries and check-backs carry messages, which is that of RocketMQ's commit log.

use std::net::SocketAddrV4;

use bytes::{BufMut as _, Bytes};
use wire::kafka::Uuid;
use wire::kafka::record_view::RecordView;

use crate::compression::Compression;
use crate::cursor::{Cursor, lossy, put_prefixed};
use crate::error::DecodeError;
use crate::limits::{PROPERTIES_BYTES_MAX, TOPIC_BYTES_MAX};
use crate::locator::Locator;
use crate::message::Message;
use crate::property::{self, Properties};
use crate::record::MessageView;
use crate::system::SystemView;

/// Identifies the first version of the format, which every client reads.
const MAGIC: u32 = 0xdaa3_20a7;
/// The size of a message without its body, topic and properties.
const FIXED_BYTES: usize = 91;
/// Room for the system properties of a usual message.
const SYSTEM_PROPERTIES_BYTES: usize = 64;
/// The position of the number of failed deliveries in a message with IPv4 hosts.
const RECONSUME_TIMES_AT: usize = 72;

/// The place at which a client sees a record.
#[derive(Debug, Clone, Copy)]
pub struct Placement<'a> {
    /// The topic's wire name. Only its first [`TOPIC_BYTES_MAX`] bytes are sent.
    pub topic: &'a str,
    /// The topic ID for the [`Locator`].
    pub topic_id: Uuid,
    /// The partition's index.
    pub queue: i32,
    /// The broker's advertised address.
    pub store_host: SocketAddrV4,
    /// The cluster's name.
    pub cluster: &'a str,
}

/// Appends a record of any protocol as a message. A usual record allocates only to grow `out`.
pub fn encode_stored(record: &RecordView<'_>, at: &Placement<'_>, out: &mut Vec<u8>) {
    let (view, body, start) = (MessageView::new(record), record.value.unwrap_or_default(), out.len());
    let topic = &at.topic.as_bytes()[..at.topic.len().min(TOPIC_BYTES_MAX)];
    let system = SystemView::new(record);
    let mut crc = flate2::Crc::new();
    crc.update(body);
    out.reserve(FIXED_BYTES + SYSTEM_PROPERTIES_BYTES + topic.len() + record.encoded.len());
    out.put_u32(0); // The size, which is set below.
    out.put_u32(MAGIC);
    out.put_u32(crc.sum() & 0x7fff_ffff);
    out.put_i32(at.queue);
    out.put_i32(view.envelope.flag);
    out.put_i64(record.offset);
    out.put_i64(Locator::new(at.topic_id, at.queue, record.offset).0);
    out.put_i32(system.flags | view.compression.map_or(0, Compression::sys_flag));
    for (time_ms, host) in
        [(view.envelope.born_ms, view.envelope.born_host), (record.timestamp, at.store_host)]
    {
        out.put_i64(time_ms);
        out.put_u32(host.ip().to_bits());
        out.put_u32(host.port().into());
    }
    out.put_i32(view.envelope.reconsume_times);
    out.put_i64(0); // The position of the half message, which clients do not use.
    put_prefixed::<4>(out, |out| out.extend_from_slice(body));
    put_prefixed::<1>(out, |out| out.extend_from_slice(topic));
    put_prefixed::<2>(out, |out| {
        let end_max = out.len() + PROPERTIES_BYTES_MAX;
        view.put_properties(out);
        // These come last, so that they displace no stored property and override one with the same name.
        system
            .properties(at.cluster, topic, at.queue, |name, value| property::put(out, end_max, name, value));
        out.truncate(end_max);
    });
    let size = (out.len() - start) as u32;
    out[start..start + 4].copy_from_slice(&size.to_be_bytes());
}

/// Adds failed deliveries to the first message that [`encode_stored`] wrote to `encoded`.
pub fn add_reconsume_times(encoded: &mut [u8], count: u16) {
    if let Some(field) = encoded.get_mut(RECONSUME_TIMES_AT..).and_then(<[u8]>::first_chunk_mut::<4>) {
        *field = i32::from_be_bytes(*field).saturating_add(count.into()).to_be_bytes();
    }
}

/// Decodes the first message that [`encode_stored`] wrote to `bytes`, and fails if it is truncated. It has no sender.
pub fn decode_stored(bytes: Bytes) -> Result<Message, DecodeError> {
    let mut cursor = Cursor(&bytes);
    cursor.take(16)?; // The size, magic number, checksum and queue.
    let flag = cursor.i32()?;
    cursor.take(16)?; // The offset and locator.
    let compression = Compression::from_sys_flag(cursor.i32()?)?;
    let born_ms = i64::from_be_bytes(cursor.array()?);
    let born_host = SocketAddrV4::new(cursor.array::<4>()?.into(), cursor.i32()? as u16);
    cursor.take(16)?; // The broker's time and address.
    let reconsume_times = cursor.i32()?;
    cursor.take(8)?; // The position of the half message.
    let body = bytes.slice_ref(cursor.prefixed::<4>()?);
    cursor.prefixed::<1>()?; // The topic.
    let properties = Properties(lossy(cursor.prefixed::<2>()?).into_owned());
    Ok(Message { flag, born_ms, born_host, reconsume_times, sender: None, properties, compression, body })
}
