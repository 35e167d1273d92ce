//! A consumer's position in a topic, written as in `0:510,1:7`.

use std::collections::BTreeMap;

use crate::error::HttpError;
use crate::query::Query;

/// The next offset to read in each partition.
pub(crate) type Cursor = BTreeMap<i32, i64>;

/// Parses the `cursor` parameter. It may be empty, as in the first round of a shell loop.
pub(crate) fn from_query(query: &Query) -> Result<Cursor, HttpError> {
    let entry = |text: &str| {
        let (partition, offset) = text.split_once(':')?;
        Some((partition.parse::<i32>().ok()?, offset.parse::<i64>().ok().filter(|offset| *offset >= 0)?))
    };
    let cursor =
        query.parsed("cursor", "the Corelane-Cursor header of a response, such as 0:510,1:7", |text| {
            text.trim().split_terminator(',').map(entry).collect::<Option<Cursor>>()
        });
    Ok(cursor?.unwrap_or_default())
}

pub(crate) fn to_text(cursor: &Cursor) -> String {
    cursor.iter().map(|(partition, offset)| format!("{partition}:{offset}")).collect::<Vec<_>>().join(",")
}
