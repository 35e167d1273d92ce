//! Record IDs of the form `TOPIC-PARTITION-OFFSET`, by which commands name a single record.

use std::fmt;
use std::str::FromStr;

use broker_metadata::topic_name;

/// The topic, partition and offset of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordId {
    /// The topic name.
    pub topic: String,
    /// The partition index.
    pub partition: i32,
    /// The offset.
    pub offset: i64,
}

impl RecordId {
    /// Returns the ID of another record in the same partition.
    #[must_use]
    pub fn at(&self, offset: i64) -> Self {
        Self { offset, ..self.clone() }
    }
}

impl FromStr for RecordId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (rest, offset) = text.rsplit_once('-')?;
            let (topic, partition) = rest.rsplit_once('-')?;
            topic_name::check(topic).ok()?;
            let offset = offset.parse().ok().filter(|offset| *offset < i64::MAX)?;
            Some(Self { topic: topic.to_owned(), partition: partition.parse().ok()?, offset })
        };
        parse().ok_or("expected TOPIC-PARTITION-OFFSET, such as orders-3-1042")
    }
}

impl fmt::Display for RecordId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}-{}", self.topic, self.partition, self.offset)
    }
}

/// A [`RecordId`] that may end with `@` and a stamp. The broker then applies a decision only to a record that has the
/// stamp, and not to another that has reused the offset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StampedId {
    /// The location of the record.
    pub id: RecordId,
    /// The value of a command header that names the record: its offset, and the stamp if there is one.
    pub target: String,
}

impl FromStr for StampedId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (id, stamp) = text.split_at(text.find('@').unwrap_or(text.len()));
        let id: RecordId = id.parse()?;
        Ok(Self { target: format!("{}{stamp}", id.offset), id })
    }
}

impl fmt::Display for StampedId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.id, formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_may_contain_hyphens_and_numbers() {
        let id: RecordId = "eu-1-orders-3-1042".parse().unwrap();
        assert_eq!((id.topic.as_str(), id.partition, id.offset), ("eu-1-orders", 3, 1042));
        assert_eq!(id.at(7).to_string(), "eu-1-orders-3-7");
        for text in ["orders", "orders-3", "-3-1", "orders-3-x", "orders-3--1", "a b-0-0"] {
            assert!(text.parse::<RecordId>().is_err(), "{text}");
        }
    }
}
