//! Interprets the `__dlq.errors.*` headers of a dead letter (KIP-1191), and finds the record that it stands for.
//!
//! Any client that may write to a dead-letter topic can forge the headers, and a tool often has more permissions than
//! that client. An origin is therefore used only if it is in the same namespace as the dead-letter topic.

use std::collections::BTreeMap;
use std::fmt;

use broker_filter::Filter;
use broker_metadata::topic_name;
use broker_operations::inventory::CompareNamespaces;
use wire::kafka::record::Record;

use crate::connection::Connection;
use crate::error::CliError;
use crate::operation;
use crate::partition_reader::{PartitionReader, is_out_of_range};
use crate::record_filter;
use crate::router::Router;

/// The prefix of the headers that describe a dead letter.
pub const HEADER_PREFIX: &str = "__dlq.errors.";
/// The number of origins whose namespace an [`OriginReader`] remembers.
const VERDICTS_MAX: usize = 1_000;
/// The number of partitions whose last fetch response an [`OriginReader`] keeps.
const READERS_MAX: usize = 64;

/// The location of the record that died.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// The topic of the original record.
    pub topic: String,
    /// The partition of the original record.
    pub partition: i32,
    /// The offset of the original record.
    pub offset: i64,
}

/// Reads the original records of dead letters. The default trusts every origin, and is only for origins that a broker
/// has reported.
#[derive(Default)]
pub struct OriginReader {
    /// One reader per origin, because the dead letters of several partitions alternate.
    readers: Vec<PartitionReader>,
    /// The topic whose records name the origins.
    dead_letter_topic: Option<String>,
    /// The topics that the user trusts in any namespace.
    trusted: Vec<String>,
    /// Whether each recent origin is in the namespace of `dead_letter_topic`.
    verdicts: BTreeMap<String, bool>,
}

/// Returns the value of the header `__dlq.errors.<name>`.
pub fn header(record: &Record, name: &str) -> Option<String> {
    let headers = record.headers.iter();
    let named =
        headers.filter(|header| header.key.strip_prefix(HEADER_PREFIX.as_bytes()) == Some(name.as_bytes()));
    Some(String::from_utf8_lossy(&named.last()?.value?).into_owned())
}

/// Returns whether a dead letter holds a copy of its record, and not only a description.
pub fn has_copy(record: &Record) -> bool {
    record.key.is_some()
        || record.value.is_some()
        || record.headers.iter().any(|header| !header.key.starts_with(HEADER_PREFIX.as_bytes()))
}

impl Origin {
    /// Returns the origin that a record's headers name, or `None` if it is not a dead letter.
    pub fn of(record: &Record) -> Option<Self> {
        Some(Self {
            topic: header(record, "topic").filter(|name| topic_name::check(name).is_ok())?,
            partition: header(record, "partition")?.parse().ok().filter(|index| *index >= 0)?,
            offset: header(record, "offset")?.parse().ok().filter(|offset| (0..i64::MAX).contains(offset))?,
        })
    }

    /// Returns whether the origin's partition exists.
    pub fn has_partition(&self, router: &mut Router) -> Result<bool, CliError> {
        let topic = router.retry(|router| router.find_topic(&self.topic))?;
        Ok(topic.is_some_and(|topic| (self.partition as usize) < topic.partitions.len()))
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "offset {} of partition {} of {}", self.offset, self.partition, self.topic)
    }
}

impl OriginReader {
    /// Creates a reader for the dead letters in `topic`. It stays within that topic's namespace and the `trusted` topics.
    pub fn for_dead_letters(topic: &str, trusted: &[String]) -> Self {
        Self { dead_letter_topic: Some(topic.to_owned()), trusted: trusted.to_vec(), ..Self::default() }
    }

    /// Returns whether an origin may be read or written on behalf of a dead letter.
    pub fn trusts(&mut self, router: &mut Router, origin: &Origin) -> Result<bool, CliError> {
        let Some(topic) = self.dead_letter_topic.as_ref().filter(|_| !self.trusted.contains(&origin.topic))
        else {
            return Ok(true);
        };
        if let Some(verdict) = self.verdicts.get(&origin.topic) {
            return Ok(*verdict);
        }
        let verdict =
            router.retry(|router| share_namespace(router.cluster.bootstrap(), topic, &origin.topic))?;
        if self.verdicts.len() == VERDICTS_MAX {
            self.verdicts.clear();
        }
        self.verdicts.insert(origin.topic.clone(), verdict);
        Ok(verdict)
    }

    /// Returns whether a record matches any of `filters`. A dead letter without a copy is evaluated with the
    /// contents of its original, for as long as that exists.
    pub fn matches_any<'a>(
        &mut self,
        router: &mut Router,
        record: &Record,
        filters: impl IntoIterator<Item = &'a Filter>,
    ) -> Result<bool, CliError> {
        let mut filters = filters.into_iter().peekable();
        if filters.peek().is_none() {
            return Ok(false);
        }
        let original = self.contents(router, record)?;
        Ok(filters.any(|filter| record_filter::matches(filter, record, original.as_ref())))
    }

    /// Returns the original of a dead letter that has no copy, if that still exists and the reader trusts it.
    pub fn contents(&mut self, router: &mut Router, record: &Record) -> Result<Option<Record>, CliError> {
        match Origin::of(record).filter(|_| !has_copy(record)) {
            Some(origin) if self.trusts(router, &origin)? => self.read(router, &origin),
            _ => Ok(None),
        }
    }

    /// Returns the record at `origin`, or `None` if it has been deleted. Fails unless the reader [trusts](Self::trusts) it.
    pub fn read(&mut self, router: &mut Router, origin: &Origin) -> Result<Option<Record>, CliError> {
        if !self.trusts(router, origin)? {
            return Err(CliError::Failed(format!(
                "the origin {} belongs to another namespace",
                origin.topic
            )));
        }
        if !origin.has_partition(router)? {
            return Ok(None);
        }
        let known =
            self.readers.iter().position(|it| it.partition == origin.partition && it.topic == origin.topic);
        let index = known.unwrap_or_else(|| {
            self.readers.truncate(READERS_MAX - 1);
            // A share group with `read_uncommitted` also receives the records of aborted transactions.
            self.readers.push(PartitionReader::new(&origin.topic, origin.partition, false));
            self.readers.len() - 1
        });
        match self.readers[index].first_in(router, origin.offset, origin.offset + 1) {
            Err(error) if is_out_of_range(&error) => Ok(None),
            found => found,
        }
    }
}

/// Returns whether two topics are in the same namespace, or both in none. Kafka has no namespaces.
fn share_namespace(connection: &mut Connection, topic: &str, other: &str) -> Result<bool, CliError> {
    let request = CompareNamespaces { topic: topic.to_owned(), other: other.to_owned() };
    let comparison =
        operation::call_on_if_supported(connection, &request, "check the namespace of a dead letter")?;
    Ok(comparison.is_none_or(|comparison| comparison.same))
}
