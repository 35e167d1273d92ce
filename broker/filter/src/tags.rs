//! Parses RocketMQ's tag expressions: `*`, a single tag, or several tags separated by `||`.

use wire::kafka::reserved_headers::TAG;

use crate::ParseError;
use crate::expression::{Condition, Operand};
use crate::lexer::is_reserved;

/// Parses a tag expression. Returns `None` if `source` does not start like one, and must be a selector.
pub(crate) fn parse(source: &str) -> Option<Result<Condition, ParseError>> {
    let whole = source.trim();
    if whole == "*" {
        return Some(Ok(Condition::Constant(true)));
    }
    let first = source.split("||").next()?.trim();
    (is_tag(first) && !is_reserved(whole)).then(|| parse_list(source))
}

/// Returns whether `word` can be a tag in a tag expression. Other tags need a selector: `tag = 'a b'`.
pub(crate) fn is_tag(word: &str) -> bool {
    !word.is_empty()
        && word.chars().all(|character| character.is_alphanumeric() || "_-.:/".contains(character))
}

fn parse_list(source: &str) -> Result<Condition, ParseError> {
    let (mut tags, mut start) = (Vec::new(), 0);
    for item in source.split("||") {
        let tag = item.trim();
        if !is_tag(tag) {
            let reason = "expected a tag of letters, digits and _ - . : / after ||; \
                          for anything else, write a selector such as tag IN ('a', 'b') OR amount > 10";
            return Err(ParseError::new(source, start + item.len() - item.trim_start().len(), reason));
        }
        tags.push(tag.to_owned());
        start += item.len() + "||".len();
    }
    Ok(Condition::in_texts(Operand::Header(TAG.to_owned()), tags))
}
