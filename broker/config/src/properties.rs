//! Reads the files of a node's configuration. An error is the reason, without the path.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use regex::{Captures, Regex};
use wire_properties::{Property, parse};
use wire_text::{Text, trim_value};

/// The maximum size of a configuration file, or of a file that holds a secret.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Reads and parses a properties file.
pub(crate) fn read(path: &Path) -> Result<Vec<Property>, String> {
    parse(&read_text(path)?).map_err(|error| error.to_string())
}

/// Reads a file whose format has comments, for its parser to check.
pub(crate) fn read_text(path: &Path) -> Result<Text<'static>, String> {
    Text::read(path, FILE_BYTES_MAX).map_err(|error| error.to_string())
}

/// Reads a file that holds one value, without trailing blanks and line breaks.
pub(crate) fn read_secret(path: &Path) -> Result<String, String> {
    let text = wire_text::read_to_string(path, FILE_BYTES_MAX).map_err(|error| error.to_string())?;
    Ok(trim_value(&text).to_owned())
}

/// Reads a file again without decoding it, to find out what version 0.1.0 made of it. Returns `None` for a pipe, which
/// cannot be read twice.
pub(crate) fn read_undecoded(path: &Path) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    path.is_file().then(|| File::open(path))?.ok()?.take(FILE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

/// Returns the unchecked text, in which every line ends in LF. Otherwise a comment that ends in CR would hide the rest.
pub(crate) fn with_line_feeds(text: &Text<'_>) -> String {
    text.unchecked().replace("\r\n", "\n").replace('\r', "\n")
}

/// Removes the comments outside of strings, which are both given as regular expressions, and checks what remains. Lines
/// keep their numbers.
pub(crate) fn without_comments(text: &Text<'_>, string: &str, comment: &str) -> Result<String, String> {
    let either = Regex::new(&format!("({string})|{comment}")).map_err(|error| error.to_string())?;
    let lines = with_line_feeds(text);
    let code = either.replace_all(&lines, |found: &Captures<'_>| match found.get(1) {
        Some(string) => string.as_str().to_owned(),
        None => found[0].matches('\n').collect(),
    });
    text.check(1, &code).map_err(|error| error.to_string())?;
    Ok(code.into_owned())
}

/// Returns `path` itself, or the files in it in name order if it is a directory. Subdirectories and hidden files,
/// which Kubernetes adds to a mounted volume, are left out.
///
/// # Errors
/// Fails if `path` does not exist or cannot be listed.
pub fn files_at(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !path.metadata()?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in path.read_dir()? {
        let entry = entry?;
        if !entry.file_name().to_string_lossy().starts_with('.') && !entry.path().is_dir() {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}
