//! The SQL92 selectors of RocketMQ clients, evaluated on the properties of a message.
//!
//! Existing applications must keep their meaning. Unlike in a [`Filter`](crate::Filter), every word is therefore the
//! name of a property, `a = b` compares two properties, and an integer can end with `L`. There are no regular
//! expressions, so a selector is cheap enough to parse for each pull.

use wire::kafka::record_view::RecordView;

use crate::expression::{Condition, Subject};
use crate::lexer::Dialect;
use crate::parser;
use crate::value::Value;
use crate::{ParseError, check_length};

/// A parsed selector of a RocketMQ subscription.
#[derive(Debug)]
pub struct RocketMqSelector(Condition);

impl RocketMqSelector {
    /// Parses the expression of a subscription whose type is `SQL92`.
    ///
    /// # Errors
    /// Fails if the text is empty or malformed, or exceeds a limit.
    pub fn parse(source: &str) -> Result<Self, ParseError> {
        check_length(source)?;
        Ok(Self(parser::parse(source, Dialect::RocketMq)?))
    }

    /// Returns whether the selector is true for a message. `property` returns the value of a property by its name.
    #[must_use]
    pub fn matches<'a>(&'a self, property: &dyn Fn(&str) -> Option<&'a [u8]>) -> bool {
        self.0.evaluate(&Properties(property)) == Some(true)
    }
}

struct Properties<F>(F);

impl<'a, F: Fn(&str) -> Option<&'a [u8]>> Subject<'a> for Properties<F> {
    const IS_TYPED: bool = false;

    fn header_value(&self, name: &str) -> Option<Value<'a>> {
        self.0(name).map(Value::Text)
    }

    fn record(&self) -> Option<&RecordView<'a>> {
        None
    }
}
