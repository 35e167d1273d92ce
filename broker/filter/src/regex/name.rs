//! Regular expressions for names, with the everyday syntax of PCRE.

use super::backtrack;
use super::budget::RegexError;
use super::dialect::{self, Dialect};
use super::program::Program;

/// The limits of a node before cluster version 14: the length of an expression, and the size of each automaton.
const OLD_SOURCE_BYTES_MAX: usize = 4 << 10;
const OLD_AUTOMATON_BYTES_MAX: usize = 1 << 20;
/// The character ranges up to which such a node compiles an expression quickly. `\w` has about 800.
const OLD_RANGES_MAX: usize = 32_000;

/// A regular expression that may use lookaround, backreferences and atomic groups. Its classes are Unicode.
///
/// A search that exceeds its limit of steps counts as no match, even if that happens in a negative lookaround. A
/// search keeps no memory afterwards.
#[derive(Debug)]
pub struct NameRegex(Program);

impl NameRegex {
    /// Compiles an expression. Syntax that both PCRE and `fancy-regex` accept has the meaning of the latter.
    pub fn new(source: &str) -> Result<Self, RegexError> {
        dialect::or_as_pcre(source, Program::compile).map(Self)
    }

    /// Checks an expression that is about to be stored.
    ///
    /// # Errors
    /// Fails if [`Self::new`] does, or if PCRE would parse the expression differently.
    pub fn validate(source: &str) -> Result<(), RegexError> {
        let Self(program) = Self::new(source)?;
        match Program::compile(&dialect::translate(source, Dialect::Pcre)) {
            Ok(translated) if translated == program => Ok(()),
            Err(RegexError::Syntax(_)) => Ok(()),
            _ => Err(RegexError::Ambiguous),
        }
    }

    /// Returns whether `source` is valid, but a node before cluster version 14 may refuse it or compile it slowly.
    pub fn needs_upgrade(source: &str) -> bool {
        Self::new(source).is_ok_and(|Self(program)| {
            source.len() > OLD_SOURCE_BYTES_MAX
                || program.has_backreferences
                || program.ranges() > OLD_RANGES_MAX
                || Program::compile(source).ok() != Some(program)
                || fancy_regex::RegexBuilder::new(source)
                    .delegate_size_limit(OLD_AUTOMATON_BYTES_MAX)
                    .build()
                    .is_err()
        })
    }

    /// Returns whether the expression matches anywhere in `name`.
    pub fn is_match(&self, name: &str) -> bool {
        backtrack::search(&self.0, name, false).unwrap_or(false)
    }

    /// Returns whether the expression matches all of `name`.
    pub fn is_whole_match(&self, name: &str) -> bool {
        backtrack::search(&self.0, name, true).unwrap_or(false)
    }

    /// Returns the memory that the compiled expression takes.
    pub fn size_bytes(&self) -> usize {
        self.0.size_bytes
    }
}
