//! Whether the device has what a log says, piece by piece. A read cannot tell: it checks bytes only the first time, and takes them from
//! memory, from the page cache, or from a file that is open and has no name any more.

use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use reactor::{File, OpenOptions};
use wire::kafka::record_batch::{Batch, Batches};

use crate::error::{ReadError, StorageError};
use crate::limits::BLOCK;
use crate::log_state::tail::Place;
use crate::log_state::transactions::Filed;
use crate::options::Direct;
use crate::read::parts::ReadPlace;
use crate::segments::aborted_file;
use crate::segments::segment_reader::SegmentReader;
use crate::shard_state::cold_segments::segment_path;
use crate::shard_state::handle::Log;
use crate::types::Offset;

/// What is known of a piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verified {
    /// The next begins here.
    SoundBelow(Offset),
    /// The log has damage until it starts here, at least.
    DamagedBelow(Offset),
    /// Nothing: the log has changed meanwhile, or descriptors are short.
    NotNow,
}

impl Log {
    /// Of the batches that [`read`](Self::read) would give, committed or not, and of the files of aborted transactions that end in them.
    /// It may go beyond `up_to` in what is committed: compaction may have joined the batches around it.
    pub async fn verify(&self, from: Offset, max_bytes: usize, up_to: Offset) -> Verified {
        let swaps = self.cell.core.borrow().swaps();
        let verified = match self.verify_batches(from, max_bytes, up_to).await {
            Ok(Verified::SoundBelow(next)) => self.verify_aborted(from..next).await,
            Ok(other) => other,
            Err(ReadError::Storage(cause)) if cause.is_damage() => Verified::DamagedBelow(Offset(from.0 + 1)),
            Err(_) => Verified::NotNow,
        };
        // Files that were taken from under it have not failed.
        let has_changed =
            self.is_gone() || from < self.start_offset() || self.cell.core.borrow().swaps() != swaps;
        if has_changed && matches!(verified, Verified::DamagedBelow(_)) { Verified::NotNow } else { verified }
    }

    async fn verify_batches(
        &self,
        from: Offset,
        max_bytes: usize,
        up_to: Offset,
    ) -> Result<Verified, ReadError> {
        let read = self.with_uncommitted().read(from, max_bytes, up_to.max(self.high_watermark())).await?;
        let Some(Place { segment, position }) = read.at.map(ReadPlace::place) else {
            return Ok(Verified::NotNow);
        };
        let path = segment_path(&self.folder(), segment, "log");
        let known = read.into_bytes().await.map_err(StorageError::io("read", &path))?;
        // The rest is yet to be written.
        let safe = self.cell.core.borrow().segment(segment).map_or(0, |segment| segment.safe);
        let stored = self.stored(&path, position..safe.min(position + known.len() as u64)).await?;
        let (reader, mut stored, mut next) = (SegmentReader::new(self, segment, safe), &stored[..], None);
        for Batch { header, bytes } in Batches::new(known).map_while(Result::ok) {
            let own;
            (own, stored) = stored.split_at(bytes.len().min(stored.len()));
            if !bytes.starts_with(own)
                || reader.vet(position, &header, next).is_err()
                || header.verify_crc(&bytes).is_err()
            {
                return Ok(Verified::DamagedBelow(Offset(next.unwrap_or(from.0) + 1)));
            }
            next = Some(header.next_offset());
        }
        Ok(next.map_or(Verified::DamagedBelow(Offset(from.0 + 1)), |next| Verified::SoundBelow(Offset(next))))
    }

    async fn verify_aborted(&self, Range { start, end }: Range<Offset>) -> Verified {
        let behind = |at: i64| -> Option<Filed> {
            let core = self.cell.core.borrow();
            let all = &core.transactions.as_ref()?.filed;
            all.get(all.partition_point(|filed| filed.below <= at)).copied()
        };
        let mut at = start.0;
        while let Some(filed) = behind(at).filter(|filed| filed.below <= end.0) {
            let length = u64::from(filed.count) * aborted_file::ENTRY_BYTES as u64;
            match self.stored(&aborted_file::path(&self.folder(), filed.number), 0..length).await {
                Ok(bytes) if crc32c::crc32c(&bytes) == filed.crc => at = filed.below,
                Err(cause) if !cause.is_damage() => return Verified::NotNow,
                _ if behind(at) != Some(filed) => return Verified::NotNow,
                _ => return Verified::DamagedBelow(Offset(filed.below)),
            }
        }
        Verified::SoundBelow(end)
    }

    /// Past the page cache.
    async fn stored(&self, path: &Path, range: Range<u64>) -> Result<Bytes, StorageError> {
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let options = OpenOptions::new().read(true).direct(self.store.options.direct == Direct::Required);
        let file = File::open(path, &options).await.map_err(StorageError::io("open", path))?;
        let (skipped, length) = ((range.start % BLOCK) as usize, (range.end - range.start) as usize);
        let all = (skipped + length).next_multiple_of(BLOCK as usize);
        let (read, bytes) = file.read_at(reactor::aligned(all), all, range.start - skipped as u64).await;
        if read.map_err(StorageError::io("read", path))? < skipped + length {
            return Err(StorageError::corrupt(path, "the file ends"));
        }
        Ok(bytes.freeze().slice(skipped..skipped + length))
    }
}
