//! How far a commit log has come, noted in the data folder while the commit logs are elsewhere (`commit.log.dir`). So a start
//! knows an older copy of them, also one of the broker's last life.
//!
//! ```text
//! shard-<n>/reached: 0 magic u64 | 8 version u32 | 12 crc u32 (over the rest) | 16 ring id u128 | 32 sequence u64
//! ```
//!
//! Written in place every second in which there was a commit, and when the store is closed; never synced, for no
//! acknowledgement waits for it. Only what is durable is noted. So a power cut leaves an older note, or a torn one, which says
//! nothing, and never one that an honest commit log does not reach.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use reactor::{File, OpenOptions};

use crate::checkpoint::Summary;
use crate::error::StorageError;
use crate::limits::REACHED_NOTED_EVERY;
use crate::options::StoreOptions;
use crate::shard_state::StoreInner;
use crate::writeback::turns::pause;

const MAGIC: u64 = u64::from_le_bytes(*b"CLreachd");
const VERSION: u32 = 1;
const CRC_AT: usize = 12;
const BYTES: usize = 40;

pub(crate) fn path_of(options: &StoreOptions) -> PathBuf {
    options.shard_dir().join("reached")
}

/// Notes how far the commit log is, until the store is closed.
pub(crate) async fn keep(inner: Rc<StoreInner>) {
    if inner.options.commit_log_dir.is_none() {
        return;
    }
    let path = path_of(&inner.options);
    let (mut file, mut noted, mut logged) = (None, 0, false);
    loop {
        let closed = inner.is_closed();
        let durable = inner.commit.durable_sequence();
        if durable > noted {
            match note(&mut file, &path, &inner.summary.get(), durable).await {
                Ok(()) => noted = durable,
                Err(error) if !logged => {
                    logged = true;
                    tracing::warn!(%error, "how far the commit log is cannot be noted");
                }
                Err(_) => {}
            }
        }
        if closed {
            return;
        }
        pause(&inner, REACHED_NOTED_EVERY).await;
    }
}

async fn note(
    file: &mut Option<File>,
    path: &Path,
    summary: &Summary,
    sequence: u64,
) -> Result<(), StorageError> {
    let open = if let Some(open) = file {
        open
    } else {
        let options = OpenOptions::new().write(true).create(true);
        file.insert(File::open(path, &options).await.map_err(StorageError::io("open", path))?)
    };
    open.write_at(encode(summary.ring_id, sequence), 0).await.map_err(StorageError::io("write", path))
}

/// The newest commit of this ring that was noted as durable; 0 if there is no such note, or none that can be read: it only helps.
pub(crate) async fn read(options: &StoreOptions, ring_id: [u8; 16]) -> u64 {
    let path = path_of(options);
    let bytes = match read_bytes(&path).await {
        Ok(bytes) => bytes,
        Err(error) => {
            if error.kind() != std::io::ErrorKind::NotFound {
                tracing::warn!(%error, path = %path.display(), "how far the commit log was cannot be read");
            }
            return 0;
        }
    };
    decode(&bytes).filter(|(ring, _)| *ring == ring_id).map_or(0, |(_, sequence)| sequence)
}

async fn read_bytes(path: &Path) -> std::io::Result<BytesMut> {
    let file = File::open(path, &OpenOptions::new().read(true)).await?;
    let (read, bytes) = file.read_at(BytesMut::with_capacity(BYTES), BYTES, 0).await;
    read.map(|_| bytes)
}

fn encode(ring_id: [u8; 16], sequence: u64) -> Bytes {
    let mut out = BytesMut::with_capacity(BYTES);
    out.extend_from_slice(&MAGIC.to_le_bytes());
    out.extend_from_slice(&VERSION.to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&ring_id);
    out.extend_from_slice(&sequence.to_le_bytes());
    let crc = crc32c::crc32c(&out[CRC_AT + 4..]);
    out[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
    out.freeze()
}

fn decode(bytes: &[u8]) -> Option<([u8; 16], u64)> {
    let bytes: &[u8; BYTES] = bytes.try_into().ok()?;
    let (ring_id, sequence) = (*bytes[CRC_AT + 4..].first_chunk()?, u64::from_le_bytes(*bytes.last_chunk()?));
    (encode(ring_id, sequence)[..] == bytes[..]).then_some((ring_id, sequence))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_that_is_torn_or_cut_says_nothing() {
        let bytes = encode([7; 16], 1 << 40);
        assert_eq!(decode(&bytes), Some(([7; 16], 1 << 40)));
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.to_vec();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bad), None, "bit {bit}");
        }
        for length in 0..bytes.len() {
            assert_eq!(decode(&bytes[..length]), None, "cut at {length}");
        }
        assert_eq!(decode(&[0; BYTES]), None);
    }

    #[test]
    fn a_note_that_cannot_be_read_says_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions::new(dir.path(), 0);
        std::fs::create_dir_all(path_of(&options)).unwrap();
        let read = move || async move { read(&options, [7; 16]).await };
        assert_eq!(reactor::Builder::new("test").run(read).unwrap(), 0);
    }
}
