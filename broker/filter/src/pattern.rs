//! Patterns for text: SQL's `LIKE` and regular expressions.

use crate::regex::budget::Budget;
use crate::regex::{LinearRegex, RegexError};

/// A compiled pattern.
#[derive(Debug)]
pub(crate) enum Pattern {
    /// Matches if the parts cover the whole text.
    Like(Vec<Part>),
    /// Matches anywhere in the text, unless the expression is anchored.
    Regex(LinearRegex),
}

/// A part of a `LIKE` pattern.
#[derive(Debug)]
pub(crate) enum Part {
    Literal(String),
    /// `_`: one UTF-8 character.
    AnyCharacter,
    /// `%`: any number of bytes.
    AnySequence,
}

/// The reason why a pattern cannot be compiled.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PatternError {
    #[error("the escape character {0} must be followed by %, _ or itself")]
    Escape(char),
    #[error("invalid regular expression: {0}")]
    Regex(RegexError),
}

impl Pattern {
    /// Compiles a `LIKE` pattern, in which `escape` makes the next character literal.
    pub(crate) fn like(pattern: &str, escape: Option<char>) -> Result<Self, PatternError> {
        let (mut parts, mut characters) = (Vec::new(), pattern.chars());
        while let Some(character) = characters.next() {
            let literal = match character {
                _ if Some(character) == escape => characters
                    .next()
                    .filter(|next| ['%', '_', character].contains(next))
                    .ok_or(PatternError::Escape(character))?,
                '%' | '_' => {
                    parts.push(if character == '%' { Part::AnySequence } else { Part::AnyCharacter });
                    continue;
                }
                _ => character,
            };
            match parts.last_mut() {
                Some(Part::Literal(text)) => text.push(literal),
                _ => parts.push(Part::Literal(literal.into())),
            }
        }
        Ok(Self::Like(parts))
    }

    pub(crate) fn regex(pattern: &str, budget: &mut Budget) -> Result<Self, PatternError> {
        LinearRegex::filter(pattern, budget).map(Self::Regex).map_err(PatternError::Regex)
    }

    /// Returns whether `text` matches. The time is at most proportional to the product of both lengths.
    pub(crate) fn matches(&self, text: &[u8]) -> bool {
        match self {
            Self::Like(parts) => is_like(parts, text),
            Self::Regex(regex) => regex.is_match(text),
        }
    }
}

fn is_like(mut parts: &[Part], mut text: &[u8]) -> bool {
    // What followed the latest `%` in the pattern and in the text. Only that `%` ever needs to consume more.
    let mut retry = None;
    loop {
        let rest = match parts {
            [] if text.is_empty() => return true,
            [] => None,
            [Part::AnySequence] => return true,
            [Part::AnySequence, Part::Literal(suffix)] => return text.ends_with(suffix.as_bytes()),
            [Part::AnySequence, following @ ..] => {
                retry = Some((following, text));
                Some(text)
            }
            [Part::Literal(literal), ..] => text.strip_prefix(literal.as_bytes()),
            [Part::AnyCharacter, ..] => skip_character(text),
        };
        if let Some(rest) = rest {
            (parts, text) = (&parts[1..], rest);
        } else if let Some((following, [_, rest @ ..])) = retry {
            (parts, text) = (following, skip_to_candidate(following, rest));
            retry = Some((parts, text));
        } else {
            return false;
        }
    }
}

fn skip_character(text: &[u8]) -> Option<&[u8]> {
    let (_, rest) = text.split_first()?;
    let continuation_bytes = rest.iter().take(3).take_while(|byte| **byte & 0xC0 == 0x80).count();
    Some(&rest[continuation_bytes..])
}

/// Skips the bytes of `text` at which `parts` cannot start.
fn skip_to_candidate<'a>(parts: &[Part], text: &'a [u8]) -> &'a [u8] {
    let Some(Part::Literal(literal)) = parts.first() else { return text };
    let Some(first) = literal.bytes().next() else { return text };
    &text[text.iter().position(|byte| *byte == first).unwrap_or(text.len())..]
}
