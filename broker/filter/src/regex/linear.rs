//! Regular expressions that run as finite automata, for texts of any length.

use regex_automata::meta::{Config, Regex};
use regex_automata::nfa::thompson::WhichCaptures;
use regex_syntax::hir::{Hir, Look};

use super::budget::{
    Budget, FILTER_COMPILED_BYTES_MAX, Flags, NAME_COMPILED_BYTES_MAX, RegexError, SEARCH_COMPILED_BYTES_MAX,
    check_length,
};
use super::dialect::{self, Dialect};

/// A regular expression without lookaround and backreferences. A search takes time proportional to the length of
/// the text times the compiled size, and memory proportional to the limit on that size.
#[derive(Debug)]
pub struct LinearRegex(Regex);

impl LinearRegex {
    /// Compiles an expression in RE2's syntax that must match a whole name, as in Kafka. Its classes are ASCII.
    pub fn kafka(source: &str) -> Result<Self, RegexError> {
        check_length(source)?;
        let source = dialect::translate(source, Dialect::Re2);
        let has_foreign_flag = |(at, _): (usize, &str)| {
            let is_escaped = source[..at].bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1;
            !is_escaped
                && source[at + 2..].trim_start_matches(['i', 'm', 's', 'U', '-']).starts_with(['u', 'x', 'R'])
        };
        if source.match_indices("(?").any(has_foreign_flag) {
            return Err(RegexError::Unsupported("flags other than i, m, s and U"));
        }
        let mut budget = Budget::DEFAULT;
        let whole =
            vec![Hir::look(Look::Start), budget.parse(&source, Flags::default())?, Hir::look(Look::End)];
        Self::build(&Hir::concat(whole), NAME_COMPILED_BYTES_MAX)
    }

    /// Compiles the unanchored expression of a search for records. Its classes are Unicode.
    pub fn search(source: &str, ignores_case: bool) -> Result<Self, RegexError> {
        let (mut budget, flags) = (Budget::DEFAULT, Flags { is_unicode: true, ignores_case });
        Self::build(
            &dialect::or_as_pcre(source, |text| budget.parse(text, flags))?,
            SEARCH_COMPILED_BYTES_MAX,
        )
    }

    /// Compiles an unanchored expression in a filter. Its classes are ASCII unless it starts with `(?u)`, because a
    /// few Unicode classes would exceed the size limit.
    pub(crate) fn filter(source: &str, budget: &mut Budget) -> Result<Self, RegexError> {
        let tree = dialect::or_as_pcre(source, |text| budget.parse(text, Flags::default()))?;
        Self::build(&tree, FILTER_COMPILED_BYTES_MAX)
    }

    /// Returns whether `text` matches.
    pub fn is_match(&self, text: &[u8]) -> bool {
        self.0.is_match(text)
    }

    fn build(tree: &Hir, bytes_max: usize) -> Result<Self, RegexError> {
        // Groups must not capture: each would take memory in every state of a search, and 4,000 would take 1 GB.
        let config = Config::new()
            .which_captures(WhichCaptures::Implicit)
            .utf8_empty(false)
            .nfa_size_limit(Some(bytes_max))
            .onepass_size_limit(Some(bytes_max))
            .hybrid_cache_capacity(bytes_max);
        Regex::builder().configure(config).build_from_hir(tree).map(Self).map_err(|error| {
            error.size_limit().map_or_else(|| RegexError::Syntax(error.to_string()), RegexError::TooLarge)
        })
    }
}
