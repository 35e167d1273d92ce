//! The `--format` template of `corelane consume`: literal text with placeholders for record fields.

use std::io::{self, Write};

use broker_client::error::CliError;
use wire::kafka::record::Record;

/// A parsed format string.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Format {
    parts: Vec<Part>,
    /// The text printed for a null key or value.
    null: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Text(Vec<u8>),
    Topic,
    Partition,
    Offset,
    Key,
    Value,
    Timestamp,
    Headers,
    DeliveryCount,
}

impl Format {
    /// Parses a format string.
    pub(crate) fn parse(text: &str, null: &str) -> Result<Self, CliError> {
        let mut parts = Vec::new();
        let mut literal = Vec::new();
        let mut characters = text.chars();
        while let Some(c) = characters.next() {
            let part = match (c, c == '%' || c == '\\') {
                (_, false) => {
                    literal.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                    continue;
                }
                ('%', _) => placeholder(characters.next())?,
                _ => Part::Text(vec![escape(characters.next())?]),
            };
            match part {
                Part::Text(bytes) => literal.extend(bytes),
                part => {
                    parts.push(Part::Text(std::mem::take(&mut literal)));
                    parts.push(part);
                }
            }
        }
        parts.push(Part::Text(literal));
        Ok(Self { parts, null: null.to_owned() })
    }

    /// Prints one record. Only a share group member knows its `delivery_count`.
    pub(crate) fn print(
        &self,
        out: &mut impl Write,
        topic: &str,
        partition: i32,
        record: &Record,
        delivery_count: Option<i16>,
    ) -> io::Result<()> {
        let null = self.null.as_bytes();
        for part in &self.parts {
            match part {
                Part::Text(text) => out.write_all(text)?,
                Part::Topic => out.write_all(topic.as_bytes())?,
                Part::Partition => write!(out, "{partition}")?,
                Part::Offset => write!(out, "{}", record.offset)?,
                Part::Key => out.write_all(record.key.as_deref().unwrap_or(null))?,
                Part::Value => out.write_all(record.value.as_deref().unwrap_or(null))?,
                Part::Timestamp => write!(out, "{}", record.timestamp)?,
                Part::DeliveryCount => match delivery_count {
                    Some(count) => write!(out, "{count}")?,
                    None => out.write_all(null)?,
                },
                Part::Headers => {
                    for (index, header) in record.headers.iter().enumerate() {
                        out.write_all(if index == 0 { b"" } else { b"," })?;
                        out.write_all(&header.key)?;
                        out.write_all(b"=")?;
                        out.write_all(header.value.as_deref().unwrap_or_default())?;
                    }
                }
            }
        }
        Ok(())
    }
}

fn placeholder(letter: Option<char>) -> Result<Part, CliError> {
    Ok(match letter {
        Some('t') => Part::Topic,
        Some('p') => Part::Partition,
        Some('o') => Part::Offset,
        Some('k') => Part::Key,
        Some('v' | 's') => Part::Value,
        Some('T' | 'd') => Part::Timestamp,
        Some('h') => Part::Headers,
        Some('D') => Part::DeliveryCount,
        Some('%') => Part::Text(b"%".to_vec()),
        other => {
            let shown = other.map_or_else(String::new, String::from);
            return Err(CliError::Usage(format!(
                "--format: unknown placeholder %{shown}; expected one of %v %k %t %p %o %T %h %D %%"
            )));
        }
    })
}

fn escape(letter: Option<char>) -> Result<u8, CliError> {
    match letter {
        Some('n') => Ok(b'\n'),
        Some('t') => Ok(b'\t'),
        Some('r') => Ok(b'\r'),
        Some('0') => Ok(0),
        Some('\\') => Ok(b'\\'),
        _ => Err(CliError::Usage(
            "--format: a backslash must be followed by n, t, r, 0 or another backslash".to_owned(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use wire::kafka::record::Headers;

    use super::*;

    #[test]
    fn expands_placeholders_and_escapes() {
        let record = Record {
            offset: 7,
            timestamp: 9,
            key: None,
            value: Some("ä%v".into()),
            headers: Headers::default(),
        };
        let mut out = Vec::new();
        Format::parse("%t[%p]@%o %k=%v (%T) %h%%\\t\\\\\\n", "-")
            .unwrap()
            .print(&mut out, "t", 3, &record, None)
            .unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), "t[3]@7 -=ä%v (9) %\t\\\n");
        for bad in ["%x", "%", "\\", "\\q"] {
            assert!(Format::parse(bad, "").is_err());
        }
    }
}
