//! Records that follow one another, and are cut into pieces.

use super::*;
use crate::data_dir::age_clock::Moment;
use crate::log_state::Arriving;
use crate::producer_state::{Content, ProducerBatch, ProducerState};
use crate::shares::Origin;
use crate::types::{LeaderEpoch, ProducerEpoch, ProducerId, Sequence};

const MOST: usize = 4096;

fn core() -> LogCore {
    let config = LogConfig { segment_bytes: 5_000, index_interval_bytes: 0, ..LogConfig::default() };
    LogCore::new("t-0", Rc::new(config), Rc::default(), Rc::default())
}

fn append(core: &mut LogCore, count: usize) {
    for _ in 0..count {
        let arriving = Arriving {
            transactional: None,
            may_age: false,
            bytes: 100,
            last_offset_delta: 0,
            max_timestamp: Timestamp(core.end.0),
            epoch: LeaderEpoch(0),
            producer: None,
        };
        core.append(&arriving, Moment { now: Timestamp(0), to_date: Timestamp(0) }).unwrap();
        (core.flushed, core.flushed_at) = (core.end, core.end_at());
    }
}

/// One record of each of these producers.
fn write_as(core: &mut LogCore, ids: std::ops::Range<i64>) {
    for id in ids {
        let batch = ProducerBatch {
            id: ProducerId(id),
            epoch: ProducerEpoch(0),
            base_sequence: Sequence(core.end.0 as i32),
            last_offset_delta: 0,
            max_timestamp: Timestamp(core.end.0),
            origin: Origin::UNKNOWN,
            content: Content::UNKNOWN,
        };
        core.producers.record(&batch, core.end, Timestamp(0));
        append(core, 1);
    }
}

/// Writeback has brought all but the active segment into files.
fn settle(core: &mut LogCore) {
    let last = core.segments.len() - 1;
    for segment in core.segments.range_mut(..last) {
        segment.advance_safe(segment.bytes);
        segment.finish();
    }
}

fn replaced(before: Option<LogRecord>, pieces: impl IntoIterator<Item = LogRecord>) -> LogRecord {
    pieces
        .into_iter()
        .fold(before, |before, mut piece| {
            assert!(piece.complete_from(before));
            Some(piece)
        })
        .unwrap()
}

fn pieces(core: &mut LogCore, extent: Extent, most: usize) -> Vec<LogRecord> {
    LogRecord::pieces(LogId(1), core, Lsn::default(), extent, most).collect()
}

fn restored_producers(record: &LogRecord) -> ProducerState {
    let mut state = ProducerState::new(Rc::default());
    for part in record.producer_parts() {
        state.take_in(part, Offset(record.end)).unwrap();
    }
    state
}

#[test]
fn a_crowd_of_producers_is_cut_and_comes_back_as_it_was() {
    let mut core = core();
    append(&mut core, 300);
    settle(&mut core);
    let mut before = replaced(None, pieces(&mut core, Extent::Whole, MOST));
    write_as(&mut core, 0..5_000);
    let all = core.producers.snapshot(core.end);
    for extent in [Extent::Whole, Extent::SinceLast] {
        let mut made = LogRecord::pieces(LogId(1), &mut core, Lsn::default(), extent, MOST);
        let mut cut = vec![made.next().unwrap()];
        // The pieces are written one after the other, while producers go on and others come.
        let ended = core.end;
        write_as(&mut core, 4_000..6_000);
        cut.extend(made);
        assert!(cut.len() > 20 && cut.iter().all(|piece| piece.size_hint() <= 4 * MOST));
        let record = replaced(Some(before), cut);
        assert_eq!((record.end, record.segments.len() > 1), (ended.0, true));
        let once_more = replaced(None, record.clone().split(MOST));
        assert_eq!(once_more, record);
        if extent == Extent::Whole {
            assert_eq!(restored_producers(&record).snapshot(ended), all);
        }
        before = record;
    }
}

#[test]
fn a_record_whose_producers_go_on_from_none_is_refused() {
    let mut core = core();
    write_as(&mut core, 0..5_000);
    let mut cut = pieces(&mut core, Extent::Whole, MOST);
    let mut next = cut.swap_remove(1);
    assert!(!next.complete_from(None));
}

#[test]
fn records_of_what_came_since_make_the_same_log_as_a_whole_one_and_cost_what_came() {
    let mut core = core();
    let mut record = None;
    for round in 0..200 {
        append(&mut core, 130);
        if round % 3 == 0 {
            settle(&mut core);
        }
        if round % 50 == 49 {
            core.advance_start(Offset(core.end.0 / 2));
        }
        let most = if round % 7 == 0 { MOST } else { 1 << 20 };
        let since = pieces(&mut core, Extent::SinceLast, most);
        assert!(since.len() > 1 || since[0].segments.len() <= 13, "round {round}: {since:?}");
        record = Some(replaced(record, since));
    }
    let whole = replaced(None, vec![LogRecord::of(LogId(1), &mut core, Lsn::default(), Extent::Whole)]);
    let restore =
        |record: &LogRecord| record.restore(LogConfig::default(), &Rc::default(), &Rc::default()).unwrap();
    let mut record = record.unwrap();
    record.forget_gone();
    let (one, other) = (restore(&record), restore(&whole));
    assert_eq!((one.start, one.end, one.bytes.get()), (core.start, core.end, core.bytes.get()));
    assert_eq!(format!("{:?}", one.segments), format!("{:?}", other.segments));
    assert_eq!(one.segments.len(), core.segments.len());
}

#[test]
fn a_long_index_is_cut_and_comes_back() {
    let mut core = core();
    core.config = Rc::new(LogConfig { index_interval_bytes: 0, ..LogConfig::default() });
    append(&mut core, 20_000);
    let whole = LogRecord::of(LogId(1), &mut core, Lsn::default(), Extent::Whole);
    let pieces: Vec<LogRecord> = whole.clone().split(MOST).collect();
    assert!(pieces.len() > 20 && pieces.iter().all(|piece| piece.size_hint() <= 4 * MOST));
    assert_eq!(replaced(None, pieces).segments, whole.segments);
}

#[test]
fn a_record_whose_forerunner_is_missing_is_refused() {
    let mut core = core();
    append(&mut core, 200);
    settle(&mut core);
    let _ = LogRecord::of(LogId(1), &mut core, Lsn::default(), Extent::Whole);
    let mut since = LogRecord::of(LogId(1), &mut core, Lsn::default(), Extent::SinceLast);
    assert!(!since.complete_from(None));
}
