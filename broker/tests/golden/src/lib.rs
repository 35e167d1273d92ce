//! Compares stored formats and the messages between nodes with recorded bytes, and generated pages with their files.
//!
//! The layout of an rkyv archive follows the declaration of its type, so reordering variants, adding a field or
//! adding a larger variant changes a format without a compiler error. [`assert_variants!`] and [`assert_bytes!`] make
//! that a test failure.
//!
//! The recorded formats are frozen. `UPDATE_GOLDEN=1` therefore adds lines to a file, but never changes or
//! removes one.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "tests should panic on unexpected errors")]

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use rkyv::api::high::{HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::BoxedError;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Serialize};

const UPDATE_PAGES: &str =
    "UPDATE_DOCS=1 cargo test --workspace --lib --bin loadgen --test tidy page_is_up_to_date";

/// Checks the archives of an enum against the file `golden/NAME.txt` of the calling crate.
///
/// The arguments are `NAME` and an array with at least one value of every variant.
#[macro_export]
macro_rules! assert_variants {
    ($name:literal, $values:expr $(,)?) => {
        $crate::assert_variants(concat!(env!("CARGO_MANIFEST_DIR"), "/golden/", $name, ".txt"), &$values)
    };
}

/// Checks byte strings against the file `golden/NAME.txt` of the calling crate.
///
/// The arguments are `NAME` and the encoded values. [`archive`] encodes a value with rkyv.
#[macro_export]
macro_rules! assert_bytes {
    ($name:literal, $values:expr $(,)?) => {
        $crate::assert_bytes(concat!(env!("CARGO_MANIFEST_DIR"), "/golden/", $name, ".txt"), $values)
    };
}

/// Returns the rkyv archive of a value.
pub fn archive<T>(value: &T) -> Vec<u8>
where
    T: for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, BoxedError>>,
{
    rkyv::to_bytes::<BoxedError>(value).unwrap().into_vec()
}

/// Implements [`assert_bytes!`]. Each line of the file has a value in hexadecimal.
pub fn assert_bytes(path: &str, values: impl IntoIterator<Item: AsRef<[u8]>>) {
    let mut text = String::new();
    values.into_iter().for_each(|value| push_line(&mut text, value.as_ref()));
    assert_file(path, &text);
}

/// Implements [`assert_variants!`]. Each line of the file has a variant's index and an archive in hexadecimal.
pub fn assert_variants<T>(path: &str, values: &[T])
where
    T: Archive + for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, BoxedError>>,
    T::Archived: for<'a> CheckBytes<HighValidator<'a, BoxedError>>,
{
    let root_bytes = size_of::<T::Archived>();
    let (mut text, mut tags) = (String::new(), BTreeSet::new());
    for archive in values.iter().map(archive) {
        // An archive ends with its root, and an enum starts with its tag.
        let tag = archive[archive.len() - root_bytes];
        tags.insert(tag);
        write!(text, "{tag} ").unwrap();
        push_line(&mut text, &archive);
    }

    let variants = (0..=u8::MAX).find(|tag| !tags.contains(tag)).unwrap();
    let mut next_variant: AlignedVec = AlignedVec::new();
    next_variant.resize(root_bytes, 0);
    next_variant[0] = variants;
    let is_complete = rkyv::access::<T::Archived, BoxedError>(&next_variant)
        .is_err_and(|error| error.to_string().contains(&format!("invalid discriminant '{variants}'")));
    assert!(is_complete, "{path}: there is no value of variant {variants}");
    assert_file(path, &text);
}

/// Returns the text of a page, or nothing if it does not exist. `path` is relative to the workspace root.
pub fn read_page(path: &str) -> String {
    fs::read_to_string(in_workspace(path)).unwrap_or_default()
}

/// Checks that a generated page has this text. With `UPDATE_DOCS=1`, writes the page first.
///
/// The name of the calling test must end in `page_is_up_to_date`, so that one command updates all pages.
pub fn assert_page(path: &str, text: &str) {
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(in_workspace(path), text).unwrap();
    }
    let is_current = read_page(path) == text;
    assert!(is_current, "{path} is out of date; run: {UPDATE_PAGES}");
}

fn in_workspace(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(path)
}

fn push_line(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        write!(text, "{byte:02x}").unwrap();
    }
    text.push('\n');
}

fn assert_file(path: &str, text: &str) {
    let recorded = fs::read_to_string(path).unwrap_or_default();
    if let Some(line) = first_lost_line(&recorded, text) {
        panic!(
            "{path}:{line}: a frozen format has changed; see the compatibility rules in CONTRIBUTING.md. The \
             bytes are now:\n{text}"
        );
    }
    if text != recorded {
        assert!(
            std::env::var_os("UPDATE_GOLDEN").is_some(),
            "{path} lacks new values; run with UPDATE_GOLDEN=1"
        );
        fs::create_dir_all(Path::new(path).parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
}

/// Returns the number of the first line of `recorded` that `text` has changed, moved or removed.
fn first_lost_line(recorded: &str, text: &str) -> Option<usize> {
    let mut lines = text.lines();
    recorded.lines().position(|old| !lines.any(|new| new == old)).map(|index| index + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_file_can_only_gain_lines() {
        let texts = ["a\nb", "x\na\ny\nb\nz", "a", "a\nc", "b\na", "b"];
        let lost = texts.map(|text| first_lost_line("a\nb", text));
        assert_eq!(lost, [None, None, Some(2), Some(2), Some(2), Some(1)]);
    }
}
