//! Parses the `--filter` option, and applies it to fetched records.
//!
//! In a tool, a name stands for a header or, if the record has no such header, for a field of its JSON value. A field
//! is passed to the filter as text, so it compares like a header.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;

use broker_config::did_you_mean;
use broker_filter::{FIELD_PREFIX, Filter, HEADER_PREFIX, ParseError, TERMS_MAX};
use serde_json::value::RawValue;
use wire::kafka::record::{Header, Record};
use wire::kafka::record_view::RecordView;
use wire::kafka::reserved_headers::TAG;

use crate::error::CliError;
use crate::json_text::{contents, for_each_member};
use crate::output::{self, note};

/// The number of records from which a [`NameCheck`] takes its suggestions.
const SAMPLED_RECORDS_MAX: usize = 100;
/// The number of header names, and of field paths, that a [`NameCheck`] remembers.
const SAMPLED_NAMES_MAX: usize = 1_000;
/// The length of the longest field path that a [`NameCheck`] remembers.
const SAMPLED_PATH_BYTES_MAX: usize = 100;
/// The number of names that one evaluation reads at most. `BETWEEN` reads its left side twice.
const LOOKUPS_MAX: usize = 4 * TERMS_MAX;

/// Finds the names in a filter that no record has, which are probably mistakes. The default checks no names.
#[derive(Debug, Default)]
pub struct NameCheck {
    /// The names that no record has had so far.
    missing: BTreeSet<String>,
    is_for_broker: bool,
    records: usize,
    headers: BTreeSet<String>,
    fields: BTreeSet<String>,
}

/// Parses a filter that this process evaluates. On a terminal, it points out that a single word is a tag.
pub fn parse(text: &str) -> Result<Filter, CliError> {
    explain(text, Filter::parse_for_tool(text))
}

/// Like [`parse`], for a filter that the broker evaluates.
pub fn parse_for_broker(text: &str) -> Result<Filter, CliError> {
    explain(text, Filter::parse(text))
}

/// Returns whether `record` matches `filter`. The key, the value and further headers come from `contents`, if that is
/// given.
pub fn matches(filter: &Filter, record: &Record, contents: Option<&Record>) -> bool {
    let mut view = RecordView::default();
    let (Record { key, value, .. }, headers) = (contents.unwrap_or(record), all_headers(record, contents));
    (view.offset, view.timestamp) = (record.offset, record.timestamp);
    (view.key, view.value) = (key.as_deref(), value.as_deref());
    // Strings with escape sequences are the only values that cannot be borrowed from the record.
    let unescaped = OnceCell::<Vec<OnceCell<Vec<u8>>>>::new();
    filter.matches_with(view, &|name| match look_up(name, &headers, value.as_deref())? {
        Found::Null => None,
        Found::Text(Cow::Borrowed(text)) => Some(text),
        Found::Text(Cow::Owned(text)) => {
            let slots = unescaped.get_or_init(|| vec![OnceCell::new(); LOOKUPS_MAX]);
            Some(slots.iter().find(|slot| slot.get().is_none())?.get_or_init(|| text).as_slice())
        }
    })
}

impl NameCheck {
    /// Creates a check for a filter that this process evaluates.
    pub fn new(filter: &Filter) -> Self {
        Self { missing: filter.names(), ..Self::default() }
    }

    /// Creates a check for a filter that the broker evaluates, in which every name is a header.
    pub fn for_broker(filter: &Filter) -> Self {
        let missing = filter.names().iter().map(|name| format!("{HEADER_PREFIX}{name}")).collect();
        Self { missing, is_for_broker: true, ..Self::default() }
    }

    /// Looks for the missing names in a record. The arguments are those of [`matches()`].
    pub fn observe(&mut self, record: &Record, contents: Option<&Record>) {
        if self.missing.is_empty() {
            return;
        }
        let (headers, value) = (all_headers(record, contents), contents.unwrap_or(record).value.as_deref());
        self.missing.retain(|name| look_up(name, &headers, value).is_none());
        self.records += 1;
        if !self.missing.is_empty() && self.records <= SAMPLED_RECORDS_MAX {
            let names = headers.iter().map(|header| String::from_utf8_lossy(&header.key).into_owned());
            let room = SAMPLED_NAMES_MAX - self.headers.len();
            self.headers.extend(names.take(room));
            self.sample_fields("", value.and_then(|value| str::from_utf8(value).ok()).unwrap_or_default());
        }
    }

    /// Returns a message for each name that no record has had, unless there was no record.
    pub fn warnings(&self) -> Vec<String> {
        let missing = self.missing.iter().filter(|_| self.records > 0);
        missing.map(|name| output::sanitize(&self.warning(name))).collect()
    }

    /// Prints the [warnings](Self::warnings), each at most once.
    pub fn warn(&mut self) {
        for warning in self.warnings() {
            note(&warning);
            self.missing.clear();
        }
    }

    fn warning(&self, name: &str) -> String {
        let (header, field) = split_name(name);
        let (kind, name) = match (header, field) {
            (Some(_), Some(name)) => ("header or JSON field", name),
            (Some(name), None) => ("header", name),
            (None, name) => ("JSON field", name.unwrap_or_default()),
        };
        let advice = if self.is_for_broker && self.fields.contains(name) {
            "; the broker evaluates this filter, and does not read the JSON field of that name".to_owned()
        } else if !self.is_for_broker && name == TAG && self.fields.contains("tag") {
            format!("; did you mean '{FIELD_PREFIX}tag'?")
        } else {
            let headers = self.headers.iter().filter(|_| header.is_some());
            let fields = self.fields.iter().filter(|_| field.is_some());
            did_you_mean(name, headers.chain(fields).map(String::as_str))
        };
        format!("no scanned record has the {kind} '{name}'{advice}")
    }

    fn sample_fields(&mut self, prefix: &str, json: &str) {
        for (name, value) in members(json) {
            let path = format!("{prefix}{name}");
            if self.fields.len() < SAMPLED_NAMES_MAX && path.len() <= SAMPLED_PATH_BYTES_MAX {
                let prefix = format!("{path}.");
                self.fields.insert(path);
                self.sample_fields(&prefix, value);
            }
        }
    }
}

/// The value of a header or a JSON field that a record has.
enum Found<'a> {
    Null,
    Text(Cow<'a, [u8]>),
}

fn explain(text: &str, parsed: Result<Filter, ParseError>) -> Result<Filter, CliError> {
    let filter = parsed.map_err(|error| {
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

fn all_headers(record: &Record, contents: Option<&Record>) -> Vec<Header> {
    contents.into_iter().chain([record]).flat_map(|record| record.headers.iter()).collect()
}

/// Returns the header name and the field path for which a name in a filter can stand.
fn split_name(name: &str) -> (Option<&str>, Option<&str>) {
    match (name.strip_prefix(HEADER_PREFIX), name.strip_prefix(FIELD_PREFIX)) {
        (None, None) => (Some(name), (name != TAG).then_some(name)),
        explicit => explicit,
    }
}

fn look_up<'a>(name: &str, headers: &'a [Header], value: Option<&'a [u8]>) -> Option<Found<'a>> {
    let (header, path) = split_name(name);
    if let Some(header) = header.and_then(|name| headers.iter().rfind(|header| header.key == name.as_bytes()))
    {
        return Some(header.value.as_deref().map_or(Found::Null, |text| Found::Text(Cow::Borrowed(text))));
    }
    let path = path?;
    let json = field(str::from_utf8(value?).ok()?, path)?;
    Some(contents(json).map_or(Found::Null, Found::Text))
}

/// Returns the JSON text at a path such as `items.0.sku`. The name of a member may itself contain dots.
fn field<'a>(json: &'a str, path: &str) -> Option<&'a str> {
    let nested = |(dot, _): (usize, &str)| field(member(json, &path[..dot])?, &path[dot + 1..]);
    path.match_indices('.').find_map(nested).or_else(|| member(json, path))
}

/// Returns the JSON text of the last of the [`members`] with this name.
fn member<'a>(json: &'a str, name: &str) -> Option<&'a str> {
    if !json.trim_start().starts_with('{') {
        return members(json).into_iter().find_map(|(index, value)| (index == name).then_some(value));
    }
    let mut found = None;
    let parsed = for_each_member(json, |each, value| {
        if each == name.as_bytes() {
            found = Some(value);
        }
    });
    parsed.ok().and(found)
}

/// Returns the members of an object, or the elements of an array with their indexes. Other text has none.
fn members(json: &str) -> Vec<(String, &str)> {
    match json.trim_start().bytes().next() {
        Some(b'{') => {
            let members: BTreeMap<String, &RawValue> = serde_json::from_str(json).unwrap_or_default();
            members.into_iter().map(|(name, value)| (name, value.get())).collect()
        }
        Some(b'[') => {
            let elements: Vec<&RawValue> = serde_json::from_str(json).unwrap_or_default();
            elements.into_iter().enumerate().map(|(index, value)| (index.to_string(), value.get())).collect()
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
    use wire::kafka::compression::Codec;
    use wire::kafka::record::Records;
    use wire::kafka::record_batch::Batches;

    use super::*;

    const ORDER: &str = r#" {"total": 50.0, "id": 9007199254740993, "paid": true, "coupon": null, "region": "json",
        "note": "a\"\u00e4", "day": "2026-01-31", "tag": "new", "app.version": "7", "order-id": 1,
        "customer": {"country": "DE"}, "items": [{"sku": "a"}, {"sku": "b"}]}"#;

    /// Returns a record with the header `region=eu`.
    fn record(value: &str) -> Record {
        let mut builder = BatchBuilder::new(Codec::None);
        let headers = [("region", Some(&b"eu"[..]))];
        builder.push(&NewRecord {
            timestamp: 0,
            key: None,
            value: Some(value.as_bytes()),
            headers: &headers,
        });
        let batch = Batches::new(builder.build().unwrap()).next().unwrap().unwrap();
        Records::new(&batch, 0).unwrap().next().unwrap().unwrap()
    }

    fn selects(filter: &str, value: &str) -> bool {
        matches(&Filter::parse_for_tool(filter).unwrap(), &record(value), None)
    }

    #[test]
    fn json_fields_compare_by_their_type() {
        for filter in [
            "total = 50 AND total > 9 AND total * 2 BETWEEN 99 AND 101 AND id = 9007199254740993",
            "paid = TRUE AND coupon IS NULL AND absent IS NULL AND customer IS NOT NULL",
            "note = 'a\"ä' AND note LIKE 'a%' AND day >= '2026-01-01' AND day < '2026-02'",
            "customer.country IN ('DE', 'FR') AND items.1.sku = 'b' AND app.version = 7",
            "\"order-id\" = 1 AND \"$value.order-id\" = 1 AND $value.tag = 'new'",
        ] {
            assert!(selects(filter, ORDER), "{filter}");
        }
        for filter in [
            "total > 50",
            "id = 9007199254740992",
            "paid = FALSE",
            "coupon <> 'x' OR coupon = 'null'",
            "day > '2026-02'",
            "items.2.sku IS NOT NULL OR country IS NOT NULL OR totals IS NOT NULL",
            "new",
        ] {
            assert!(!selects(filter, ORDER), "{filter}");
        }
        assert!(!selects("total = 1", r#"{"total": 1"#) && selects("total IS NULL", "plain text"));
    }

    #[test]
    fn header_wins_unless_the_name_has_a_prefix() {
        let filter =
            "region = 'eu' AND $header.region = 'eu' AND $value.region = 'json' AND $header.total IS NULL";
        assert!(selects(filter, ORDER));
    }

    #[test]
    fn names_that_no_record_has_are_reported() {
        let warnings = |mut check: NameCheck| {
            assert!(check.warnings().is_empty());
            for value in ["{}", ORDER] {
                check.observe(&record(value), None);
            }
            check.warnings()
        };
        let filter =
            "region = 'x' AND coupon = 1 AND customer.contry = 'DE' AND $header.regoin = 1 AND tag = 'new'";
        assert_eq!(
            warnings(NameCheck::new(&Filter::parse_for_tool(filter).unwrap())),
            [
                "no scanned record has the header 'regoin'; did you mean 'region'?",
                "no scanned record has the header or JSON field 'customer.contry'; did you mean 'customer.country'?",
                "no scanned record has the header 'x-tag'; did you mean '$value.tag'?",
            ]
        );
        let found =
            warnings(NameCheck::for_broker(&Filter::parse("$header.region = 'eu' AND total > 5").unwrap()));
        assert!(matches!(&found[..], [only] if only.contains("'total'; the broker evaluates")), "{found:?}");
    }
}
