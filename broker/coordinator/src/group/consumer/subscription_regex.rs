//! Evaluates subscription regexes.
//!
//! As in Kafka, patterns use RE2 syntax and must match the whole topic name. Topic names are ASCII, so
//! character classes are too.
//!
//! Matching time is proportional to the name length times the compiled size, and both are bounded. It can
//! still take milliseconds without yielding, so none of this runs on a shard.

use std::collections::BTreeSet;

use broker_filter::regex::LinearRegex;

use super::regex_resolution::{ResolveError, ResolvedRegex};
use crate::group::classic::TopicSet;
use crate::limits;

/// Returns the `names` that match `pattern`. `version` is the catalog version that they come from.
///
/// # Errors
///
/// Fails if the pattern is invalid, the result is too large, or `is_expired` returns true.
pub fn resolve<'a>(
    pattern: &str,
    version: u64,
    names: impl Iterator<Item = &'a str>,
    is_expired: impl Fn() -> bool,
) -> Result<ResolvedRegex, ResolveError> {
    let compiled = LinearRegex::kafka(pattern).map_err(|_| ResolveError::TooExpensive)?;
    let (mut found, mut bytes) = (BTreeSet::new(), 0);
    for name in names {
        if compiled.is_match(name.as_bytes()) {
            found.insert(name);
            bytes += name.len() + size_of::<u32>();
        }
        if bytes > limits::REGEX_RESULT_BYTES_MAX || is_expired() {
            return Err(ResolveError::TooExpensive);
        }
    }
    Ok(ResolvedRegex { topics: TopicSet::from_set(&found), version: version as i64, timestamp: 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &str, name: &str) -> bool {
        LinearRegex::kafka(pattern).unwrap().is_match(name.as_bytes())
    }

    #[test]
    fn pattern_must_match_whole_name() {
        assert!(
            matches("a|ab", "ab") && matches(r"(^orders-\d+)|(^x.*)", "orders-12") && matches("(?i)A", "a")
        );
        assert!(!matches("a|b", "ab") && !matches("rder", "orders"));
    }

    #[test]
    fn quoted_text_is_literal() {
        assert!(matches(r"\Qa.b\E.*", "a.bc") && matches(r"x\Q.", "x.") && matches(r"\\Q.", r"\Qx"));
        assert!(!matches(r"\Qa.b\E.*", "axbc") && matches(r"\(?x", "x"));
    }

    #[test]
    fn alternation_of_200_names_compiles() {
        let names: Vec<_> = (0..200).map(|n| format!("{n}.orders.of.some.department")).collect();
        assert!(matches(&names.join("|"), &names[199]));
    }

    #[test]
    fn classes_follow_re2() {
        assert!(matches("[a&&b]", "a") && matches(r"a\55b{", "a-b{"));
        assert!(matches(r"[\w-.]+", "a-b.c") && matches("[[a]", "[") && matches("([[:digit:](])+", "1("));
        assert!(!matches("[](]", ":") && !matches("[[:digit:](]", "?"));
    }

    #[test]
    fn malicious_patterns_are_rejected() {
        let (deep, long) = ("(".repeat(2_000) + &")".repeat(2_000), "a".repeat(9_000));
        let invalid = [
            "[",
            "a)|(b",
            "\\",
            "(?=a)",
            "((a{999}){999}){999}",
            r"(?iu)\w",
            r"(?\Q\Eu)a",
            "(?x)a#",
            &deep,
            &long,
        ];
        for pattern in invalid {
            assert!(
                LinearRegex::kafka(pattern).is_err_and(|reason| reason.to_string().len() < 100),
                "{pattern}"
            );
        }
        assert!(!matches("(a*)*b", &"a".repeat(249)));
    }

    #[test]
    fn resolve_stops_at_deadline_or_size_limit() {
        assert_eq!(resolve("b", 1, std::iter::repeat("a"), || true), Err(ResolveError::TooExpensive));
        let long = "a".repeat(249);
        assert_eq!(resolve("a*", 1, std::iter::repeat(&*long), || false), Err(ResolveError::TooExpensive));
    }
}
