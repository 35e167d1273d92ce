//! Evaluates the filters of subscriptions.

use broker_filter::{Filter, RocketMqSelector};
use wire::kafka::record_view::RecordView;
use wire_rocketmq::{property, property_value, response_code};

use crate::calls::Selector;
use crate::request::{Failure, Outcome};

/// A parsed [`Selector`].
pub(crate) enum Matcher {
    All,
    /// The tags in ascending order.
    Tags(Vec<Box<[u8]>>),
    Sql(RocketMqSelector),
}

impl Selector {
    /// Converts the expression of a subscription, without validating it.
    pub(crate) fn new(expression: &str, is_sql: bool) -> Self {
        match expression.trim() {
            "" | "*" => Self::All,
            _ if is_sql => Self::Sql(expression.to_owned()),
            _ => Self::Tags(expression.to_owned()),
        }
    }

    /// Parses the expression, or fails with `SUBSCRIPTION_PARSE_FAILED`.
    pub(crate) fn parse(&self) -> Outcome<Matcher> {
        match self {
            Self::All => Ok(Matcher::All),
            Self::Tags(list) => {
                let tags = list.split("||").map(|tag| tag.trim_ascii().as_bytes());
                let mut tags: Vec<Box<[u8]>> = tags.filter(|tag| !tag.is_empty()).map(Box::from).collect();
                tags.sort_unstable();
                Ok(Matcher::Tags(tags))
            }
            Self::Sql(source) => RocketMqSelector::parse(source).map(Matcher::Sql).map_err(|error| {
                Failure::new(
                    response_code::SUBSCRIPTION_PARSE_FAILED,
                    format!("invalid SQL92 filter {error}"),
                )
            }),
        }
    }

    /// Like [`Self::parse`], for a queue of the engine. Returns `None` if all messages match.
    pub(crate) fn to_filter(&self) -> Outcome<Option<Filter>> {
        let source = match self {
            Self::All => return Ok(None),
            Self::Tags(list) => format!("(RocketMQ TAG) {list}"),
            Self::Sql(source) => format!("(RocketMQ SQL92) {source}"),
        };
        let matcher = self.parse()?;
        Ok(Some(Filter::from_fn(&source, move |record| matcher.matches(record))))
    }
}

impl Matcher {
    pub(crate) fn matches(&self, record: &RecordView<'_>) -> bool {
        match self {
            Self::All => true,
            Self::Tags(tags) => property_value(record, property::TAGS)
                .is_some_and(|tag| tags.binary_search_by(|each| (**each).cmp(tag)).is_ok()),
            Self::Sql(selector) => selector.matches(&|name| property_value(record, name)),
        }
    }
}
