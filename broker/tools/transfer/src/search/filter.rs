//! The conditions that a record must meet to match a search.

use broker_client::error::CliError;
use broker_client::record_filter;
use broker_filter::regex::{self, LinearRegex};
use wire::kafka::record::Record;

use crate::args::SearchArgs;

/// The conditions of a search, all of which must hold.
pub(super) struct Filter<'a> {
    key: Option<&'a str>,
    value: Option<LinearRegex>,
    /// Header names, each with the required value, if any.
    headers: Vec<(&'a str, Option<&'a str>)>,
    expression: Option<broker_filter::Filter>,
}

impl<'a> Filter<'a> {
    pub(super) fn new(args: &'a SearchArgs) -> Result<Self, CliError> {
        let value = args.value.as_ref().map(|text| {
            let pattern = if args.regex { text.clone() } else { regex::escape(text) };
            let regex = LinearRegex::search(&pattern, args.ignore_case);
            regex.map_err(|error| CliError::Usage(format!("invalid regular expression for --value: {error}")))
        });
        let header = |text: &'a String| match text.split_once('=').or_else(|| text.split_once(':')) {
            Some((name, value)) => (name, Some(value)),
            None => (text.as_str(), None),
        };
        let headers = args.headers.iter().map(header).collect();
        let expression = args.filter.as_deref().map(record_filter::parse).transpose()?;
        Ok(Self { key: args.key.as_deref(), value: value.transpose()?, headers, expression })
    }

    pub(super) fn matches(&self, record: &Record) -> bool {
        let equals = |wanted: Option<&str>, actual: Option<&[u8]>| {
            wanted.is_none_or(|wanted| actual == Some(wanted.as_bytes()))
        };
        let has_header = |(name, value): &(&str, Option<&str>)| {
            let mut headers = record.headers.iter();
            headers.any(|header| header.key == name.as_bytes() && equals(*value, header.value.as_deref()))
        };
        equals(self.key, record.key.as_deref())
            && self.headers.iter().all(has_header)
            && self.expression.as_ref().is_none_or(|filter| record_filter::matches(filter, record))
            && (self.value.as_ref())
                .is_none_or(|regex| record.value.as_ref().is_some_and(|value| regex.is_match(value)))
    }
}
