//! The tree of a filter, and its evaluation in SQL's three-valued logic.
//!
//! The tree knows no syntax, so that any selector language can be parsed into it. Evaluation is recursive: a parser
//! must bound the depth of the trees that it builds.

use std::cmp::Ordering;

use wire::kafka::record_view::RecordView;

use crate::pattern::Pattern;
use crate::value::{Arithmetic, Comparison, Number, Value};

/// An expression that is true, false or unknown.
#[derive(Debug)]
pub(crate) enum Condition {
    Constant(bool),
    Not(Box<Self>),
    And(Vec<Self>),
    Or(Vec<Self>),
    Compare(Operand, Comparison, Operand),
    IsNull(Operand),
    /// The operand is one of these strings, which are sorted. See [`Self::in_texts`].
    InTexts(Operand, Vec<String>),
    InNumbers(Operand, Vec<Number>),
    Matches(Operand, Pattern),
}

/// An expression that has a [`Value`] or is null.
#[derive(Debug, Clone)]
pub(crate) enum Operand {
    Text(String),
    Number(Number),
    Boolean(bool),
    /// The value of the last header with this name.
    Header(String),
    Key,
    Value,
    /// The timestamp in milliseconds since the Unix epoch.
    Timestamp,
    Offset,
    /// The size of the value in bytes.
    Size,
    Arithmetic(Box<Self>, Arithmetic, Box<Self>),
}

impl Condition {
    /// Creates the condition that `operand` is one of `texts`.
    pub(crate) fn in_texts(operand: Operand, mut texts: Vec<String>) -> Self {
        texts.sort_unstable();
        Self::InTexts(operand, texts)
    }

    /// Returns the truth value for `record`, or `None` if it is unknown.
    pub(crate) fn evaluate(&self, record: &RecordView<'_>) -> Option<bool> {
        match self {
            Self::Constant(value) => Some(*value),
            Self::Not(condition) => condition.evaluate(record).map(|value| !value),
            Self::And(conditions) => Self::combine(conditions, false, record),
            Self::Or(conditions) => Self::combine(conditions, true, record),
            Self::Compare(left, operator, right) => {
                operator.apply(left.evaluate(record)?, right.evaluate(record)?)
            }
            Self::IsNull(operand) => Some(operand.evaluate(record).is_none()),
            Self::InTexts(operand, texts) => {
                let value = operand.evaluate(record)?.text()?;
                Some(texts.binary_search_by(|text| text.as_bytes().cmp(value)).is_ok())
            }
            Self::InNumbers(operand, numbers) => {
                let value = operand.evaluate(record)?.number()?;
                Some(numbers.iter().any(|number| number.compare(value) == Some(Ordering::Equal)))
            }
            Self::Matches(operand, pattern) => Some(pattern.matches(operand.evaluate(record)?.text()?)),
        }
    }

    /// Evaluates `AND` or `OR`. One condition with the value `decisive` decides the result, even if others are
    /// unknown.
    fn combine(conditions: &[Self], decisive: bool, record: &RecordView<'_>) -> Option<bool> {
        let mut result = Some(!decisive);
        for condition in conditions {
            match condition.evaluate(record) {
                Some(value) if value == decisive => return Some(decisive),
                Some(_) => {}
                None => result = None,
            }
        }
        result
    }
}

impl Operand {
    fn evaluate<'a>(&'a self, record: &RecordView<'a>) -> Option<Value<'a>> {
        let integer = |value| Some(Value::Number(Number::Integer(value)));
        match self {
            Self::Text(text) => Some(Value::Text(text.as_bytes())),
            Self::Number(number) => Some(Value::Number(*number)),
            Self::Boolean(value) => Some(Value::Boolean(*value)),
            Self::Header(name) => record.header(name).map(Value::Text),
            Self::Key => record.key.map(Value::Text),
            Self::Value => record.value.map(Value::Text),
            Self::Timestamp => integer(record.timestamp),
            Self::Offset => integer(record.offset),
            Self::Size => integer(record.value.map_or(0, <[u8]>::len) as i64),
            Self::Arithmetic(left, operator, right) => {
                let (left, right) = (left.evaluate(record)?.number()?, right.evaluate(record)?.number()?);
                operator.apply(left, right).map(Value::Number)
            }
        }
    }
}
