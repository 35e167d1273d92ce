//! Converts the latest checkpoint of a shard from version 3 to version 5.
//!
//! Each frame keeps its header and its logs, whose numbered parts become fields. The MQTT logs are the exception,
//! because their segments change: their incremental records are merged into one, which joins the last frame. The
//! older of the two slots stays as it is, and the broker ignores its frames.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};

use rkyv::{Archive, Deserialize, Serialize};

use crate::archive::{self, u32_at, u64_at};
use crate::error::{Result, UpgradeError};
use crate::mqtt::LogFormat;
use crate::staging::Staging;

const MAGIC: &[u8] = b"CLcheckp";
const OLD_VERSION: u32 = 3;
const NEW_VERSION: u32 = 5;
const HEADER_BYTES: usize = 48;
const FLAG_FULL: u32 = 1;
const FLAG_LAST: u32 = 2;

const PART_DELETE_HORIZON: u32 = 1;
const PART_TRANSACTIONS: u32 = 2;
const PART_FLAGGED: u32 = 3;

/// The latest checkpoint of a shard, with the frames that lead to it.
pub(crate) struct Checkpoint {
    slot: PathBuf,
    frames: Vec<([u8; HEADER_BYTES], Frame)>,
    pub(crate) summary: RingSummary,
    /// The sequence of the last commit whose entries the checkpoint reflects.
    pub(crate) reflected: u64,
    /// The complete records of the MQTT logs by their ID, without indexes. They are not in `frames`.
    pub(crate) mqtt_logs: BTreeMap<u64, (LogFormat, Log)>,
}

pub(crate) type Log = LogRecord<Extras>;

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Default)]
pub(crate) struct RingSummary {
    pub(crate) ring_id: [u8; 16],
    pub(crate) incarnation: u64,
    pub(crate) incarnation_start: u64,
    pub(crate) reclaimed: u64,
}

#[derive(Archive, Deserialize)]
struct OldFrame {
    logs: Vec<LogRecord<OldExtras>>,
    removed: Vec<u64>,
    summary: Option<RingSummary>,
}

#[derive(Archive, Serialize)]
struct Frame {
    logs: Vec<Log>,
    removed: Vec<u64>,
    summary: Option<RingSummary>,
    released: BTreeMap<u64, u64>,
}

#[derive(Archive, Serialize, Deserialize)]
pub(crate) struct LogRecord<E> {
    pub(crate) id: u64,
    pub(crate) name: String,
    lsn_sequence: u64,
    lsn_entry: u32,
    pub(crate) start: i64,
    pub(crate) end: i64,
    first_base: i64,
    inherited_below: i64,
    pub(crate) segments: Vec<Segment>,
    pub(crate) epochs: Vec<u8>,
    producers: Option<Vec<u8>>,
    pending_deletion: Vec<SegmentName>,
    pub(crate) extras: Option<Box<E>>,
}

#[derive(Archive, Serialize, Deserialize)]
pub(crate) struct Segment {
    pub(crate) base: i64,
    pub(crate) generation: u32,
    pub(crate) bytes: u64,
    pub(crate) next_offset: i64,
    pub(crate) first_timestamp: i64,
    pub(crate) largest_timestamp: i64,
    pub(crate) largest_offset: i64,
    pub(crate) synced: u64,
    pub(crate) allocated: u64,
    /// Is `None` if the segment is finalized, and so has index files.
    pub(crate) indexes: Option<Indexes>,
}

#[derive(Archive, Serialize, Deserialize, Default)]
pub(crate) struct Indexes {
    pub(crate) offsets_kept: u32,
    pub(crate) offsets: Vec<u8>,
    pub(crate) times_kept: u32,
    pub(crate) times: Vec<u8>,
}

#[derive(Archive, Serialize, Deserialize)]
struct SegmentName {
    base: i64,
    generation: u32,
}

#[derive(Archive, Deserialize)]
struct OldExtras {
    latest_marked_epoch: Option<i32>,
    high_watermark: Option<i64>,
    uncommitted: Vec<UncommittedBatch>,
    pending_outputs: Vec<SegmentName>,
    cleaned_up_to: Option<i64>,
    /// Always empty.
    aborted: Vec<[i64; 4]>,
    parts: Vec<Part>,
}

#[derive(Archive, Deserialize)]
struct Part {
    number: u32,
    skippable: bool,
    bytes: Vec<u8>,
}

#[derive(Archive, Serialize, Default)]
pub(crate) struct Extras {
    latest_marked_epoch: Option<i32>,
    pub(crate) high_watermark: Option<i64>,
    uncommitted: Vec<UncommittedBatch>,
    pending_outputs: Vec<SegmentName>,
    pub(crate) cleaned_up_to: Option<i64>,
    delete_horizon_ms: Option<i64>,
    transactions: Option<Vec<u8>>,
    flagged: Option<Range<i64>>,
    move_count: u32,
}

#[derive(Archive, Serialize, Deserialize)]
struct UncommittedBatch {
    id: i64,
    base_offset: i64,
    max_timestamp: i64,
    last_seen: i64,
    base_sequence: i32,
    last_offset_delta: i32,
    content: u32,
    epoch: i16,
}

/// Loads the latest complete checkpoint in the directory of a shard.
pub(crate) fn load(dir: &Path) -> Result<Checkpoint> {
    let mut slots = Vec::new();
    for path in ["checkpoint-0", "checkpoint-1"].map(|name| dir.join(name)) {
        match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            bytes => slots.push((bytes.map_err(UpgradeError::io(&path))?, path)),
        }
    }
    let recency = |frames: &[&[u8]]| frames.last().map(|last| (u64_at(last, 24), u64_at(last, 16)));
    let candidates = slots.iter().map(|(bytes, path)| (complete_frames(bytes), path));
    let latest =
        candidates.filter(|(frames, _)| !frames.is_empty()).max_by_key(|(frames, _)| recency(frames));
    let (frames, slot) = latest.ok_or_else(|| UpgradeError::UncleanStop(dir.to_owned()))?;
    let mut checkpoint = Checkpoint {
        slot: slot.clone(),
        frames: Vec::new(),
        summary: RingSummary::default(),
        reflected: 0,
        mqtt_logs: BTreeMap::new(),
    };
    // The logs of one checkpoint are captured one by one, and each reflects the commits before its sequence.
    let mut first_capture: Option<u64> = None;
    for bytes in frames {
        let invalid = || UpgradeError::corrupt(slot, "a frame is invalid");
        let (header, payload) = bytes.split_first_chunk().ok_or_else(invalid)?;
        let frame: OldFrame = archive::decode(payload).ok_or_else(invalid)?;
        first_capture = frame.logs.iter().map(|log| log.lsn_sequence).chain(first_capture).min();
        if let Some(summary) = frame.summary {
            let captured = first_capture.take().unwrap_or(0).saturating_sub(1);
            checkpoint.reflected = checkpoint.reflected.max(captured).max(summary.reclaimed);
            checkpoint.summary = summary;
        }
        checkpoint.add(*header, frame).ok_or_else(invalid)?;
    }
    Ok(checkpoint)
}

impl Checkpoint {
    /// Stages the slot in the new version.
    pub(crate) fn stage(mut self, staging: &Staging<'_>) -> Result<()> {
        if let Some((_, last)) = self.frames.last_mut() {
            // A stop with very many logs leaves commits to replay. Their MQTT entries have the old bytes and positions.
            if self.reflected > self.summary.reclaimed {
                last.released = self.mqtt_logs.keys().map(|id| (*id, self.reflected)).collect();
            }
            last.logs.extend(self.mqtt_logs.into_values().map(|(_, log)| log));
        }
        let mut file = staging.create(&self.slot)?;
        for (mut header, frame) in self.frames {
            let payload = archive::encode(&frame);
            header[8..12].copy_from_slice(&NEW_VERSION.to_le_bytes());
            header[40..].copy_from_slice(&(payload.len() as u64).to_le_bytes());
            let crc = wire::checksum::crc32c_append(wire::checksum::crc32c(&header[16..]), &payload);
            header[12..16].copy_from_slice(&crc.to_le_bytes());
            file.append(&header)?;
            file.append(&payload)?;
        }
        file.finish()
    }

    fn add(&mut self, header: [u8; HEADER_BYTES], frame: OldFrame) -> Option<()> {
        let OldFrame { logs: old_logs, removed, summary } = frame;
        self.mqtt_logs.retain(|id, _| !removed.contains(id));
        let mut logs = Vec::new();
        for log in old_logs {
            let log = log.convert()?;
            match LogFormat::of(&log.name) {
                Some(format) => {
                    let previous = self.mqtt_logs.remove(&log.id).map(|(_, previous)| previous.segments);
                    self.mqtt_logs.insert(log.id, (format, log.merged(previous.unwrap_or_default())));
                }
                None => logs.push(log),
            }
        }
        self.frames.push((header, Frame { logs, removed, summary, released: BTreeMap::new() }));
        Some(())
    }
}

impl LogRecord<OldExtras> {
    fn convert(self) -> Option<Log> {
        let extras = match self.extras {
            Some(extras) => Some(Box::new(extras.convert()?)),
            None => None,
        };
        Some(Log {
            id: self.id,
            name: self.name,
            lsn_sequence: self.lsn_sequence,
            lsn_entry: self.lsn_entry,
            start: self.start,
            end: self.end,
            first_base: self.first_base,
            inherited_below: self.inherited_below,
            segments: self.segments,
            epochs: self.epochs,
            producers: self.producers,
            pending_deletion: self.pending_deletion,
            extras,
        })
    }
}

impl Log {
    /// Adds the segments that the record inherits from the `previous` one. An MQTT log has no producers.
    fn merged(mut self, mut previous: Vec<Segment>) -> Self {
        previous.retain(|segment| (self.first_base..self.inherited_below).contains(&segment.base));
        previous.append(&mut self.segments);
        Self { segments: previous, inherited_below: self.first_base, producers: None, ..self }
    }
}

impl OldExtras {
    fn convert(self) -> Option<Extras> {
        let mut extras = Extras {
            latest_marked_epoch: self.latest_marked_epoch,
            high_watermark: self.high_watermark,
            uncommitted: self.uncommitted,
            pending_outputs: self.pending_outputs,
            cleaned_up_to: self.cleaned_up_to,
            ..Extras::default()
        };
        for Part { number, skippable, bytes } in self.parts {
            let offset = |at| u64_at(&bytes, at) as i64;
            match (number, bytes.len()) {
                (PART_DELETE_HORIZON, 8) => extras.delete_horizon_ms = Some(offset(0)),
                (PART_FLAGGED, 16) => extras.flagged = Some(offset(0)..offset(8)),
                (PART_TRANSACTIONS, _) => extras.transactions = Some(bytes),
                _ if skippable => {}
                _ => return None,
            }
        }
        self.aborted.is_empty().then_some(extras)
    }
}

/// Returns the frames of a slot up to the end of its last complete checkpoint. Leftovers of earlier ones may follow.
fn complete_frames(mut bytes: &[u8]) -> Vec<&[u8]> {
    let mut frames: Vec<&[u8]> = Vec::new();
    let mut complete = 0;
    while let Some(frame) = first_frame(bytes) {
        let is_full = u32_at(frame, 32) & FLAG_FULL != 0;
        let continues = frames.last().is_none_or(|previous| {
            let sequence = u64_at(previous, 24) + u64::from(complete == frames.len());
            u64_at(frame, 16) == u64_at(previous, 16) && u64_at(frame, 24) == sequence
        });
        if !continues || is_full != (complete == 0) || u32_at(frame, 36) as usize != frames.len() - complete {
            break;
        }
        frames.push(frame);
        bytes = &bytes[frame.len()..];
        if u32_at(frame, 32) & FLAG_LAST != 0 {
            complete = frames.len();
        }
    }
    frames.truncate(complete);
    frames
}

fn first_frame(bytes: &[u8]) -> Option<&[u8]> {
    let header =
        bytes.get(..HEADER_BYTES).filter(|it| it.starts_with(MAGIC) && u32_at(it, 8) == OLD_VERSION)?;
    let frame = bytes.get(..usize::try_from(u64_at(header, 40)).ok()?.checked_add(HEADER_BYTES)?)?;
    (wire::checksum::crc32c(&frame[16..]) == u32_at(header, 12)).then_some(frame)
}
