//! Reads versioned JSON files. A file with an unknown `format` version is rejected rather than interpreted.

use std::path::Path;

use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::error::ReportError;
use crate::limits::FILE_BYTES_MAX;

/// Describes a kind of input file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileKind {
    /// The name used in error messages, such as "run file" or "profile".
    pub(crate) name: &'static str,
    /// The expected value of the `kind` field. Run files have no such field.
    pub(crate) kind: Option<&'static str>,
    /// The supported `format` version.
    pub(crate) format: u64,
}

impl FileKind {
    /// Reads and parses the file at `path`.
    pub(crate) fn read<T: DeserializeOwned>(self, path: &Path) -> Result<T, ReportError> {
        let text = wire_text::read_to_string(path, FILE_BYTES_MAX)
            .map_err(|cause| ReportError::reading(path, cause))?;
        self.parse(path, &text)
    }

    /// Parses file contents. `path` is used only in error messages.
    pub(crate) fn parse<T: DeserializeOwned>(self, path: &Path, text: &str) -> Result<T, ReportError> {
        let parse_error = |cause| ReportError::Parse { path: path.to_owned(), expected: self.name, cause };
        let value: Value = serde_json::from_str(text).map_err(parse_error)?;
        let kind = |found: String| ReportError::Kind { path: path.to_owned(), expected: self.name, found };
        match (self.kind, value.get("kind").and_then(Value::as_str)) {
            (Some(expected), Some(found)) if expected == found => {}
            (None, None) => {}
            (_, Some(found)) => return Err(kind(format!("its `kind` is \"{found}\""))),
            (Some(expected), None) => return Err(kind(format!("it has no `kind` of \"{expected}\""))),
        }
        match value.get("format") {
            Some(Value::Number(found)) if found.as_u64() == Some(self.format) => {}
            Some(found) => {
                return Err(ReportError::Format {
                    path: path.to_owned(),
                    expected: self.name,
                    found: found.to_string(),
                    known: self.format,
                });
            }
            None => return Err(kind("it has no `format`".to_owned())),
        }
        serde_json::from_value(value).map_err(parse_error)
    }
}

#[cfg(test)]
mod tests {
    use serde_derive::Deserialize;

    use super::*;

    #[derive(Debug, Deserialize)]
    struct Thing {
        size: u64,
    }

    const RUN: FileKind = FileKind { name: "run file", kind: None, format: 1 };
    const PROFILE: FileKind = FileKind { name: "profile", kind: Some("profile"), format: 3 };

    fn read(kind: FileKind, text: &str) -> Result<Thing, String> {
        kind.parse(Path::new("some.json"), text).map_err(|error: ReportError| error.to_string())
    }

    #[test]
    fn reads_known_format_and_ignores_unknown_fields() {
        assert_eq!(read(RUN, r#"{"format": 1, "size": 7, "new": []}"#).unwrap().size, 7);
        assert_eq!(read(PROFILE, r#"{"kind": "profile", "format": 3, "size": 8}"#).unwrap().size, 8);
    }

    #[test]
    fn unknown_format_error_names_both_versions() {
        let message = read(RUN, r#"{"format": 2, "size": 7}"#).unwrap_err();
        assert!(message.contains("some.json has format 2") && message.contains("of format 1"), "{message}");
        let message = read(RUN, r#"{"format": "1", "size": 7}"#).unwrap_err();
        assert!(message.contains("format \"1\""), "{message}");
    }

    #[test]
    fn files_of_another_kind_are_rejected() {
        for (kind, text, part) in [
            (RUN, r#"{"size": 7}"#, "no `format`"),
            (RUN, r#"{"kind": "profile", "format": 1, "size": 7}"#, "its `kind` is \"profile\""),
            (PROFILE, r#"{"format": 3, "size": 7}"#, "no `kind` of \"profile\""),
            (RUN, r#"{"format": 1}"#, "missing field `size`"),
            (RUN, "produce 7", "some.json is not a valid run file"),
        ] {
            let message = read(kind, text).unwrap_err();
            assert!(message.contains(part), "{text}: {message}");
        }
    }
}
