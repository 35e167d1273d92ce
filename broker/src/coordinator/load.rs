//! Reads the log of a coordinator.
//!
//! What cannot be read there is passed over and told of, for the groups around it are none the worse: a record that no
//! coordinator wrote, a batch that does not unpack, bytes that the disk has damaged. Only a log that is gone, or offline as a
//! whole, gives nothing.

use std::io::ErrorKind;
use std::time::Duration;

use bytes::Bytes;
use reactor::Pace;
use storage::types::Offset;
use storage::{Log, ReadError, StorageError, first_readable};
use tracing::error;
use wire::kafka::record_batch::{Batch, Batches};

use super::group::records::PassedOver;
use crate::limits::{DAMAGED_GROUPS_WAIT, REPLICAS_LOOKED_AT_EVERY};
use crate::shard::partition::Partition;

/// How long a log that cannot be read is left alone before it is tried again.
pub(super) const LOAD_AGAIN: Duration = Duration::from_secs(10);
/// The first and the longest pause after a snapshot has failed that is to leave damage behind.
pub(super) const SNAPSHOT_OWED_AGAIN: (Duration, Duration) =
    (Duration::from_secs(2), Duration::from_secs(60));
/// Bytes read of the log at a time.
const LOAD_BYTES: usize = 1 << 20;
/// Records that are taken before the clock is looked at.
const RECORDS_STEP: u32 = 16;
/// Places that cannot be read and are told of one by one; of more, the number follows.
const PLACES_LOGGED: u64 = 10;

/// Reads of one place before it is called damaged,
const TRIES: u32 = 3;
/// and the time between them.
const TRY_AGAIN: Duration = Duration::from_millis(100);

/// What was in a log.
#[derive(Debug, Default)]
pub(super) struct Contents {
    /// Records that were taken.
    pub(super) records: u64,
    /// Places that could not be read.
    pub(super) passed_over: u64,
    /// Not all of them for what was written there: another replica may have it.
    pub(super) is_damaged: bool,
    /// The disk may give some of them another time.
    pub(super) is_unsure: bool,
}

/// What becomes of bytes that the disk does not give.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unread {
    /// It may be better soon: the log is not read.
    Awaited,
    /// They are passed over.
    GivenUp,
}

/// Why a read gave nothing.
enum Failure {
    /// These bytes are not what was written; others may be.
    Damage(String),
    /// These bytes are not in the file; if others are, they are lost.
    Lost(String),
    /// The disk does not give them.
    Disk(String),
    /// There is nothing to read, or not now.
    NoLog(String),
}

/// Gives every record of a log, from its start to its end, in order.
///
/// # Errors
/// There is no log to read.
pub(super) async fn read<Record>(
    log: &Log,
    unread: Unread,
    decode: impl Fn(&Batch) -> (Vec<Record>, Option<PassedOver>),
    mut take: impl FnMut(Record),
) -> Result<Contents, String> {
    let (mut contents, mut pace) = (Contents::default(), Pace::every(RECORDS_STEP));
    let mut at = log.start_offset();
    while at < log.flushed_offset() {
        let bytes = match first_bytes(log, at).await {
            Ok(bytes) => bytes,
            Err(failure) => {
                let next =
                    first_readable(at, log.flushed_offset(), async |at| is_readable(log, at).await).await?;
                let (any, is_disk) = (next < log.flushed_offset(), matches!(failure, Failure::Disk(_)));
                let cause = match failure {
                    Failure::Damage(cause) => cause,
                    Failure::Lost(cause) if any => cause,
                    Failure::Disk(cause) if any && unread == Unread::GivenUp => cause,
                    Failure::Lost(cause) | Failure::Disk(cause) | Failure::NoLog(cause) => return Err(cause),
                };
                (contents.is_damaged, contents.is_unsure) = (true, contents.is_unsure || is_disk);
                contents.pass_over(log, &PassedOver { offset: at.0, records: next.0 - at.0, cause });
                at = next;
                continue;
            }
        };
        let before = at;
        for batch in Batches::new(bytes) {
            let Some(batch) = batch.ok().filter(|batch| is_sound(log, batch, at)) else { break };
            let (records, passed_over) = decode(&batch);
            if let Some(passed_over) = passed_over {
                contents.pass_over(log, &passed_over);
            }
            contents.records += records.len() as u64;
            for record in records {
                take(record);
                pace.step().await;
            }
            at = Offset(batch.header.next_offset());
            reactor::give_way().await;
        }
        if at <= before {
            let cause = "there is no sound batch".to_owned();
            contents.is_damaged = true;
            contents.pass_over(log, &PassedOver { offset: before.0, records: 1, cause });
            at = Offset(before.0 + 1);
        }
        reactor::give_way().await;
    }
    if contents.passed_over > PLACES_LOGGED {
        let (partition, places) = (log.name(), contents.passed_over);
        error!(%partition, places, "many group records could not be read");
    }
    Ok(contents)
}

/// Another replica, if there is one, has what this one could not read. Returns when that leads; or has had its time, if the topic allows
/// a loss: a sound one may be away for any time.
pub(super) async fn give_way(partition: &Partition, is_gone: impl Fn() -> bool) {
    if !partition.has_other_copies() {
        return;
    }
    partition.note_damage();
    let began = reactor::now();
    let may_lose = || !partition.has_other_copies() || partition.config().unclean_leader_election;
    while !is_gone() && (began.elapsed() < DAMAGED_GROUPS_WAIT || !may_lose()) {
        reactor::sleep(REPLICAS_LOOKED_AT_EVERY).await;
    }
}

/// The storage checks bytes only when they are first read, and what is loaded here becomes the next snapshot of every replica.
/// The CRC does not cover the offset; a replicated log has no gaps.
fn is_sound(log: &Log, Batch { header, bytes }: &Batch, at: Offset) -> bool {
    let is_in_place = !log.is_replicated() || (header.base_offset..header.next_offset()).contains(&at.0);
    is_in_place && header.verify_crc(bytes).is_ok()
}

impl Contents {
    fn pass_over(&mut self, log: &Log, what: &PassedOver) {
        self.passed_over += 1;
        if self.passed_over <= PLACES_LOGGED {
            let PassedOver { offset, records, cause } = what;
            error!(partition = %log.name(), offset, records, %cause, "group records that cannot be read are passed over");
        }
    }
}

/// Much from an offset on, or only the batch there when something behind it is damaged. What a disk does not give at once is
/// asked for again.
async fn first_bytes(log: &Log, at: Offset) -> Result<Bytes, Failure> {
    let mut read = bytes_of(log, at, LOAD_BYTES).await;
    for _ in 0..TRIES {
        if matches!(read, Ok(_) | Err(Failure::NoLog(_))) {
            break;
        }
        read = bytes_of(log, at, 1).await;
        if read.is_err() {
            reactor::sleep(TRY_AGAIN).await;
        }
    }
    read
}

async fn bytes_of(log: &Log, at: Offset, bytes_max: usize) -> Result<Bytes, Failure> {
    let read = log.read(at, bytes_max, log.flushed_offset()).await.map_err(|error| {
        let cause = error.to_string();
        match error {
            ReadError::Storage(StorageError::Corrupt { .. }) => Failure::Damage(cause),
            ReadError::Storage(StorageError::Io { cause: system, .. }) => Failure::of_disk(&system, cause),
            ReadError::Gone | ReadError::OffsetOutOfRange { .. } | ReadError::Storage(_) => {
                Failure::NoLog(cause)
            }
        }
    })?;
    read.into_bytes().await.map_err(|error| Failure::of_disk(&error, error.to_string()))
}

impl Failure {
    /// That a process is short of descriptors or memory is not the disk's fault.
    fn of_disk(system: &std::io::Error, cause: String) -> Self {
        const EIO: i32 = 5;
        match system.kind() {
            ErrorKind::UnexpectedEof | ErrorKind::NotFound => Failure::Lost(cause),
            _ if system.raw_os_error() == Some(EIO) => Failure::Disk(cause),
            _ => Failure::NoLog(cause),
        }
    }
}

async fn is_readable(log: &Log, at: Offset) -> Result<bool, String> {
    match bytes_of(log, at, 1).await {
        Ok(_) => Ok(true),
        Err(Failure::Damage(_) | Failure::Lost(_) | Failure::Disk(_)) => Ok(false),
        Err(Failure::NoLog(cause)) => Err(cause),
    }
}
