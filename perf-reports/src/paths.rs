//! Expands file name patterns that the shell did not expand.

use std::fs;
use std::path::{Path, PathBuf};

use crate::error::ReportError;

/// Expands a `*` in the last component of each pattern to the matching files, sorted by name. Other paths are
/// returned unchanged.
pub(crate) fn expand(patterns: &[PathBuf]) -> Result<Vec<PathBuf>, ReportError> {
    let mut paths = Vec::new();
    for pattern in patterns {
        let name = pattern.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        if !name.contains('*') || pattern.exists() {
            paths.push(pattern.clone());
            continue;
        }
        let dir = pattern.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let matching: Vec<PathBuf> = files(dir)?
            .into_iter()
            .filter(|path| file_name(path).is_some_and(|found| matches(&name, found)))
            .collect();
        if matching.is_empty() {
            return Err(ReportError::invalid_input(format!("no file matches {}", pattern.display())));
        }
        paths.extend(matching);
    }
    Ok(paths)
}

/// Returns the JSON files in a directory, sorted by name.
pub(crate) fn json_files(dir: &Path) -> Result<Vec<PathBuf>, ReportError> {
    let paths = files(dir)?;
    Ok(paths
        .into_iter()
        .filter(|path| path.extension().is_some_and(|extension| extension == "json"))
        .collect())
}

fn files(dir: &Path) -> Result<Vec<PathBuf>, ReportError> {
    let failed = |cause| ReportError::reading(dir, cause);
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        if path.is_file() {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

fn file_name(path: &Path) -> Option<&str> {
    path.file_name()?.to_str()
}

/// Returns whether `name` matches `pattern`, in which `*` matches any substring.
fn matches(pattern: &str, name: &str) -> bool {
    let mut parts = pattern.split('*');
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = name.strip_prefix(first) else { return false };
    let parts: Vec<&str> = parts.collect();
    let Some((last, between)) = parts.split_last() else { return rest.is_empty() };
    for part in between {
        let Some(index) = rest.find(part) else { return false };
        rest = &rest[index + part.len()..];
    }
    rest.len() >= last.len() && rest.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn star_matches_any_substring() {
        for (pattern, name, expected) in [
            ("a*.json", "a1.json", true),
            ("a*.json", "b1.json", false),
            ("*", "x", true),
            ("a*b*c", "a-b-b-c", true),
            ("a*b*c", "a-c", false),
            ("ab*ba", "aba", false),
            ("a", "ab", false),
        ] {
            assert_eq!(matches(pattern, name), expected, "{pattern} {name}");
        }
    }

    #[test]
    fn pattern_expands_to_sorted_matches() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["r2.json", "r1.json", "r.txt"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        let found = expand(&[dir.path().join("r*.json")]).unwrap();
        assert_eq!(found, [dir.path().join("r1.json"), dir.path().join("r2.json")]);
        let message = expand(&[dir.path().join("q*.json")]).unwrap_err().to_string();
        assert!(message.starts_with("no file matches"), "{message}");
        assert_eq!(json_files(dir.path()).unwrap().len(), 2);
    }
}
