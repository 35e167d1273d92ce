//! Reads the subset of Erlang's term syntax in which `rabbitmq-jms` writes selectors.

use crate::value::Number;
use crate::{JMS_DEPTH_MAX, ParseError};

/// A term, and the index of its first byte for error messages.
pub(crate) struct Term<'a> {
    pub(crate) kind: TermKind<'a>,
    pub(crate) start: usize,
}

/// The content of a [`Term`].
pub(crate) enum TermKind<'a> {
    /// `and` or `'and'`.
    Atom(&'a str),
    Number(Number),
    /// `<<"text">>`.
    Binary(String),
    /// `{a,b}`.
    Tuple(Vec<Term<'a>>),
    /// `[a,b]`.
    List(Vec<Term<'a>>),
}

/// Parses one term that is followed by a period.
pub(crate) fn parse(source: &str) -> Result<Term<'_>, ParseError> {
    let mut reader = Reader { source, rest: source };
    let term = reader.term(0)?;
    reader.expect(".")?;
    if reader.rest.trim().is_empty() {
        Ok(term)
    } else {
        Err(reader.error("expected the end of the selector"))
    }
}

struct Reader<'a> {
    source: &'a str,
    rest: &'a str,
}

impl<'a> Reader<'a> {
    fn term(&mut self, depth: usize) -> Result<Term<'a>, ParseError> {
        if depth > JMS_DEPTH_MAX {
            return Err(self.error(format!("a selector can be nested at most {JMS_DEPTH_MAX} levels deep")));
        }
        self.rest = self.rest.trim_start();
        let start = self.position();
        let kind = if self.accept("{") {
            TermKind::Tuple(self.elements("}", depth)?)
        } else if self.accept("[") {
            TermKind::List(self.elements("]", depth)?)
        } else {
            self.scalar()?
        };
        Ok(Term { kind, start })
    }

    fn elements(&mut self, end: &str, depth: usize) -> Result<Vec<Term<'a>>, ParseError> {
        let mut elements = Vec::new();
        while !self.accept(end) {
            if !elements.is_empty() {
                self.expect(",")?;
            }
            elements.push(self.term(depth + 1)?);
        }
        Ok(elements)
    }

    fn scalar(&mut self) -> Result<TermKind<'a>, ParseError> {
        if self.accept("<<") {
            let text = if self.accept("\"") { self.string()? } else { String::new() };
            self.expect(">>").map(|()| TermKind::Binary(text))
        } else if self.accept("'") {
            let name = self.take_while(|character| character != '\'');
            self.expect("'").map(|()| TermKind::Atom(name))
        } else if self.rest.starts_with(|first: char| first.is_ascii_lowercase()) {
            Ok(TermKind::Atom(self.take_while(|next| next.is_ascii_alphanumeric() || next == '_')))
        } else {
            let start = self.position();
            let text = self.take_while(|next| next.is_ascii_digit() || "+-.eE".contains(next));
            let number = Number::parse(text).map(TermKind::Number);
            number.ok_or_else(|| ParseError::new(self.source, start, "expected an Erlang term"))
        }
    }

    /// Reads up to the closing quote. The client escapes only quotes and backslashes.
    fn string(&mut self) -> Result<String, ParseError> {
        let (mut text, mut characters) = (String::new(), self.rest.chars());
        while let Some(character) = characters.next() {
            match character {
                '"' => {
                    self.rest = characters.as_str();
                    return Ok(text);
                }
                '\\' => text.extend(characters.next()),
                _ => text.push(character),
            }
        }
        Err(self.error("the closing \" is missing"))
    }

    fn take_while(&mut self, accepts: impl Fn(char) -> bool) -> &'a str {
        let taken;
        (taken, self.rest) = self.rest.split_at(crate::lexer::prefix_length(self.rest, accepts));
        taken
    }

    fn accept(&mut self, symbol: &str) -> bool {
        self.rest.trim_start().strip_prefix(symbol).map(|rest| self.rest = rest).is_some()
    }

    fn expect(&mut self, symbol: &str) -> Result<(), ParseError> {
        if self.accept(symbol) { Ok(()) } else { Err(self.error(format!("expected {symbol}"))) }
    }

    fn position(&self) -> usize {
        self.source.len() - self.rest.len()
    }

    fn error(&self, reason: impl Into<String>) -> ParseError {
        ParseError::new(self.source, self.position(), reason)
    }
}
