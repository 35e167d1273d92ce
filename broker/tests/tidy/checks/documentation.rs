//! Checks the length of the README, and that the documentation follows the layout of the code.

use super::{FILES, SOURCE_DIRS, crate_dirs, crate_sources, has_extension, read, root};

const README_WORDS_MAX: usize = 1_000;

#[test]
fn readme_is_within_word_limit() {
    let words = read("README.md").split_whitespace().count();
    assert!(words <= README_WORDS_MAX, "README.md has {words} words; move details to docs/");
}

#[test]
fn code_map_lists_every_crate() {
    let map = read("ARCHITECTURE.md");
    for dir in crate_dirs(&crate_sources()) {
        let is_test_code = dir.contains("/tests/") || dir.contains("/benches/");
        let is_listed =
            [format!("| `{dir}/` |"), format!("| `{dir}/src/` |")].iter().any(|row| map.contains(row));
        assert!(is_test_code || is_listed, "the code map in ARCHITECTURE.md lacks {dir}/");
    }
}

/// Returns whether a code span names a Rust file, or anything below a top-level directory.
fn is_source_path(span: &str) -> bool {
    let is_plain = span.chars().all(|char| char.is_ascii_alphanumeric() || "/._-".contains(char));
    let is_rooted = span.split_once('/').is_some_and(|(first, _)| SOURCE_DIRS.contains(&first));
    is_plain && (is_rooted || has_extension(span, "rs"))
}

#[test]
fn source_paths_in_pages_and_comments_exist() {
    let (mut named, mut missing) = (0, Vec::new());
    let files = FILES.iter().map(String::as_str).chain(["README.md", "CONTRIBUTING.md", "SECURITY.md"]);
    for file in files.filter(|file| has_extension(file, "md") || has_extension(file, "rs")) {
        let (text, is_page) = (read(file), has_extension(file, "md"));
        let prose = text.lines().filter(|line| is_page || line.trim_start().starts_with("//"));
        for path in
            prose.flat_map(|line| line.split('`').skip(1).step_by(2)).filter(|span| is_source_path(span))
        {
            named += 1;
            // A path may be relative to a directory that the context implies.
            let tail = format!("/{}", path.trim_start_matches("../"));
            if !root().join(path).exists() && !FILES.iter().any(|file| file.contains(&tail)) {
                missing.push(format!("{file}: {path}"));
            }
        }
    }
    assert!(named > 100, "found suspiciously few paths");
    assert!(missing.is_empty(), "these paths do not exist: {missing:#?}");
}

#[test]
fn pages_that_messages_name_exist() {
    let sources = FILES.iter().filter(|file| has_extension(file, "rs") || has_extension(file, "js"));
    let (mut named, mut missing) = (0, Vec::new());
    for file in sources.map(String::as_str).chain(["deploy/monitoring/alerts.yml"]) {
        let text = read(file);
        let words = text.split(|char: char| !char.is_ascii_alphanumeric() && !"/._-".contains(char));
        let paths = words.map(|word| word.trim_end_matches('.'));
        for page in paths.filter(|path| path.starts_with("docs/") && has_extension(path, "md")) {
            named += 1;
            missing.extend((!root().join(page).exists()).then(|| format!("{file}: {page}")));
        }
    }
    assert!(named > 50, "found suspiciously few pages");
    assert!(missing.is_empty(), "these pages do not exist: {missing:#?}");
}

/// Returns the first citation of a numbered design record in `text`, or the first path to a directory of such
/// records. A citation may continue on the next line of a comment.
fn record_citation(text: &str) -> Option<String> {
    let paths = ["decisions", "internals"].map(|dir| format!("design/{dir}"));
    if let Some(path) = paths.into_iter().find(|path| text.contains(path.as_str())) {
        return Some(path);
    }
    let words = text.split(|char: char| !char.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let is_noun = |word: &str| ["decision", "decisions"].iter().any(|noun| word.eq_ignore_ascii_case(noun));
    let is_number = |word: &str| word.len() == 4 && word.starts_with('0') && word.parse::<u16>().is_ok();
    let mut pairs = words.clone().zip(words.skip(1));
    let (noun, number) = pairs.find(|(noun, number)| is_number(number) && is_noun(noun))?;
    Some(format!("{noun} {number}"))
}

#[test]
fn record_citations_are_found_across_lines() {
    // The number is a variable, so that this file does not contain a citation.
    let number = "0147";
    for text in [format!("(decision\n//! {number})"), format!("Decisions {number} and 0148")] {
        assert!(record_citation(&text).is_some(), "{text}");
    }
    assert_eq!(record_citation("one access decision, 1000 times"), None);
}

#[test]
fn no_file_cites_a_numbered_decision() {
    let pages =
        ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "Cargo.toml"];
    let files = FILES.iter().map(String::as_str).filter(|file| !has_extension(file, "pyc")).chain(pages);
    let citations: Vec<String> =
        files.filter_map(|file| Some(format!("{file}: {}", record_citation(&read(file))?))).collect();
    assert!(citations.is_empty(), "state the reason, or name a page in design/: {citations:#?}");
}
