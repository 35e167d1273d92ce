//! Bytes that were sent from the page cache stay intact until the consumer has read them.

use std::io::Read as _;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::path::Path;

use storage::types::{LeaderEpoch, Offset};
use storage::{LogConfig, Replicas, SegmentWrites, StoreOptions};

use crate::support::*;

const SEGMENT: &str = "00000000000000000000.log";
/// The range of the segment that is sent. It lies after the first block, and fits in a pipe.
const SENT: Range<usize> = 8 << 10..56 << 10;

/// Refers to [`SENT`] from a pipe, as a socket does. Returns a check that its bytes have not changed.
fn send(path: &Path) -> impl FnOnce() + use<> {
    let (file, (mut reader, writer)) = (std::fs::File::open(path).unwrap(), std::io::pipe().unwrap());
    let mut position = SENT.start as libc::off_t;
    // SAFETY: Both descriptors are open, and `position` outlives the call.
    let sent = unsafe { libc::sendfile(writer.as_raw_fd(), file.as_raw_fd(), &raw mut position, SENT.len()) };
    assert_eq!(sent, SENT.len() as isize);
    let expected = std::fs::read(path).unwrap()[SENT].to_vec();
    move || {
        let mut received = vec![0; expected.len()];
        reader.read_exact(&mut received).unwrap();
        assert!(received == expected, "the bytes have changed after they were sent");
    }
}

#[test]
fn truncation_of_the_log_leaves_sent_bytes_intact() {
    for segment_writes in [SegmentWrites::Buffered, SegmentWrites::Direct] {
        let dir = temp_dir();
        let options = StoreOptions { segment_writes, ..options(dir.path()) };
        run(move || async move {
            let spec = spec_with(1, LogConfig { replicas: Replicas::Several, ..LogConfig::default() });
            let (store, _) = open(options, &[]).await;
            let log = store.create_log(spec).unwrap();
            for number in 0..300 {
                append(&store, &log, &batch(&value(number, 9_000))).await;
            }
            store.checkpoint().await.unwrap();
            let assert_intact = send(&log.dir().join(SEGMENT));
            log.truncate(Offset(2), LeaderEpoch(1)).await.unwrap();
            append(&store, &log, &batch(b"new")).await;
            store.checkpoint().await.unwrap();
            assert_intact();
            assert_eq!(read_all(&log.with_uncommitted(), 1 << 20).await.len(), 3);
            assert!(
                std::fs::metadata(log.dir().join(SEGMENT)).unwrap().len() <= reactor::fs::folio_bytes_max()
            );
        });
    }
}

#[test]
fn restart_leaves_the_bytes_intact_that_were_sent_beyond_the_checkpoint() {
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    let segment = run(move || async move {
        let (store, _) = open(first, &[]).await;
        let log = store.create_log(spec(1)).unwrap();
        append(&store, &log, &batch(&value(0, 100))).await;
        store.close().await.unwrap();
        log.dir().join(SEGMENT)
    });
    // The file of a killed broker is longer than its checkpoint says. One large write gives it large folios.
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes.resize(1 << 20, 7);
    std::fs::write(&segment, bytes).unwrap();
    let assert_intact = send(&segment);
    run(move || async move {
        let (store, _) = open(second, &[spec(1)]).await;
        append(&store, &store.create_log(spec(1)).unwrap(), &batch(b"next")).await;
        store.close().await.unwrap();
    });
    assert_intact();
}
