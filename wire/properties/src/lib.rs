//! Parser for Java properties files, following `java.util.Properties.load`.
//!
//! Lines end in LF, CR or CRLF. A line whose first non-blank character is `#` or `!` is a comment. A trailing
//! backslash continues the entry on the next line, whose leading whitespace is dropped. The key ends at the
//! first unescaped `=`, `:` or whitespace. `\t`, `\n`, `\r`, `\f` and `\uXXXX` have their Java meaning, and
//! any other escaped character stands for itself.
//!
//! Brokers and clients are both configured in this format. [`jaas`] parses the value of `sasl.jaas.config`.
#![forbid(unsafe_code)]

pub mod jaas;

pub use wire_text::{Text, TextError};

/// One key-value entry. If a key appears more than once, the last entry wins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Property {
    /// The unescaped key.
    pub key: String,
    /// The unescaped value, which may be empty.
    pub value: String,
    /// One-based number of the line on which the entry starts.
    pub line: usize,
}

/// An entry that cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// A malformed `\uXXXX` escape.
    #[error("line {line}: \\u must be followed by four hexadecimal digits that form a valid character")]
    BadEscape {
        /// One-based number of the line on which the entry starts.
        line: usize,
    },
    /// A key or a value that is not valid text.
    #[error(transparent)]
    Text(#[from] TextError),
}

/// Parses a properties file and returns its entries in file order.
pub fn parse(text: &Text<'_>) -> Result<Vec<Property>, ParseError> {
    logical_lines(text)?.into_iter().map(|(line, entry)| split(&entry, line)).collect()
}

/// Joins continuation lines and drops comments and blank lines. Returns each entry with its line number.
fn logical_lines(text: &Text<'_>) -> Result<Vec<(usize, String)>, TextError> {
    let lines = text.unchecked().replace("\r\n", "\n").replace('\r', "\n");
    let mut entries: Vec<(usize, String)> = Vec::new();
    let mut continued: Option<(usize, String)> = None;
    for (index, line) in lines.split('\n').enumerate() {
        let line = line.trim_start_matches([' ', '\t', '\x0c']);
        let (number, mut entry) = match continued.take() {
            Some(joined) => joined,
            None if line.is_empty() || line.starts_with(['#', '!']) => continue,
            None => (index + 1, String::new()),
        };
        text.check(index + 1, line)?;
        entry.push_str(line);
        let slashes = line.len() - line.trim_end_matches('\\').len();
        if slashes % 2 == 1 {
            entry.pop();
            continued = Some((number, entry));
        } else {
            entries.push((number, entry));
        }
    }
    entries.extend(continued.filter(|(_, entry)| !entry.is_empty()));
    Ok(entries)
}

fn split(entry: &str, line: usize) -> Result<Property, ParseError> {
    let blank = |c: char| matches!(c, ' ' | '\t' | '\x0c');
    let mut escaped = false;
    let end = entry.char_indices().find(|&(_, c)| {
        let ends = !escaped && (matches!(c, '=' | ':') || blank(c));
        escaped = c == '\\' && !escaped;
        ends
    });
    let end = end.map_or(entry.len(), |(index, _)| index);
    let rest = entry[end..].trim_start_matches(blank);
    let rest = rest.strip_prefix(['=', ':']).unwrap_or(rest).trim_start_matches(blank);
    Ok(Property { key: unescape(&entry[..end], line)?, value: unescape(rest, line)?, line })
}

fn unescape(text: &str, line: usize) -> Result<String, ParseError> {
    let mut unescaped = String::with_capacity(text.len());
    let mut characters = text.chars();
    while let Some(c) = characters.next() {
        if c != '\\' {
            unescaped.push(c);
            continue;
        }
        match characters.next() {
            Some('t') => unescaped.push('\t'),
            Some('n') => unescaped.push('\n'),
            Some('r') => unescaped.push('\r'),
            Some('f') => unescaped.push('\x0c'),
            Some('u') => {
                let digits: String = characters.by_ref().take(4).collect();
                let hexadecimal = digits.len() == 4 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
                let code = u32::from_str_radix(&digits, 16).ok().filter(|_| hexadecimal);
                unescaped.push(code.and_then(char::from_u32).ok_or(ParseError::BadEscape { line })?);
            }
            Some(other) => unescaped.push(other),
            None => {}
        }
    }
    Ok(unescaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Vec<Property>, ParseError> {
        super::parse(&Text::decode(text.as_bytes()))
    }

    fn pairs(text: &str) -> Vec<(String, String)> {
        parse(text).unwrap().into_iter().map(|property| (property.key, property.value)).collect()
    }

    #[test]
    fn separators_comments_and_whitespace_match_java() {
        let text = "# comment\n! comment\n\n  a=1\r\nb : 2\rc 3\nd\ne = x = y \nf=";
        let expected = [("a", "1"), ("b", "2"), ("c", "3"), ("d", ""), ("e", "x = y "), ("f", "")];
        assert_eq!(pairs(text), expected.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }

    #[test]
    fn backslash_continues_lines_and_escapes_characters() {
        assert_eq!(pairs("a=1,\\\n   2,\\\n\t3\nb=4")[0].1, "1,2,3");
        assert_eq!(pairs("a\\=b\\:c\\ d=e\\\\")[0], ("a=b:c d".to_owned(), "e\\".to_owned()));
        assert_eq!(pairs("a=\\u00e4\\t\\q")[0].1, "ä\tq");
        assert_eq!(pairs("a=1\\"), vec![("a".to_owned(), "1".to_owned())]);
    }

    #[test]
    fn comments_do_not_continue_and_continuations_are_not_comments() {
        assert_eq!(pairs("# no \\\na=1"), vec![("a".to_owned(), "1".to_owned())]);
        assert_eq!(pairs("a=1\\\n#2"), vec![("a".to_owned(), "1#2".to_owned())]);
    }

    #[test]
    fn undecodable_byte_is_harmless_only_in_a_comment() {
        let parse = |bytes| super::parse(&Text::decode(bytes)).map_err(|error| error.to_string());
        assert_eq!(parse(b"# Z\xfcrich\na=\\u0000").unwrap()[0].value, "\0");
        assert!(parse(b"# \xfc\ra=1,\\\r Z\xfcrich").unwrap_err().starts_with("line 3 is not valid UTF-8"));
        assert!(parse(b"#\0\n\0a\0=\0").unwrap_err().contains("NUL"));
    }

    #[test]
    fn bad_escape_reports_its_line() {
        assert_eq!(parse("a=1\nb=\\u12"), Err(ParseError::BadEscape { line: 2 }));
        assert_eq!(parse("b=\\ud800"), Err(ParseError::BadEscape { line: 1 }));
        assert_eq!(parse("b=\\u+123"), Err(ParseError::BadEscape { line: 1 }));
    }
}
