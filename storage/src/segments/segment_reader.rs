//! Reading a segment's bytes and walking its batches, from memory where the tail has them, else from the file.

use bytes::{Bytes, BytesMut};
use reactor::File;
use wire::kafka::record_batch::{BatchHeader, CRC_COVERS_FROM, CrcSteps, HEADER_LEN};

use crate::error::StorageError;
use crate::limits::{BATCH_BYTES_MAX, CHECK_BYTES, WALK_BYTES};
use crate::shard_state::cold_segments::{Checked, Way, segment_path};
use crate::shard_state::handle::Log;
use crate::types::{Offset, SegmentId};

/// Reads one segment up to an end that was looked up by the caller.
pub(crate) struct SegmentReader<'a> {
    log: &'a Log,
    segment_id: SegmentId,
    end: u64,
    file: Option<File>,
    /// What was read last, and where it begins.
    window: (u64, Bytes),
    /// Bytes read at once.
    ahead: usize,
}

impl<'a> SegmentReader<'a> {
    pub(crate) fn new(log: &'a Log, segment_id: SegmentId, end: u64) -> Self {
        Self { log, segment_id, end, file: None, window: (0, Bytes::new()), ahead: WALK_BYTES }
    }

    /// Reads so many bytes at once from now on.
    pub(crate) fn read_ahead(&mut self, bytes: usize) {
        self.ahead = bytes.max(WALK_BYTES);
    }

    /// Gives up what was read last, and the descriptor: thousands may wait for a turn.
    pub(crate) fn forget(&mut self) {
        self.file = None;
        self.window = (0, Bytes::new());
    }

    /// The header of the batch at `position`, which begins at `expected` if that is known, as logs are dense. What a
    /// batch's checksum leaves out is checked so: its offset, and its epoch by the log's history.
    pub(crate) async fn following(
        &mut self,
        position: u64,
        expected: Option<i64>,
    ) -> Result<BatchHeader, StorageError> {
        let header = self.header(position).await?;
        self.vet(position, &header, expected)?;
        Ok(header)
    }

    /// See [`following`](Self::following).
    pub(crate) fn vet(
        &self,
        position: u64,
        header: &BatchHeader,
        expected: Option<i64>,
    ) -> Result<(), StorageError> {
        if let Some(expected) = expected.filter(|expected| *expected != header.base_offset) {
            let what = format!("a batch begins at offset {}, not at {expected}", header.base_offset);
            return Err(self.damaged(position, &what));
        }
        let epoch = self.log.cell.core.borrow().epochs.epoch_at(Offset(header.base_offset));
        if let Some(epoch) = epoch.filter(|epoch| epoch.0 != header.partition_leader_epoch) {
            let what = format!("a batch has epoch {}, not {epoch}", header.partition_leader_epoch);
            return Err(self.damaged(position, &what));
        }
        Ok(())
    }

    /// As [`following`](Self::following), of a batch whose checksum was found right in this life too.
    pub(crate) async fn checked(
        &mut self,
        position: u64,
        expected: Option<i64>,
    ) -> Result<BatchHeader, StorageError> {
        let header = self.following(position, expected).await?;
        let (id, end) = (self.log.cell.id, position + header.size as u64);
        let cold = &self.log.store.cold;
        if self.is_in_file(position)
            && cold.checked_from(id, self.segment_id, position).is_none_or(|checked| checked.to < end)
        {
            self.check(position, &header).await?;
            self.note_checked(Checked { from: position, to: end, next_offset: header.next_offset() });
        }
        Ok(header)
    }

    /// For a header that is the reason to give nothing of its batch: no consumer could see that it has rotted since it was checked.
    pub(crate) async fn check_anew(
        &mut self,
        position: u64,
        header: &BatchHeader,
    ) -> Result<(), StorageError> {
        if self.is_in_file(position) { self.check(position, header).await } else { Ok(()) }
    }

    /// What lies in memory has never been on a disk that it came from.
    fn is_in_file(&self, position: u64) -> bool {
        let core = self.log.cell.core.borrow();
        core.memory(self.segment_id, position, position + 1).is_empty()
    }

    /// The header of the batch at `position`.
    pub(crate) async fn header(&mut self, position: u64) -> Result<BatchHeader, StorageError> {
        let length = (self.end.saturating_sub(position)).min(HEADER_LEN as u64) as usize;
        let bytes = self.bytes(position, length, self.ahead).await?;
        let header = BatchHeader::peek(&bytes).map_err(|error| self.damaged(position, &error))?;
        if header.size as u64 > self.end - position {
            return Err(self.damaged(position, &"a batch is longer than its segment"));
        }
        Ok(header)
    }

    /// The batch at `position` whose header is `header`, and its checksum is right.
    pub(crate) async fn batch(&mut self, position: u64, header: &BatchHeader) -> Result<Bytes, StorageError> {
        if header.size > BATCH_BYTES_MAX {
            return Err(self.damaged(position, &"a batch is longer than any can be"));
        }
        if header.size > CHECK_BYTES {
            let mut whole = BytesMut::with_capacity(header.size);
            self.go_through(position, header, |step| whole.extend_from_slice(step)).await?;
            return Ok(whole.freeze());
        }
        let bytes = self.bytes(position, header.size, self.ahead).await?;
        header.verify_crc(&bytes).map_err(|error| self.damaged(position, &error))?;
        Ok(bytes)
    }

    /// Whether the checksum of the batch at `position` is right. Holds no more than a step of it.
    async fn check(&mut self, position: u64, header: &BatchHeader) -> Result<(), StorageError> {
        if header.size > CHECK_BYTES {
            self.go_through(position, header, |_| {}).await
        } else {
            self.batch(position, header).await.map(drop)
        }
    }

    /// Gives `take` the bytes of a large batch in steps, between which others have their turn.
    async fn go_through(
        &mut self,
        position: u64,
        header: &BatchHeader,
        mut take: impl FnMut(&[u8]),
    ) -> Result<(), StorageError> {
        let (mut crc, mut at) = (CrcSteps::default(), 0);
        while at < header.size {
            let length = (header.size - at).min(CHECK_BYTES);
            let step = self.bytes(position + at as u64, length, length).await?;
            crc.take(&step[CRC_COVERS_FROM.saturating_sub(at).min(length)..]);
            take(&step);
            at += length;
            reactor::give_way().await;
        }
        self.forget();
        crc.finish(header).map_err(|error| self.damaged(position, &error))
    }

    /// These batches were found right.
    pub(crate) fn note_checked(&self, checked: Checked) {
        self.log.store.cold.note_checked(self.log.cell.id, self.segment_id, checked);
    }

    /// The segment's file for a first read: past the page cache while commits are frequent.
    pub(crate) async fn file_for_first_read(&self) -> Result<File, StorageError> {
        let frequent = self.log.store.options.commit_marks.are_frequent(reactor::now());
        let way = if frequent { Way::Direct } else { Way::Send };
        self.log.store.cold.file(self.log, self.segment_id, way).await
    }

    /// Up to where the batches from `position` on were found right in this life.
    pub(crate) fn checked_from(&self, position: u64) -> Option<Checked> {
        self.log.store.cold.checked_from(self.log.cell.id, self.segment_id, position)
    }

    /// What is wrong with this segment, and where.
    pub(crate) fn damaged(&self, position: u64, what: &dyn std::fmt::Display) -> StorageError {
        let dir = self.log.store.log_dir(self.log.cell.id, &self.log.name());
        StorageError::corrupt(
            segment_path(&dir, self.segment_id, "log"),
            format!("at position {position}: {what}"),
        )
    }

    /// `length` bytes at `position`, reading up to `ahead` of them at once.
    async fn bytes(&mut self, position: u64, length: usize, ahead: usize) -> Result<Bytes, StorageError> {
        let end = position + length as u64;
        let (start, window) = (self.window.0, &self.window.1);
        if position >= start && end <= start + window.len() as u64 {
            return Ok(window.slice((position - start) as usize..(end - start) as usize));
        }
        let wanted = self.end.min(position + ahead.max(length) as u64);
        loop {
            let file_end = self.file_end()?;
            let in_memory = join(self.log.cell.core.borrow().memory(self.segment_id, position, wanted));
            let window = if in_memory.len() >= length {
                in_memory
            } else {
                let from_file = self.read_file(position, wanted.min(file_end)).await?;
                if from_file.len() >= length {
                    from_file
                } else {
                    // The batch begins in the file and goes on in memory.
                    let split = position + from_file.len() as u64;
                    let parts = self.log.cell.core.borrow().memory(self.segment_id, split, wanted);
                    join([vec![from_file], parts].concat())
                }
            };
            if window.len() >= length {
                self.window = (position, window.clone());
                return Ok(window.slice(..length));
            }
            // While the file was read, writeback may have brought into it what memory then gave up.
            if self.file_end()? == file_end {
                return Err(self.damaged(position, &"bytes are missing"));
            }
        }
    }

    /// How far the file has the segment's bytes.
    fn file_end(&self) -> Result<u64, StorageError> {
        let core = self.log.cell.core.borrow();
        let segment = core.segment(self.segment_id).ok_or(StorageError::Gone)?;
        Ok(segment.written.max(segment.safe))
    }

    async fn read_file(&mut self, position: u64, end: u64) -> Result<Bytes, StorageError> {
        if end <= position {
            return Ok(Bytes::new());
        }
        let file = match &self.file {
            Some(file) => file.clone(),
            None => self.log.store.cold.file(self.log, self.segment_id, Way::Walk).await?,
        };
        self.file = Some(file.clone());
        let length = (end - position) as usize;
        let (read, bytes) = file.read_at(BytesMut::with_capacity(length), length, position).await;
        read.map_err(|cause| self.failed(cause))?;
        Ok(bytes.freeze())
    }

    /// A read of the file that failed.
    pub(crate) fn failed(&self, cause: std::io::Error) -> StorageError {
        let dir = self.log.store.log_dir(self.log.cell.id, &self.log.name());
        StorageError::io("read", segment_path(&dir, self.segment_id, "log"))(cause)
    }
}

fn join(mut parts: Vec<Bytes>) -> Bytes {
    match parts.len() {
        0 => Bytes::new(),
        1 => parts.swap_remove(0),
        _ => Bytes::from(parts.concat()),
    }
}
