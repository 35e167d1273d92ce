//! Tests for incremental and split checkpoint records.

use reactor::resource::ClientKey;

use super::*;
use crate::checkpoint::{Frame, RingSummary};
use crate::data_dir::age_clock::ClockReading;
use crate::handover_file::{BlankFile, Handover, TailPiece};
use crate::log_state::IncomingBatch;
use crate::producer_state::{ContentCrc, ProducerBatch, ProducerState};
use crate::types::{LeaderEpoch, ProducerEpoch, ProducerId, Sequence};

const PIECE_BYTES: usize = 4096;

fn core() -> LogCore {
    let config = LogConfig { segment_bytes: 5_000, index_interval_bytes: 0, ..LogConfig::default() };
    LogCore::new("t-0", Rc::new(config), Rc::default(), Rc::default())
}

fn append(core: &mut LogCore, count: usize) {
    for _ in 0..count {
        let incoming = IncomingBatch {
            is_flagged: false,
            transactional: None,
            allow_time_roll: false,
            bytes: 100,
            last_offset_delta: 0,
            max_timestamp: Timestamp(core.end.0),
            epoch: LeaderEpoch(0),
            producer: None,
        };
        core.append(&incoming, ClockReading { now: Timestamp(0), stamp: Timestamp(0) }).unwrap();
        (core.flushed, core.flushed_position) = (core.end, core.end_position());
    }
}

/// Appends one record for each of these producers.
fn write_as(core: &mut LogCore, ids: std::ops::Range<i64>) {
    for id in ids {
        let batch = ProducerBatch {
            id: ProducerId(id),
            epoch: ProducerEpoch(0),
            base_sequence: Sequence(core.end.0 as i32),
            last_offset_delta: 0,
            max_timestamp: Timestamp(core.end.0),
            client: ClientKey::UNKNOWN,
            content: ContentCrc::UNKNOWN,
        };
        core.producers.record(&batch, core.end, Timestamp(0));
        append(core, 1);
    }
}

/// Finalizes all segments but the active one, as writeback would.
fn finalize_rolled(core: &mut LogCore) {
    let last = core.segments.len() - 1;
    for segment in core.segments.range_mut(..last) {
        segment.advance_synced(segment.bytes);
        segment.finalize();
    }
}

fn merge(before: Option<LogRecord>, pieces: impl IntoIterator<Item = LogRecord>) -> LogRecord {
    pieces
        .into_iter()
        .fold(before, |before, mut piece| {
            assert!(piece.merge_previous(before));
            Some(piece)
        })
        .unwrap()
}

fn pieces(core: &mut LogCore, scope: RecordScope, max_bytes: usize) -> Vec<LogRecord> {
    LogRecord::capture_split(LogId(1), core, Lsn::default(), scope, max_bytes).collect()
}

fn restored_producers(record: &LogRecord) -> ProducerState {
    let mut state = ProducerState::new(Rc::default());
    for part in record.producer_parts() {
        state.restore_part(part, Offset(record.end)).unwrap();
    }
    state
}

#[test]
fn many_producers_are_split_and_restored() {
    let mut core = core();
    append(&mut core, 300);
    finalize_rolled(&mut core);
    let mut before = merge(None, pieces(&mut core, RecordScope::Full, PIECE_BYTES));
    write_as(&mut core, 0..5_000);
    let all = core.producers.snapshot(core.end);
    for scope in [RecordScope::Full, RecordScope::Delta] {
        let mut iter = LogRecord::capture_split(LogId(1), &mut core, Lsn::default(), scope, PIECE_BYTES);
        let mut split = vec![iter.next().unwrap()];
        // Producers keep writing, and new ones appear, while the pieces are being written.
        let captured_end = core.end;
        write_as(&mut core, 4_000..6_000);
        split.extend(iter);
        assert!(split.len() > 20 && split.iter().all(|piece| piece.size_hint() <= 4 * PIECE_BYTES));
        let record = merge(Some(before), split);
        assert_eq!((record.end, record.segments.len() > 1), (captured_end.0, true));
        let resplit = merge(None, record.clone().split(PIECE_BYTES));
        assert_eq!(resplit, record);
        if scope == RecordScope::Full {
            assert_eq!(restored_producers(&record).snapshot(captured_end), all);
        }
        before = record;
    }
}

#[test]
fn producer_continuation_without_predecessor_is_rejected() {
    let mut core = core();
    write_as(&mut core, 0..5_000);
    let mut split = pieces(&mut core, RecordScope::Full, PIECE_BYTES);
    let mut next = split.swap_remove(1);
    assert!(!next.merge_previous(None));
}

#[test]
fn deltas_are_small_and_merge_to_the_full_record() {
    let mut core = core();
    let mut record = None;
    for round in 0..200 {
        append(&mut core, 130);
        if round % 3 == 0 {
            finalize_rolled(&mut core);
        }
        if round % 50 == 49 {
            core.advance_start(Offset(core.end.0 / 2));
        }
        let max_bytes = if round % 7 == 0 { PIECE_BYTES } else { 1 << 20 };
        let delta = pieces(&mut core, RecordScope::Delta, max_bytes);
        assert!(delta.len() > 1 || delta[0].segments.len() <= 13, "round {round}: {delta:?}");
        record = Some(merge(record, delta));
    }
    let whole = merge(None, vec![LogRecord::capture(LogId(1), &mut core, Lsn::default(), RecordScope::Full)]);
    let restore =
        |record: &LogRecord| record.restore(LogConfig::default(), &Rc::default(), &Rc::default()).unwrap();
    let mut record = record.unwrap();
    record.prune_deleted();
    let (from_deltas, from_full) = (restore(&record), restore(&whole));
    assert_eq!(
        (from_deltas.start, from_deltas.end, from_deltas.bytes.get()),
        (core.start, core.end, core.bytes.get())
    );
    assert_eq!(format!("{:?}", from_deltas.segments), format!("{:?}", from_full.segments));
    assert_eq!(from_deltas.segments.len(), core.segments.len());
}

#[test]
fn long_index_is_split_and_restored() {
    let mut core = core();
    core.config = Rc::new(LogConfig { index_interval_bytes: 0, ..LogConfig::default() });
    append(&mut core, 20_000);
    let whole = LogRecord::capture(LogId(1), &mut core, Lsn::default(), RecordScope::Full);
    let pieces: Vec<LogRecord> = whole.clone().split(PIECE_BYTES).collect();
    assert!(pieces.len() > 20 && pieces.iter().all(|piece| piece.size_hint() <= 4 * PIECE_BYTES));
    assert_eq!(merge(None, pieces).segments, whole.segments);
}

#[test]
fn delta_without_predecessor_is_rejected() {
    let mut core = core();
    append(&mut core, 200);
    finalize_rolled(&mut core);
    let _ = LogRecord::capture(LogId(1), &mut core, Lsn::default(), RecordScope::Full);
    let mut delta = LogRecord::capture(LogId(1), &mut core, Lsn::default(), RecordScope::Delta);
    assert!(!delta.merge_previous(None));
}

/// Returns a record in which no two fields have the same value.
fn distinct_record() -> LogRecord {
    let segment = SegmentRecord {
        base: 1,
        generation: 2,
        bytes: 3,
        next_offset: 4,
        first_timestamp: 5,
        largest_timestamp: 6,
        largest_offset: 7,
        synced: 8,
        allocated: 9,
        indexes: Some(IndexRecord { offsets_kept: 10, offsets: vec![11], times_kept: 12, times: vec![13] }),
    };
    let extras = LogExtras {
        latest_marked_epoch: Some(14),
        high_watermark: Some(15),
        uncommitted: Vec::new(),
        pending_outputs: vec![SegmentName { base: 16, generation: 17 }],
        cleaned_up_to: Some(18),
        delete_horizon_ms: Some(19),
        transactions: Some(vec![20]),
        flagged: Some(21..22),
        move_count: 23,
    };
    LogRecord {
        id: 24,
        name: "t-0".to_owned(),
        lsn_sequence: 25,
        lsn_entry: 26,
        start: 27,
        end: 28,
        first_base: 29,
        inherited_below: 30,
        segments: vec![segment],
        epochs: vec![31],
        producers: Some(vec![32]),
        pending_deletion: vec![SegmentName { base: 33, generation: 34 }],
        extras: Some(Box::new(extras)),
    }
}

#[test]
fn checkpoint_frame_keeps_its_format() {
    let summary = Some(RingSummary { ring_id: [1; 16], incarnation: 2, incarnation_start: 3, reclaimed: 4 });
    let frame = Frame { logs: vec![distinct_record()], removed: vec![5], summary, released: [(6, 7)].into() };
    golden::assert_bytes!("checkpoint_frame", [golden::archive(&frame)]);
}

#[test]
fn handover_file_keeps_its_format() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let main = || async move {
        let tail =
            vec![TailPiece { segment: SegmentName { base: 1, generation: 2 }, position: 3, bytes: vec![4] }];
        let handover =
            Handover { record: distinct_record(), tail, source_ring_id: [5; 16], source_sequence: 6 };
        let file = BlankFile::create(&path).await.unwrap();
        file.fill([&handover].into_iter()).await.unwrap();
        std::fs::read(&file.path).unwrap()
    };
    let bytes = reactor::Builder::new("test").run(main).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    golden::assert_bytes!("handover", [&bytes[..=end]]);
}
