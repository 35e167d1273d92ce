//! Parses the `--filter` option, and applies it to fetched records.

use std::io::IsTerminal as _;

use broker_filter::Filter;
use wire::kafka::batch_rewriter::empty_batch;
use wire::kafka::record::{Header, Record};
use wire::kafka::record_batch::BatchHeader;
use wire::kafka::record_view::{RecordHead, RecordView, write_record};

use crate::error::CliError;
use crate::output::{self, note};

/// Parses the value of `--filter`. On a terminal, it points out that a single word is a tag.
pub fn parse(text: &str) -> Result<Filter, CliError> {
    let filter = Filter::parse(text).map_err(|error| {
        let message = format!("invalid --filter {error}");
        CliError::Usage(if output::is_json() {
            message
        } else {
            let line = text.replace(char::is_whitespace, " ");
            format!("{message}\n  {line}\n  {:>width$}", "^", width = error.position)
        })
    })?;
    if let Some(tag) = filter.single_tag().filter(|_| std::io::stderr().is_terminal()) {
        note(&format!("the filter selects the records with the header x-tag={tag}"));
    }
    Ok(filter)
}

/// Returns whether `record` matches `filter`.
pub fn matches(filter: &Filter, record: &Record) -> bool {
    matches_with_contents(filter, record, None)
}

/// Like [`matches()`], but takes the key, the value and further headers from `contents`, if that is given.
pub(crate) fn matches_with_contents(filter: &Filter, record: &Record, contents: Option<&Record>) -> bool {
    let headers: Vec<Header> =
        contents.into_iter().chain([record]).flat_map(|record| record.headers.iter()).collect();
    let headers = headers.iter().map(|header| (&header.key[..], header.value.as_deref()));
    // A view reads its headers from an encoded record. Its other fields can simply be assigned.
    let mut encoded = Vec::new();
    write_record(&mut encoded, RecordHead::default(), None, None, headers);
    let batch = BatchHeader::parse(&empty_batch(record.offset, 0, -1)).ok();
    batch.and_then(|batch| RecordView::parse(&batch, &encoded).ok()).is_some_and(|mut view| {
        let Record { key, value, .. } = contents.unwrap_or(record);
        (view.timestamp, view.key, view.value) = (record.timestamp, key.as_deref(), value.as_deref());
        filter.matches(&view)
    })
}
