//! Reads properties files, and files that hold a secret.
//!
//! A file is read as UTF-8, or as ISO 8859-1, which Kafka always uses, if it is not valid UTF-8.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use wire_properties::{Property, parse};

/// The maximum size of a properties file, or of a file that holds a secret.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Reads and parses a properties file. The error is the reason, without the path.
pub(crate) fn read(path: &Path) -> Result<Vec<Property>, String> {
    parse(&read_text(path)?).map_err(|error| error.to_string())
}

/// Reads a file that holds one value, without the line break that editors append. The error is the reason,
/// without the path.
pub(crate) fn read_secret(path: &Path) -> Result<String, String> {
    Ok(read_text(path)?.trim_end_matches(['\r', '\n']).to_owned())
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

fn read_text(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| error.to_string())? as u64 > FILE_BYTES_MAX {
        return Err(format!("the file is larger than {FILE_BYTES_MAX} bytes"));
    }
    Ok(String::from_utf8(bytes)
        .unwrap_or_else(|error| error.as_bytes().iter().copied().map(char::from).collect()))
}
