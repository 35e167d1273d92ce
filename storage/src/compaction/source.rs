//! The batches of a finished segment, one after the other, past the page cache, each checked.

use bytes::BytesMut;
use reactor::File;
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN};

use super::work::{Work, crc_of};
use crate::error::{ReadError, StorageError};
use crate::limits::{ABORTED_A_FILE_MIN, BATCH_BYTES_MAX, BLOCK, CHECK_BYTES, COMPACTION_IO_BLOCKS};
use crate::log_state::segment::Segment;
use crate::options::Direct;
use crate::read::parts::ReadPlace;
use crate::read::transactions::Aborted;
use crate::segments::segment_reader::SegmentReader;
use crate::shard_state::cold_segments::{Way, segment_path};
use crate::types::{Offset, SegmentId};

/// A segment as a pass has found it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Old {
    pub(super) id: SegmentId,
    pub(super) bytes: u64,
    pub(super) next_offset: Offset,
}

impl Old {
    pub(super) fn of(segment: &Segment) -> Self {
        Self { id: segment.id, bytes: segment.bytes, next_offset: segment.next_offset }
    }
}

/// See the module.
pub(super) struct Source<'a> {
    work: &'a Work,
    old: Old,
    /// Says what is wrong, and where.
    reader: SegmentReader<'a>,
    file: File,
    /// What was read last, and where it begins.
    window: BytesMut,
    window_at: u64,
    /// A batch that lies in several windows.
    joined: Vec<u8>,
    /// Of the batch that was given last, and of the next.
    last: u64,
    position: u64,
    expected: Option<i64>,
    from: Offset,
    /// Those around that batch, by producer.
    aborted: Aborted,
}

impl<'a> Source<'a> {
    /// At the batch that holds `from`, or the log's start. It is found as a reader finds it: what lies before may be deleted for its damage.
    pub(super) async fn open(work: &'a Work, old: Old, from: Offset) -> Result<Self, StorageError> {
        let (log, from) = (&work.log, from.max(work.log.start_offset()));
        let position = if from > old.id.offset() {
            match log
                .with_uncommitted()
                .read(from, 1, Offset::MAX)
                .await
                .map(|read| read.at.map(ReadPlace::place))
            {
                Ok(Some(at)) if at.segment == old.id => at.position,
                Err(ReadError::Storage(error)) => return Err(error),
                _ => return Err(StorageError::Gone),
            }
        } else {
            0
        };
        let way = if log.store.options.direct == Direct::Required { Way::Direct } else { Way::Send };
        let blocks = COMPACTION_IO_BLOCKS.get().min(old.bytes.div_ceil(BLOCK));
        Ok(Self {
            work,
            old,
            reader: SegmentReader::new(log, old.id, old.bytes),
            file: log.store.cold.file(log, old.id, way).await?,
            window: reactor::aligned((blocks * BLOCK) as usize),
            window_at: 0,
            joined: Vec::new(),
            last: position,
            position,
            expected: (position == 0).then_some(old.id.base.0),
            from,
            aborted: Aborted::default(),
        })
    }

    /// Goes to the next batch; `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<BatchHeader>, StorageError> {
        // One read may bring batches that unpack to gigabytes.
        self.work.go_on()?;
        self.last = self.position;
        let (left, end) = (self.old.bytes - self.position, self.old.next_offset.0);
        if left == 0 {
            return if self.expected == Some(end) {
                Ok(None)
            } else {
                Err(self.damaged(&"the last batch is missing"))
            };
        }
        self.joined.clear();
        self.joined.shrink_to(CHECK_BYTES);
        self.bring(left.min(HEADER_LEN as u64) as usize).await?;
        let header = BatchHeader::peek(self.here()).map_err(|error| self.damaged(&error))?;
        self.reader.vet(self.position, &header, self.expected)?;
        // Whoever begins by an index must not begin too late.
        let is_inside = (self.old.id.base.0..=self.expected.unwrap_or(self.from.0))
            .contains(&header.base_offset)
            && (header.base_offset..end).contains(&header.last_offset());
        if !is_inside || header.size as u64 > left || header.size > BATCH_BYTES_MAX {
            return Err(self.damaged(&"a batch does not fit its segment"));
        }
        self.bring(header.size).await?;
        (self.position, self.expected) = (self.position + header.size as u64, Some(header.next_offset()));
        crc_of(self.batch()).await.finish(&header).map_err(|error| self.damaged(&error))?;
        if header.attributes.is_transactional() && header.base_offset >= self.aborted.up_to {
            let range = Offset(header.base_offset)..self.old.next_offset;
            self.aborted = self.work.log.aborted(range, ABORTED_A_FILE_MIN.count()).await?;
            self.aborted.all.sort_unstable_by_key(|one| (one.producer, one.marker));
        }
        Ok(Some(header))
    }

    /// The bytes of the batch that it is at.
    pub(super) fn batch(&self) -> &[u8] {
        &self.here()[..(self.position - self.last) as usize]
    }

    /// Whether that batch has records of an aborted transaction.
    pub(super) fn is_aborted(&self, header: &BatchHeader) -> bool {
        let (all, at) = (&self.aborted.all, header.base_offset);
        let next = all.get(all.partition_point(|one| (one.producer, one.marker) <= (header.producer_id, at)));
        header.attributes.is_transactional()
            && next.is_some_and(|one| one.producer == header.producer_id && one.first <= at)
    }

    /// What is wrong with that batch.
    pub(super) fn damaged(&self, what: &dyn std::fmt::Display) -> StorageError {
        self.reader.damaged(self.last, what)
    }

    /// Why that batch cannot be compacted, although it is as it was sent.
    pub(super) fn refused(&self, why: &str) -> StorageError {
        let path = segment_path(&self.work.log.folder(), self.old.id, "log");
        StorageError::io("compact", path)(std::io::Error::other(format!("at position {}: {why}", self.last)))
    }

    /// When it was just opened: whether more lies before than the two holes that may stand for that.
    pub(super) fn has_skipped_records(&self) -> bool {
        self.position > 2 * HEADER_LEN as u64
    }

    /// What there is from the batch's first byte on.
    fn here(&self) -> &[u8] {
        if self.joined.is_empty() { self.in_window(self.last) } else { &self.joined }
    }

    fn in_window(&self, position: u64) -> &[u8] {
        self.window.get((position - self.window_at) as usize..).unwrap_or_default()
    }

    /// Sees to it that so many bytes are [here](Self::here).
    async fn bring(&mut self, length: usize) -> Result<(), StorageError> {
        while self.here().len() < length {
            let at = self.last + self.joined.len() as u64;
            let mut joined = std::mem::take(&mut self.joined);
            joined.reserve_exact(length - joined.len());
            let some = self.in_window(at);
            let count = some.len().min(length - joined.len()).min(CHECK_BYTES);
            joined.extend_from_slice(&some[..count]);
            self.joined = joined;
            if count == 0 {
                self.read(at).await?;
            }
            reactor::give_way().await;
        }
        Ok(())
    }

    /// Reads the window that has this position.
    async fn read(&mut self, position: u64) -> Result<(), StorageError> {
        let (mut window, began) = (std::mem::take(&mut self.window), reactor::now());
        window.clear();
        self.window_at = position / BLOCK * BLOCK;
        let left = self.old.bytes - self.window_at;
        let length = self.work.io_bytes().min(left.next_multiple_of(BLOCK) as usize);
        let read;
        (read, self.window) = self.file.read_at(window, length, self.window_at).await;
        let read = read.map_err(|cause| self.reader.failed(cause))?;
        if read < length.min(left as usize) {
            return Err(self.reader.damaged(self.window_at + read as u64, &"the file ends"));
        }
        self.work.log.store.counters.compaction_read_bytes.add(read as u64);
        self.work.rest(read, began).await
    }
}
