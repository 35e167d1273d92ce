//! The limits on regular expressions, and the parser that enforces them before any expensive work.

use regex_syntax::ast::{self, Ast, ClassSetBinaryOp, ClassSetItem, Flag};
use regex_syntax::hir::Hir;
use regex_syntax::hir::translate::TranslatorBuilder;

/// The compiled size of an expression in a filter.
pub const FILTER_COMPILED_BYTES_MAX: usize = 64 << 10;
/// The compiled size of an expression for names.
pub(super) const NAME_COMPILED_BYTES_MAX: usize = 512 << 10;
/// The compiled size of the expression of a search, in which `\w` is a large Unicode class.
pub(super) const SEARCH_COMPILED_BYTES_MAX: usize = 4 << 20;
/// The backtracking steps that a search may take for each byte of a name.
pub(super) const STEPS_PER_BYTE_MAX: usize = 4_096;
/// The backtracking steps of one search. It also bounds the memory of the search.
pub(super) const STEPS_MAX: usize = 500_000;
/// The length of an expression.
const SOURCE_BYTES_MAX: usize = 8 << 10;
/// The depth of the syntax tree, which the compiler of automata follows recursively.
const DEPTH_MAX: u32 = 50;
/// The number of Unicode classes whose case is folded. Folding visits every code point of a class.
const FOLDS_MAX: usize = 256;
/// The folds that are charged for a class which may span most of Unicode.
const FOLDS_PER_WIDE_CLASS: usize = 16;
/// The number of code points from which a range makes its class wide.
const WIDE_RANGE_CHARS: u32 = 1_024;

/// The reason why a regular expression is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegexError {
    /// The expression is malformed, for the reason that the parser gives.
    #[error("{0}")]
    Syntax(String),
    /// The expression uses the named features.
    #[error("{0} are not supported")]
    Unsupported(&'static str),
    /// The expression would select other names than in RabbitMQ.
    #[error(r"it has another meaning in PCRE; avoid \h, \v, \<, \>, {{,n}} and (?R), and escape [, &&, -- and ~~ in a class")]
    Ambiguous,
    /// The text of the expression is too long.
    #[error("it is longer than {SOURCE_BYTES_MAX} bytes")]
    TooLong,
    /// The compiled expression exceeds this number of bytes.
    #[error("its compiled size exceeds {0} bytes; use smaller repetition counts")]
    TooLarge(usize),
    /// Compiling the expression would take too long.
    #[error("it has too many case-insensitive Unicode classes")]
    TooManyFolds,
}

/// The options with which an expression starts.
#[derive(Clone, Copy, Default)]
pub(super) struct Flags {
    pub(super) is_unicode: bool,
    pub(super) ignores_case: bool,
}

/// The work that remains for compiling one expression, or all expressions of a filter.
pub(crate) struct Budget {
    folds: usize,
}

impl Budget {
    /// The full budget.
    pub(crate) const DEFAULT: Self = Self { folds: FOLDS_MAX };

    /// Parses an expression in the syntax of the `regex` crate.
    pub(super) fn parse(&mut self, source: &str, flags: Flags) -> Result<Hir, RegexError> {
        let parsed = ast::parse::ParserBuilder::new().nest_limit(DEPTH_MAX).build().parse(source);
        let tree = parsed.map_err(|error| RegexError::Syntax(error.kind().to_string()))?;
        ast::visit(&tree, FoldCounter { budget: self, flags, classes: 0, is_wide: false })?;
        let mut builder = TranslatorBuilder::new();
        builder.utf8(false).unicode(flags.is_unicode).case_insensitive(flags.ignores_case);
        builder.build().translate(source, &tree).map_err(|error| RegexError::Syntax(error.kind().to_string()))
    }
}

pub(super) fn check_length(source: &str) -> Result<(), RegexError> {
    if source.len() > SOURCE_BYTES_MAX { Err(RegexError::TooLong) } else { Ok(()) }
}

/// Charges the classes of an expression to a budget. It assumes that a flag stays on once it is set.
struct FoldCounter<'a> {
    budget: &'a mut Budget,
    flags: Flags,
    /// The parts of the current class that are folded separately.
    classes: usize,
    is_wide: bool,
}

impl ast::Visitor for FoldCounter<'_> {
    type Output = ();
    type Err = RegexError;

    fn finish(self) -> Result<(), RegexError> {
        Ok(())
    }

    fn visit_pre(&mut self, node: &Ast) -> Result<(), RegexError> {
        let flags = match node {
            Ast::Flags(set) => Some(&set.flags),
            Ast::Group(group) => group.flags(),
            _ => None,
        };
        let enables = |flag| flags.is_some_and(|flags| flags.flag_state(flag) == Some(true));
        self.flags.is_unicode |= enables(Flag::Unicode);
        self.flags.ignores_case |= enables(Flag::CaseInsensitive);
        (self.classes, self.is_wide) = (1, matches!(node, Ast::ClassUnicode(_)));
        Ok(())
    }

    fn visit_post(&mut self, node: &Ast) -> Result<(), RegexError> {
        let is_class = matches!(node, Ast::ClassUnicode(_) | Ast::ClassBracketed(_));
        if is_class && self.flags.is_unicode && self.flags.ignores_case {
            let folds = self.classes * if self.is_wide { FOLDS_PER_WIDE_CLASS } else { 1 };
            self.budget.folds = self.budget.folds.checked_sub(folds).ok_or(RegexError::TooManyFolds)?;
        }
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), RegexError> {
        self.is_wide |= match item {
            ClassSetItem::Range(range) => {
                u32::from(range.end.c) - u32::from(range.start.c) >= WIDE_RANGE_CHARS
            }
            ClassSetItem::Ascii(class) => class.negated,
            ClassSetItem::Perl(class) => class.negated,
            ClassSetItem::Unicode(_) | ClassSetItem::Bracketed(_) => {
                self.classes += 1;
                true
            }
            _ => false,
        };
        Ok(())
    }

    fn visit_class_set_binary_op_pre(&mut self, _: &ClassSetBinaryOp) -> Result<(), RegexError> {
        self.classes += 2;
        Ok(())
    }
}
