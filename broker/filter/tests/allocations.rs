//! Checks that evaluation does not allocate. This is the only test of its binary, because it counts the allocations
//! of the whole process.

use std::alloc::System;

use broker_filter::Filter;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN};
use wire::kafka::record_view::RecordView;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

#[test]
fn evaluation_does_not_allocate_per_record() {
    const RECORDS: usize = 1_000;
    let filter = "tag IN ('a', 'paid') AND amount * 2 BETWEEN 1 AND 30 AND tag LIKE '%a_d' AND tag ~ 'p.+d'";
    let (filter, mut builder) = (Filter::parse(filter).unwrap(), BatchBuilder::new(Codec::None));
    builder.push(&NewRecord {
        headers: &[("x-tag", Some(b"paid")), ("amount", Some(b"9.5"))],
        ..NewRecord::default()
    });
    let bytes = builder.build().unwrap();
    let record = RecordView::parse(&BatchHeader::parse(&bytes).unwrap(), &bytes[HEADER_LEN..]).unwrap();
    let region = Region::new(ALLOCATOR);
    assert!((0..RECORDS).all(|_| filter.matches(&record)));
    // A regular expression allocates its scratch space once per thread.
    assert!(region.change().allocations < RECORDS / 10, "{:?}", region.change());
}
