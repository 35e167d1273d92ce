//! The regular expressions by which members subscribe. Kafka's are RE2's, and must match the whole name.
//!
//! Matching takes time in proportion to the name times the compiled size, and both are bounded. That is still milliseconds which
//! cannot be interrupted, so nothing here runs on a shard. Names of topics are ASCII, and so are the classes.

use std::collections::BTreeSet;

use regex::bytes::{Regex, RegexBuilder};

use super::matching::{Matched, Unmatched};
use crate::coordinator::group::classic::Topics;
use crate::coordinator::limits;

/// The expression, or what is wrong with it.
pub fn compile(text: &str) -> Result<Regex, String> {
    if text.len() > limits::EXPRESSION_BYTES_MAX {
        return Err(format!("it has more than {} bytes", limits::EXPRESSION_BYTES_MAX));
    }
    let build = |text: &str| {
        let built = RegexBuilder::new(text)
            .unicode(false)
            .octal(true)
            .nest_limit(limits::EXPRESSION_DEPTH_MAX)
            .size_limit(limits::COMPILED_BYTES_MAX)
            .build();
        // The lines before it repeat the expression.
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
    let text = from_re2(text)?;
    // By itself first: `a)|(b` would get out of the brackets.
    if build(&text)?.captures_len() > 1 + limits::NAMED_GROUPS_MAX {
        return Err(format!("it has more than {} named groups", limits::NAMED_GROUPS_MAX));
    }
    build(&format!(r"\A(?:{text})\z"))
}

/// The names of a catalog of this version that match; given up as soon as it `is_late`.
pub fn matching<'a>(
    text: &str,
    version: u64,
    names: impl Iterator<Item = &'a str>,
    is_late: impl Fn() -> bool,
) -> Result<Matched, Unmatched> {
    let expression = compile(text).map_err(|_| Unmatched::TooCostly)?;
    let (mut found, mut bytes) = (BTreeSet::new(), 0);
    for name in names {
        if expression.is_match(name.as_bytes()) {
            found.insert(name);
            bytes += name.len() + size_of::<u32>();
        }
        if bytes > limits::MATCHED_BYTES_MAX || is_late() {
            return Err(Unmatched::TooCostly);
        }
    }
    Ok(Matched { topics: Topics::of(&found), version: version as i64, timestamp: 0 })
}

/// Spells out `\Q…\E` and what means itself in a class, lets no plain group capture, and refuses the flags that RE2 has not: with `u` a few bytes order the case folding of all Unicode.
fn from_re2(text: &str) -> Result<String, String> {
    let (mut own, mut left, mut in_class) = (String::new(), text, false);
    while let Some(first) = left.chars().next() {
        if let Some(quoted) = left.strip_prefix(r"\Q") {
            let (literal, behind) = quoted.split_once(r"\E").unwrap_or((quoted, ""));
            own.push_str(&regex::escape(literal));
            left = behind;
        } else {
            let bytes = match (first, in_class) {
                ('\\', _) => left.chars().take(2).map(char::len_utf8).sum(),
                ('[', false) => ["[^]", "[]"]
                    .iter()
                    .find(|begin| left.starts_with(**begin))
                    .map_or(1, |begin| begin.len()),
                ('[', true) if left.starts_with("[:") => left.find(":]").map_or(1, |at| at + 2),
                _ => first.len_utf8(),
            };
            let (word, behind) = left.split_at(bytes);
            own.push_str(match (word, in_class) {
                ("(", false) if !behind.starts_with('?') => "(?:",
                ("[", true) => r"\[",
                ("-", true) if [r"\w", r"\d", r"\s"].iter().any(|class| own.ends_with(class)) => r"\-",
                _ => word,
            });
            (left, in_class) = (behind, if in_class { word != "]" } else { first == '[' });
        }
    }
    // Of the result: an empty quotation may stand in the middle of flags.
    let has_foreign_flag = |(at, _): (usize, &str)| {
        let is_escaped = own[..at].bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1;
        !is_escaped
            && own[at + 2..].trim_start_matches(['i', 'm', 's', 'U', '-']).starts_with(['u', 'x', 'R'])
    };
    if own.match_indices("(?").any(has_foreign_flag) {
        Err("the flags are i, m, s and U".to_owned())
    } else {
        Ok(own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(text: &str, name: &str) -> bool {
        compile(text).unwrap().is_match(name.as_bytes())
    }

    #[test]
    fn the_whole_name_must_match() {
        assert!(
            matches("a|ab", "ab") && matches(r"(^orders-\d+)|(^x.*)", "orders-12") && matches("(?i)A", "a")
        );
        assert!(!matches("a|b", "ab") && !matches("rder", "orders"));
    }

    #[test]
    fn what_is_quoted_means_itself() {
        assert!(matches(r"\Qa.b\E.*", "a.bc") && matches(r"x\Q.", "x.") && matches(r"\\Q.", r"\Qx"));
        assert!(!matches(r"\Qa.b\E.*", "axbc") && matches(r"\(?x", "x"));
    }

    #[test]
    fn a_list_of_two_hundred_names_is_an_expression() {
        let names: Vec<_> = (0..200).map(|n| format!("{n}.orders.of.some.department")).collect();
        assert!(matches(&names.join("|"), &names[199]));
    }

    #[test]
    fn groups_capture_nothing_and_classes_are_those_of_re2() {
        assert_eq!(compile(&"()".repeat(4_000)).unwrap().captures_len(), 1);
        assert!(compile(&(0..9).map(|n| format!("(?P<a{n}>)")).collect::<Vec<_>>().concat()).is_err());
        assert!(matches(r"[\w-.]+", "a-b.c") && matches("[[a]", "[") && matches("([[:digit:](])+", "1("));
        assert!(!matches("[](]", ":") && !matches("[[:digit:](]", "?"));
    }

    #[test]
    fn hostile_expressions_are_refused() {
        let (deep, long) = ("(".repeat(2_000) + &")".repeat(2_000), "a".repeat(9_000));
        let wrong = [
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
        for text in wrong {
            assert!(compile(text).is_err_and(|why| why.len() < 100), "{text}");
        }
        assert!(!matches("(a*)*b", &"a".repeat(249)));
    }

    #[test]
    fn matching_ends_when_it_is_late_or_has_found_too_much() {
        assert_eq!(matching("b", 1, std::iter::repeat("a"), || true), Err(Unmatched::TooCostly));
        let long = "a".repeat(249);
        assert_eq!(matching("a*", 1, std::iter::repeat(&*long), || false), Err(Unmatched::TooCostly));
    }
}
