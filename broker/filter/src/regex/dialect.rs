//! Rewrites the syntax of PCRE and RE2 that the Rust parsers reject or read differently.
//!
//! Everything else is copied, including errors, which are left to the parser.

use super::budget::{RegexError, check_length};

const HORIZONTAL_SPACE: &str = r"\t\x20";
const VERTICAL_SPACE: &str = r"\n-\r";

/// The syntax in which a client writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialect {
    /// RabbitMQ's syntax.
    Pcre,
    /// Kafka's syntax.
    Re2,
}

/// Compiles `source`, or its translation from PCRE if it is malformed as it stands.
pub(super) fn or_as_pcre<T>(
    source: &str,
    mut compile: impl FnMut(&str) -> Result<T, RegexError>,
) -> Result<T, RegexError> {
    check_length(source)?;
    match compile(source) {
        Err(RegexError::Syntax(_)) => compile(&translate(source, Dialect::Pcre)),
        result => result,
    }
}

/// Returns an equivalent expression in the syntax of `regex` and `fancy-regex`.
pub(super) fn translate(source: &str, dialect: Dialect) -> String {
    let unquoted = expand_quotes(source);
    let mut translator = Translator { rest: &unquoted, output: String::new(), dialect };
    translator.expression();
    translator.output
}

/// Replaces `\Q…\E` by escaped characters.
fn expand_quotes(source: &str) -> String {
    let (mut output, mut characters) = (String::new(), source.chars());
    while let Some(first) = characters.next() {
        let escaped = if first == '\\' { characters.next() } else { None };
        if escaped == Some('Q') {
            let (quoted, rest) = characters.as_str().split_once(r"\E").unwrap_or((characters.as_str(), ""));
            output.extend(quoted.chars().map(literal));
            characters = rest.chars();
        } else {
            output.extend([first].into_iter().chain(escaped));
        }
    }
    output
}

/// Returns a form of `character` that has no special meaning anywhere.
fn literal(character: char) -> String {
    if character.is_ascii() { hex(character.into()) } else { character.into() }
}

fn hex(code: u32) -> String {
    if code <= 0xFF { format!(r"\x{code:02X}") } else { format!(r"\x{{{code:X}}}") }
}

struct Translator<'a> {
    rest: &'a str,
    output: String,
    dialect: Dialect,
}

impl<'a> Translator<'a> {
    fn expression(&mut self) {
        let mut has_comments = false;
        while let Some(character) = self.next() {
            if let Some(flags) = self.rest.strip_prefix('?').filter(|_| character == '(') {
                has_comments |= flags.trim_start_matches(['i', 'm', 's', 'U']).starts_with('x');
            }
            let text = match character {
                '\\' => self.escape(false),
                '#' if has_comments => format!("#{}", self.take_through("\n")),
                '[' => self.class(),
                '{' if !self.is_at_count() => literal('{'),
                '(' if self.dialect == Dialect::Pcre && self.accept("?R)") => r"\g<0>".to_owned(),
                '(' if self.rest.starts_with("?#") => format!("({}", self.take_through(")")),
                _ => character.into(),
            };
            self.output += &text;
        }
    }

    /// Translates a class, after its `[`. Classes neither nest nor have set operators in PCRE and RE2.
    fn class(&mut self) -> String {
        let mut class = String::from(if self.accept("^") { "[^" } else { "[" });
        while !self.rest.is_empty() {
            let is_set = self.is_at_set();
            class += &self.class_member();
            if !is_set && !self.rest.starts_with("-]") && self.accept("-") {
                class += if self.is_at_set() { r"\-" } else { "-" };
                class += &self.class_member();
            }
            if self.accept("]") {
                return class + "]";
            }
        }
        class
    }

    fn class_member(&mut self) -> String {
        if self.rest.starts_with('[') && self.is_at_set() {
            return self.take_through(":]").to_owned();
        }
        if self.accept(r"\") { self.escape(true) } else { self.next().map(literal).unwrap_or_default() }
    }

    /// Translates an escape sequence, after its backslash.
    fn escape(&mut self, is_in_class: bool) -> String {
        let is_pcre = self.dialect == Dialect::Pcre;
        let octal_digits = self.rest.chars().take(3).take_while(|digit| digit.is_digit(8)).count();
        let is_backreference = is_pcre && !is_in_class && octal_digits < 3;
        if self.rest.starts_with('0') || octal_digits > 0 && !is_backreference {
            let (digits, rest) = self.rest.split_at(octal_digits);
            self.rest = rest;
            return hex(digits.bytes().fold(0, |code, digit| code * 8 + u32::from(digit - b'0')));
        }
        let Some(letter) = self.next() else { return r"\".to_owned() };
        let has_braces = self.rest.starts_with('{');
        match letter {
            '<' | '>' => literal(letter),
            'p' | 'P' | 'x' if has_braces => format!(r"\{letter}{}", self.take_through("}")),
            'p' | 'P' => ['\\', letter].into_iter().chain(self.next()).collect(),
            'x' => {
                let length = self.rest.bytes().take(2).take_while(u8::is_ascii_hexdigit).count();
                let (digits, rest) = self.rest.split_at(length);
                self.rest = rest;
                format!(r"\x{digits:0>2}")
            }
            'g' | 'k' if has_braces => {
                format!(r"\k{}", self.take_through("}").replace('{', "<").replace('}', ">"))
            }
            'h' if is_pcre => format!("[{HORIZONTAL_SPACE}]"),
            'H' if is_pcre => format!("[^{HORIZONTAL_SPACE}]"),
            'v' if is_pcre => format!("[{VERTICAL_SPACE}]"),
            'V' if is_pcre => format!("[^{VERTICAL_SPACE}]"),
            _ => format!(r"\{letter}"),
        }
    }

    /// Returns whether a set of characters follows, such as `\w` or `[:alpha:]`. A hyphen next to one is literal.
    fn is_at_set(&self) -> bool {
        if let Some(name) = self.rest.strip_prefix("[:") {
            return name
                .trim_start_matches(|next: char| next.is_ascii_lowercase() || next == '^')
                .starts_with(":]");
        }
        let letters = if self.dialect == Dialect::Pcre { "dDsSwWpPhHvV" } else { "dDsSwWpP" };
        self.rest.strip_prefix('\\').is_some_and(|rest| rest.starts_with(|letter| letters.contains(letter)))
    }

    /// Returns whether `n}`, `n,}` or `n,m}` follows.
    fn is_at_count(&self) -> bool {
        let is_digit = |next: char| next.is_ascii_digit();
        let rest = self.rest.trim_start_matches(is_digit);
        rest.len() < self.rest.len()
            && rest.strip_prefix(',').unwrap_or(rest).trim_start_matches(is_digit).starts_with('}')
    }

    fn next(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    fn accept(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).inspect(|rest| self.rest = rest).is_some()
    }

    /// Consumes the text up to and including `end`, or all of it.
    fn take_through(&mut self, end: &str) -> &'a str {
        let (taken, rest) =
            self.rest.split_at(self.rest.find(end).map_or(self.rest.len(), |at| at + end.len()));
        self.rest = rest;
        taken
    }
}
