//! Helpers for the store tests: reactors, options with a small commit log, and batches with recognizable
//! content.

use std::cell::Cell;
use std::future::Future;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use reactor::sim::{MachineId, Simulation};
use storage::types::{LeaderEpoch, LogId, Offset};
use storage::{
    Append, AppendSource, Catalog, Log, LogConfig, LogSpec, RecoveryReport, StageError, StagedAppend,
    StorageError, Store, StoreOptions, Weight,
};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{BatchHeader, Batches, HEADER_LEN, set_crc};

pub(crate) const LEADER: AppendSource = AppendSource::Leader { epoch: LeaderEpoch(1) };

/// Runs a future on a new reactor. Spawned tasks are dropped when it completes, which simulates a kill.
pub(crate) fn run<F, Fut, T>(main: F) -> T
where
    F: FnOnce() -> Fut,
    Fut: Future<Output = T> + 'static,
    T: 'static,
{
    // A shell's default of 1,024 is too low for tests with many logs. The broker raises it too.
    reactor::process::raise_descriptor_limit().expect("raise the descriptor limit");
    reactor::Builder::new("test").run(main).expect("start reactor")
}

/// Runs a future to completion on a simulated machine. Panics after 10 minutes of virtual time.
pub(crate) fn run_on<Fut: Future<Output = ()> + 'static>(
    simulation: &Simulation,
    machine: MachineId,
    main: impl FnOnce() -> Fut,
) {
    // These tests expect the policies' own decisions.
    simulation.set_knob(&storage::limits::SEGMENT_WRITES_INVERSION_US, 0);
    simulation.set_knob(&storage::limits::BANDWIDTH_INVERSION_US, 0);
    let ended = Rc::new(Cell::new(false));
    let ended_tx = ended.clone();
    let main = main();
    simulation.start(machine, move || async move {
        main.await;
        ended_tx.set(true);
    });
    let deadline = reactor::now() + Duration::from_secs(600);
    assert!(simulation.run_until(deadline, || ended.get()), "{}", simulation.last_events());
}

/// Creates a temporary directory in the build's target directory, where direct I/O works.
pub(crate) fn temp_dir() -> tempfile::TempDir {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR"));
    tempfile::Builder::new().prefix("storage-").tempdir_in(target).expect("create temporary directory")
}

/// Returns options with a small commit log: 1 MiB in files of 256 KiB. The bypass is off, because on a real disk its
/// use would depend on the load of the machine.
pub(crate) fn options(dir: &Path) -> StoreOptions {
    StoreOptions {
        commit_log_bytes: 1 << 20,
        ring_first_file_bytes: 256 << 10,
        ring_file_bytes: 256 << 10,
        dirty_bytes: 512 << 10,
        tail_bytes: 256 << 10,
        free_bytes_min: 0,
        bypass_bytes_min: None,
        ..StoreOptions::new(dir, 0)
    }
}

pub(crate) fn spec(id: u64) -> LogSpec {
    spec_with(id, LogConfig::default())
}

pub(crate) fn spec_with(id: u64, config: LogConfig) -> LogSpec {
    LogSpec { id: LogId(id), name: format!("topic-{id}"), config }
}

pub(crate) fn catalog(specs: &[LogSpec]) -> Catalog {
    Catalog { live: specs.iter().map(|spec| (spec.id, spec.clone())).collect(), issued_max: LogId(1_000_000) }
}

pub(crate) async fn open(options: StoreOptions, specs: &[LogSpec]) -> (Store, RecoveryReport) {
    try_open(options, specs).await.expect("open store")
}

pub(crate) async fn try_open(
    options: StoreOptions,
    specs: &[LogSpec],
) -> Result<(Store, RecoveryReport), StorageError> {
    Store::open(options, &catalog(specs)).await
}

/// Builds a batch with one record.
pub(crate) fn batch_at(value: &[u8], timestamp: i64) -> Bytes {
    let mut builder = BatchBuilder::new(Codec::None);
    builder.push(&NewRecord { timestamp, value: Some(value), ..NewRecord::default() });
    builder.build().expect("valid batch")
}

pub(crate) fn batch(value: &[u8]) -> Bytes {
    batch_at(value, 1_700_000_000_000)
}

/// Returns `length` recognizable bytes, made by repeating `number`.
pub(crate) fn value(number: u64, length: usize) -> Vec<u8> {
    let mut bytes = number.to_le_bytes().repeat(length.div_ceil(8));
    bytes.truncate(length);
    bytes
}

pub(crate) fn producer_batch(id: i64, sequence: i32) -> Bytes {
    let mut builder =
        BatchBuilder::new(Codec::None).producer(Producer { id, epoch: 0, base_sequence: sequence });
    builder.push(&NewRecord { timestamp: 1_700_000_000_000, value: Some(b"v"), ..NewRecord::default() });
    builder.build().expect("valid batch")
}

pub(crate) fn stage(log: &Log, bytes: &Bytes) -> Result<StagedAppend, StageError> {
    stage_as(log, bytes, Weight::Light)
}

pub(crate) fn stage_as(log: &Log, bytes: &Bytes, weight: Weight) -> Result<StagedAppend, StageError> {
    let header = BatchHeader::parse(bytes).expect("valid batch");
    log.try_append(Append { weight, ..Append::new(bytes, &header) }, LEADER)
}

/// Waits for admission, stages the batch and waits until it is durable.
pub(crate) async fn append(store: &Store, log: &Log, bytes: &Bytes) -> StagedAppend {
    let staged = stage_admitted(store, log, bytes).await;
    log.wait_durable(staged.ticket).await.expect("commit batch");
    staged
}

pub(crate) async fn stage_admitted(store: &Store, log: &Log, bytes: &Bytes) -> StagedAppend {
    store.admit(bytes.len(), Weight::Light).await.expect("admit batch");
    stage(log, bytes).expect("stage batch")
}

/// Returns the base offset and bytes of every batch in the log, using reads of `read_bytes`.
pub(crate) async fn read_all(log: &Log, read_bytes: usize) -> Vec<(i64, Bytes)> {
    let mut out = Vec::new();
    let mut from = log.start_offset();
    while from < log.flushed_offset() {
        let read = log.read(from, read_bytes, Offset::MAX).await.expect("read log");
        assert!(!read.is_empty(), "empty read at {from}, below flushed offset {}", log.flushed_offset());
        let bytes = read.into_bytes().await.expect("read segment file");
        let before = from;
        for batch in Batches::new(bytes) {
            let batch = batch.expect("complete batch");
            batch.header.verify_crc(&batch.bytes).expect("valid batch CRC");
            assert!(batch.header.last_offset() >= from.0);
            from = Offset(batch.header.next_offset());
            out.push((batch.header.base_offset, batch.bytes));
        }
        assert!(from > before, "a read should return at least one whole batch");
    }
    out
}

/// Returns whether the bytes of `batch` contain `value`.
pub(crate) fn contains(batch: &Bytes, value: &[u8]) -> bool {
    batch.windows(value.len()).any(|window| window == value)
}

/// Flips a bit in a file and evicts the file from the page cache, as if its disk had corrupted it.
pub(crate) fn flip_bit_on_disk(path: &Path, position: u64) {
    let (file, mut byte) = (std::fs::File::options().read(true).write(true).open(path).unwrap(), [0]);
    file.read_exact_at(&mut byte, position).unwrap();
    file.write_all_at(&[byte[0] ^ 1], position).unwrap();
    evict_from_page_cache(path);
}

/// Syncs a file and evicts it from the page cache.
pub(crate) fn evict_from_page_cache(path: &Path) {
    let file = std::fs::File::open(path).unwrap();
    file.sync_all().unwrap();
    // SAFETY: No pointers are passed, and the descriptor is open.
    assert_eq!(unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) }, 0);
}

/// Returns a copy of a batch with the flag for hidden records.
pub(crate) fn flagged(batch: &Bytes) -> Bytes {
    let (mut header, mut bytes) = (BatchHeader::parse(batch).unwrap(), batch.to_vec());
    header.attributes = header.attributes.with_hidden_records();
    bytes[..HEADER_LEN].copy_from_slice(&header.to_bytes());
    set_crc(&mut bytes);
    bytes.into()
}
