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
