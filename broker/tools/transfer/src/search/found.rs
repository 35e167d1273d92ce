//! A record that a search has found, and its forms as JSON, as a table row and as a sentence.

use broker_client::error::CliError;
use broker_client::json_record::{self, shown_field, with_bytes};
use broker_client::position::format_time;
use broker_client::record_id::RecordId;
use broker_command_line::CommandLine;
use broker_metadata::topic_name::PARKING_SUFFIX;
use serde_json::{Value, json};
use wire::kafka::query_records::{QueriedHeader, QueriedRecord, RecordState};
use wire::kafka::record::{ControlRecord, Header, Record};
use wire::kafka::reserved_headers::HALF;

/// The columns for [`FoundRecord::row`] that suit any record.
pub const COLUMNS: [&str; 5] = ["id", "time", "state", "key", "value"];

/// A record with its ID and its state.
#[derive(Debug)]
pub struct FoundRecord {
    /// The record's ID, which has its first offset if it was relocated.
    pub id: RecordId,
    /// The record's state according to the log.
    pub state: RecordState,
    /// The record's contents.
    pub record: QueriedRecord,
}

impl FoundRecord {
    /// Converts a record that a leader has reported.
    pub fn new(topic: &str, partition: i32, record: QueriedRecord) -> Result<Self, CliError> {
        let state = RecordState::from_code(record.state)
            .ok_or_else(|| CliError::Protocol(format!("unknown record state {}", record.state)))?;
        // A delayed record keeps its ID when the broker relocates it.
        let is_relocated = record.due_ms >= 0 && record.related_offset >= 0;
        let offset = if is_relocated { record.related_offset } else { record.offset };
        Ok(Self { id: RecordId { topic: topic.to_owned(), partition, offset }, state, record })
    }

    /// Converts a fetched record. `transaction` is the state of its transaction, unless that is known to be committed.
    pub(super) fn fetched(topic: &str, partition: i32, record: &Record, transaction: Option<&str>) -> Self {
        let state = match transaction {
            None => RecordState::Visible,
            Some("aborted") => RecordState::Aborted,
            Some(_) => RecordState::InOpenTransaction,
        };
        let record = QueriedRecord {
            offset: record.offset,
            timestamp: record.timestamp,
            key: record.key.clone(),
            value: record.value.clone(),
            headers: record
                .headers
                .iter()
                .map(|Header { key, value }| QueriedHeader { key, value })
                .collect(),
            state: state.code(),
            ..Default::default()
        };
        Self { id: RecordId { topic: topic.to_owned(), partition, offset: record.offset }, state, record }
    }

    /// Returns the record as a fetch would, with the offset of its ID.
    pub(super) fn to_record(&self) -> Record {
        let QueriedRecord { timestamp, key, value, headers, .. } = self.record.clone();
        let headers = headers.into_iter().map(|QueriedHeader { key, value }| Header { key, value }).collect();
        Record { offset: self.id.offset, timestamp, key, value, headers }
    }

    /// Returns the size of the key, the value and the headers.
    pub(super) fn size_bytes(&self) -> usize {
        let QueriedRecord { key, value, headers, .. } = &self.record;
        let fields = headers.iter().flat_map(|header| header.value.iter().chain([&header.key]));
        fields.chain(key).chain(value).map(bytes::Bytes::len).sum()
    }

    /// Returns whether consumers can receive the record, at least with `read_uncommitted`.
    pub fn is_visible(&self) -> bool {
        self.record.due_ms < 0
            && matches!(
                self.state,
                RecordState::Visible | RecordState::InOpenTransaction | RecordState::Aborted
            )
    }

    fn is_parked(&self) -> bool {
        self.id.topic.ends_with(PARKING_SUFFIX)
            && self.record.headers.iter().any(|header| header.key == HALF.as_bytes())
    }

    /// Returns the record as in `consume --json`, with its ID and its state.
    pub fn to_json(&self) -> Value {
        let (record, known) = (&self.record, |number: i64| (number >= 0).then_some(number));
        let mut object = json_record::to_json(&self.id.topic, self.id.partition, &self.to_record());
        object["id"] = self.id.to_string().into();
        object["state"] = self.state_name().into();
        object["description"] = self.description().into();
        object["due_timestamp"] = known(record.due_ms).into();
        object["appended_timestamp"] = known(record.appended_ms).into();
        object["related_offset"] = known(record.related_offset).into();
        object["half_group"] = self.half_group().into();
        object["marker"] = self.marker().into();
        object
    }

    /// Returns a table row with the [`COLUMNS`].
    pub fn row(&self) -> Value {
        let shown = |bytes: Option<&[u8]>| shown_field(&with_bytes(json!({}), "field", bytes), "field");
        let (key, value) = match self.marker() {
            Some(outcome) => (None, Some(outcome.as_bytes())),
            None => (self.record.key.as_deref(), self.record.value.as_deref()),
        };
        json!({
            "id": self.id.to_string(),
            "time": format_time(self.record.timestamp),
            "state": self.state_name(),
            "key": shown(key),
            "value": shown(value),
        })
    }

    /// Returns the group that answers the check-backs, if the record is a half message.
    pub fn half_group(&self) -> Option<String> {
        let header = self.record.headers.iter().rfind(|header| header.key == HALF.as_bytes())?;
        let group = header.value.as_deref().filter(|_| self.record.appended_ms >= 0)?;
        Some(String::from_utf8_lossy(group).into_owned())
    }

    /// Returns a sentence that explains the record's state.
    pub fn description(&self) -> String {
        let (id, related) = (&self.id, self.id.at(self.record.related_offset));
        let due = format_time(self.record.due_ms);
        let kind = due
            .as_ref()
            .map_or_else(|| "a half message".to_owned(), |due| format!("a delayed record, due at {due},"));
        match self.state {
            RecordState::Visible if self.is_parked() => {
                format!("{id} is a parked half message. No consumer receives it unless it is redriven.")
            }
            RecordState::Visible if related.offset >= 0 => {
                format!("{id} is the delivered copy of {related}.")
            }
            RecordState::Visible => format!("{id} is visible to all consumers."),
            RecordState::InOpenTransaction if due.is_some() => {
                format!("{id} is {kind} in an open transaction. It is delivered only if that commits.")
            }
            RecordState::InOpenTransaction => format!(
                "{id} is transactional, and read_committed consumers wait for a transaction that is still open."
            ),
            RecordState::Aborted if due.is_some() => format!("{id} is {kind} whose transaction was aborted."),
            RecordState::Aborted => {
                format!("{id} belongs to an aborted transaction, so read_committed consumers skip it.")
            }
            RecordState::Delayed => format!("{id} is {kind} that waits for its delivery."),
            RecordState::Undecided => {
                format!("{id} is a half message that waits for a commit or a rollback.")
            }
            RecordState::Committed => {
                format!("{id} is a committed half message that waits for its delivery.")
            }
            RecordState::Canceled => format!("{id} is {kind} that was canceled."),
            RecordState::RolledBack => format!("{id} is a half message that was rolled back."),
            RecordState::Abandoned => {
                format!(
                    "{id} is a half message that was rolled back provisionally, and can still be committed."
                )
            }
            RecordState::Parked => {
                format!(
                    "{id} is a half message that was parked; see `{}`.",
                    CommandLine::new("corelane half parked").name(&id.topic)
                )
            }
            RecordState::ParkCommand => format!("{id} is a command with which the broker parks {related}."),
            RecordState::Delivered => format!("{id} is {kind} that was delivered."),
            RecordState::Duplicate => format!("{id} is a duplicate of {related}, and is never delivered."),
            RecordState::CancelCommand => format!("{id} is a command that cancels {related}."),
            RecordState::CommitCommand => format!("{id} is a command that commits {related}."),
            RecordState::RollbackCommand => format!("{id} is a command that rolls back {related}."),
            RecordState::AbandonCommand => {
                format!("{id} is a command that rolls back {related} provisionally.")
            }
            RecordState::Marker => format!("{id} is a marker that ends a transaction."),
        }
    }

    /// Returns how a transaction marker ends its transaction.
    pub(super) fn marker(&self) -> Option<&'static str> {
        match ControlRecord::parse(self.record.key.as_deref().filter(|_| self.state == RecordState::Marker)?)?
        {
            ControlRecord::Abort => Some("abort"),
            ControlRecord::Commit => Some("commit"),
            ControlRecord::Other(_) => None,
        }
    }

    pub(super) fn state_name(&self) -> &'static str {
        match self.state {
            RecordState::Visible => "visible",
            RecordState::InOpenTransaction => "uncommitted",
            RecordState::Aborted => "aborted",
            RecordState::Delayed => "delayed",
            RecordState::Undecided => "undecided",
            RecordState::Committed => "committed",
            RecordState::Canceled => "canceled",
            RecordState::RolledBack => "rolled-back",
            RecordState::Abandoned => "abandoned",
            RecordState::Parked => "parked",
            RecordState::Delivered => "delivered",
            RecordState::Duplicate => "duplicate",
            RecordState::CancelCommand
            | RecordState::CommitCommand
            | RecordState::RollbackCommand
            | RecordState::AbandonCommand
            | RecordState::ParkCommand => "command",
            RecordState::Marker => "marker",
        }
    }
}
