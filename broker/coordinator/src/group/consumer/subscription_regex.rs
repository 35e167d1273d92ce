//! Compiles and evaluates subscription regexes.
//!
//! As in Kafka, patterns use RE2 syntax and must match the whole topic name. Topic names are ASCII, so
//! character classes are too.
//!
//! Matching time is proportional to the name length times the compiled size, and both are bounded. It can
//! still take milliseconds without yielding, so none of this runs on a shard.

use std::collections::BTreeSet;

use regex::bytes::{Regex, RegexBuilder};

use super::regex_resolution::{ResolveError, ResolvedRegex};
use crate::group::classic::TopicSet;
use crate::limits;

/// Compiles `pattern` so that it matches whole names only.
///
/// # Errors
///
/// Returns a short description if the pattern is invalid or exceeds a limit.
pub fn compile(pattern: &str) -> Result<Regex, String> {
    if pattern.len() > limits::REGEX_BYTES_MAX {
        return Err(format!("pattern is longer than {} bytes", limits::REGEX_BYTES_MAX));
    }
    let build = |pattern: &str| {
        let built = RegexBuilder::new(pattern)
            .unicode(false)
            .octal(true)
            .nest_limit(limits::REGEX_DEPTH_MAX)
            .size_limit(limits::REGEX_COMPILED_BYTES_MAX)
            .build();
        // Keep only the last line of the error. The others repeat the pattern.
        built.map_err(|error| {
            error
                .to_string()
                .lines()
                .last()
                .unwrap_or_default()
                .trim_start_matches("error: ")
                .trim_end_matches('.')
                .to_owned()
        })
    };
    let pattern = from_re2(pattern)?;
    // Compile the bare pattern first: `a)|(b` would escape the enclosing group.
    if build(&pattern)?.captures_len() > 1 + limits::REGEX_NAMED_GROUPS_MAX {
        return Err(format!("pattern has more than {} named groups", limits::REGEX_NAMED_GROUPS_MAX));
    }
    build(&format!(r"\A(?:{pattern})\z"))
}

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
    let compiled = compile(pattern).map_err(|_| ResolveError::TooExpensive)?;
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

/// Translates an RE2 pattern to the syntax of the `regex` crate.
///
/// Expands `\Q…\E`, escapes characters that RE2 treats as literals in a class, and makes unnamed groups
/// non-capturing. Rejects flags that RE2 lacks: with `u`, a tiny pattern could trigger case folding of all of
/// Unicode.
fn from_re2(pattern: &str) -> Result<String, String> {
    let (mut translated, mut rest, mut in_class) = (String::new(), pattern, false);
    while let Some(first) = rest.chars().next() {
        if let Some(quoted) = rest.strip_prefix(r"\Q") {
            let (literal, tail) = quoted.split_once(r"\E").unwrap_or((quoted, ""));
            translated.push_str(&regex::escape(literal));
            rest = tail;
        } else {
            let bytes = match (first, in_class) {
                ('\\', _) => rest.chars().take(2).map(char::len_utf8).sum(),
                ('[', false) => ["[^]", "[]"]
                    .iter()
                    .find(|begin| rest.starts_with(**begin))
                    .map_or(1, |begin| begin.len()),
                ('[', true) if rest.starts_with("[:") => rest.find(":]").map_or(1, |at| at + 2),
                _ => first.len_utf8(),
            };
            let (token, tail) = rest.split_at(bytes);
            translated.push_str(match (token, in_class) {
                ("(", false) if !tail.starts_with('?') => "(?:",
                ("[", true) => r"\[",
                ("-", true) if [r"\w", r"\d", r"\s"].iter().any(|class| translated.ends_with(class)) => r"\-",
                _ => token,
            });
            (rest, in_class) = (tail, if in_class { token != "]" } else { first == '[' });
        }
    }
    // Check the translated pattern, because an empty `\Q\E` may appear between flags.
    let has_unsupported_flag = |(at, _): (usize, &str)| {
        let is_escaped = translated[..at].bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1;
        !is_escaped
            && translated[at + 2..].trim_start_matches(['i', 'm', 's', 'U', '-']).starts_with(['u', 'x', 'R'])
    };
    if translated.match_indices("(?").any(has_unsupported_flag) {
        Err("only the flags i, m, s and U are supported".to_owned())
    } else {
        Ok(translated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &str, name: &str) -> bool {
        compile(pattern).unwrap().is_match(name.as_bytes())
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
    fn groups_do_not_capture_and_classes_follow_re2() {
        assert_eq!(compile(&"()".repeat(4_000)).unwrap().captures_len(), 1);
        assert!(compile(&(0..9).map(|n| format!("(?P<a{n}>)")).collect::<Vec<_>>().concat()).is_err());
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
            assert!(compile(pattern).is_err_and(|reason| reason.len() < 100), "{pattern}");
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
