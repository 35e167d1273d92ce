//! Tests the filter language through the crate's public interface.

mod errors;
mod evaluation;
mod jms;
mod jms_sql;
mod random;
mod regexes;
mod rocketmq;

use broker_filter::Filter;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN};
use wire::kafka::record_view::RecordView;

/// Returns whether `record` matches `filter` at offset 40.
#[cfg(test)]
#[track_caller]
fn matches(filter: &str, record: &NewRecord<'_>) -> bool {
    let filter = Filter::parse(filter).unwrap_or_else(|error| panic!("{filter}: {error}"));
    let mut builder = BatchBuilder::new(Codec::None);
    builder.push(record);
    let bytes = builder.build().unwrap();
    let header = BatchHeader { base_offset: 40, ..BatchHeader::parse(&bytes).unwrap() };
    filter.matches(&RecordView::parse(&header, &bytes[HEADER_LEN..]).unwrap())
}

/// Returns the truth value of a selector, or `None` if it is unknown, in which case its negation does not match
/// either.
#[track_caller]
fn truth(selector: &str, record: &NewRecord<'_>) -> Option<bool> {
    let (is_true, is_false) = (matches(selector, record), matches(&format!("NOT ({selector})"), record));
    assert!(!(is_true && is_false), "{selector}");
    (is_true || is_false).then_some(is_true)
}
