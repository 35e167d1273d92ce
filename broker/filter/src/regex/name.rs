//! Regular expressions for names, with the everyday syntax of PCRE.

use super::backtrack;
use super::budget::RegexError;
use super::dialect::{self, Dialect};
use super::program::Program;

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
