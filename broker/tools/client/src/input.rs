//! Reads a document from a file or from standard input.

use std::io;
use std::path::Path;

use wire_text::Text;

use crate::error::CliError;

/// The maximum size of a document.
const DOCUMENT_BYTES_MAX: u64 = 1 << 30;

/// Reads `file`, or else standard input, as text in a format without comments.
pub fn read_text(file: Option<&Path>) -> Result<String, CliError> {
    let text = match file {
        Some(file) => Text::read(file, DOCUMENT_BYTES_MAX),
        None => Text::read_from(io::stdin(), DOCUMENT_BYTES_MAX),
    };
    text.and_then(|text| Ok(text.checked()?.into_owned()))
        .map_err(CliError::for_file(file.unwrap_or(Path::new("standard input"))))
}
