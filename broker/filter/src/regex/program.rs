//! Compiles the syntax tree of `fancy-regex` to the instructions of a backtracking search.
//!
//! Counted repetitions are unrolled, and their copies share each class. Every leaf of the tree yields an instruction,
//! so the size limit also bounds the time. The parser limits the depth of the tree to 64 groups.

use std::collections::BTreeMap;

use fancy_regex::{Assertion, Expr, LookAround};
use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, HirKind};

use super::budget::{Budget, Flags, NAME_COMPILED_BYTES_MAX, RegexError};

/// The meaning of `\R`.
const LINE_BREAK: &str = r"(?>\r\n|[\n-\r\x{85}\x{2028}\x{2029}])";

type Result<T = ()> = std::result::Result<T, RegexError>;

/// One step of a search. Jump targets are indexes of instructions. A *slot* holds a position in the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Instruction {
    Char(char),
    /// Consumes a character of the class with this index.
    Class(u32),
    Assert(Assertion),
    Jump(u32),
    /// Continues at the first target, and at the second if that fails.
    Split(u32, u32),
    /// Stores the position in this slot.
    Save(u32),
    /// Ends the group that started at the position in this slot, and stores its span in the next two slots.
    Capture(u32),
    /// Consumes the text of the last [`Self::Capture`] of `slot`.
    Backreference {
        slot: u32,
        ignores_case: bool,
    },
    /// Jumps to `start` if an iteration has advanced beyond the position in `slot`.
    Loop {
        slot: u32,
        start: u32,
    },
    /// Moves back by this number of characters.
    Back(u32),
    /// Searches with the instructions from here to `end`, never backtracks into them, and continues at `end`.
    Nested {
        kind: Nested,
        end: u32,
    },
    /// Ends the program or a nested search.
    Match,
}

/// The effect of a nested search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Nested {
    Atomic,
    Lookaround,
    NegativeLookaround,
}

/// A compiled expression.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Program {
    pub(super) instructions: Vec<Instruction>,
    /// The ranges of each class, in ascending order.
    pub(super) classes: Vec<Box<[ClassUnicodeRange]>>,
    pub(super) slots: u32,
    pub(super) has_backreferences: bool,
    pub(super) size_bytes: usize,
}

impl Program {
    /// Compiles an expression in the syntax of `fancy-regex`.
    pub(super) fn compile(source: &str) -> Result<Self> {
        let (tree, mut groups) = (parse(source)?, Vec::new());
        collect_groups(&tree, &mut groups);
        let program = Self { slots: group_slot(groups.len()), ..Self::default() };
        let mut compiler = Compiler { program, groups, classes: BTreeMap::new(), budget: Budget::DEFAULT };
        compiler.expression(&tree)?;
        compiler.push(Instruction::Match)?;
        compiler.program.instructions.shrink_to_fit();
        Ok(compiler.program)
    }
}

struct Compiler<'a> {
    program: Program,
    /// The capture groups in the order of their numbers.
    groups: Vec<&'a Expr>,
    /// The index of each class, by its text and whether it ignores case.
    classes: BTreeMap<(String, bool), u32>,
    budget: Budget,
}

impl Compiler<'_> {
    fn expression(&mut self, node: &Expr) -> Result {
        match node {
            // `\K` changes only where a match starts.
            Expr::Empty | Expr::KeepOut => self.push(Instruction::Jump(self.next() + 1)),
            Expr::Any { newline: true, .. } => self.class("(?s).", false),
            Expr::Any { crlf, .. } => self.class(if *crlf { "(?R)." } else { "." }, false),
            Expr::Delegate { inner, casei } => self.class(inner, *casei),
            Expr::Literal { val, casei: false } => {
                val.chars().try_for_each(|next| self.push(Instruction::Char(next)))
            }
            Expr::Literal { val, .. } => {
                val.chars().try_for_each(|next| self.class(&regex_syntax::escape(&next.to_string()), true))
            }
            Expr::GeneralNewline { .. } => self.expression(&parse(LINE_BREAK)?),
            Expr::Assertion(assertion) => self.push(Instruction::Assert(*assertion)),
            Expr::ContinueFromPreviousMatchEnd => self.push(Instruction::Assert(Assertion::StartText)),
            Expr::Concat(parts) => parts.iter().try_for_each(|part| self.expression(part)),
            Expr::Alt(branches) => self.alternation(branches, Self::expression),
            Expr::Repeat { child, lo, hi, greedy } => self.repetition(child, *lo, *hi, *greedy),
            Expr::Group(child) => {
                let slot =
                    group_slot(self.groups.iter().take_while(|group| !std::ptr::eq(**group, node)).count());
                self.push(Instruction::Save(slot))?;
                self.expression(child)?;
                self.push(Instruction::Capture(slot))
            }
            Expr::Backref { group, casei } if (1..=self.groups.len()).contains(group) => {
                self.program.has_backreferences = true;
                self.push(Instruction::Backreference { slot: group_slot(group - 1), ignores_case: *casei })
            }
            Expr::Backref { group, .. } => Err(RegexError::Syntax(format!("there is no group {group}"))),
            Expr::AtomicGroup(child) => self.nested(Nested::Atomic, child, Self::expression),
            Expr::LookAround(child, kind) => match kind {
                LookAround::LookAhead => self.nested(Nested::Lookaround, child, Self::expression),
                LookAround::LookAheadNeg => self.nested(Nested::NegativeLookaround, child, Self::expression),
                LookAround::LookBehind => self.nested(Nested::Lookaround, child, Self::lookbehind),
                LookAround::LookBehindNeg => self.nested(Nested::NegativeLookaround, child, Self::lookbehind),
            },
            _ => Err(RegexError::Unsupported("recursion, subroutine calls, conditionals and control verbs")),
        }
    }

    fn alternation(&mut self, branches: &[Expr], compile: fn(&mut Self, &Expr) -> Result) -> Result {
        let Some((last, others)) = branches.split_last() else { return Ok(()) };
        let mut exits = Vec::new();
        for branch in others {
            let split = self.reserve()?;
            compile(self, branch)?;
            exits.push(self.reserve()?);
            self.patch(split, Instruction::Split(split + 1, self.next()));
        }
        compile(self, last)?;
        for exit in exits {
            self.patch(exit, Instruction::Jump(self.next()));
        }
        Ok(())
    }

    fn repetition(&mut self, child: &Expr, min: usize, max: usize, is_greedy: bool) -> Result {
        if min > max {
            return Err(RegexError::Unsupported("descending repetition counts"));
        }
        (0..min).try_for_each(|_| self.expression(child))?;
        let mut splits = Vec::new();
        if max == 0 {
            // The child never runs, but must be valid.
            let jump = self.reserve()?;
            self.expression(child)?;
            self.patch(jump, Instruction::Jump(self.next()));
        } else if max == usize::MAX {
            let (start, slot) = (self.reserve()?, self.program.slots);
            self.program.slots += 1;
            splits.push(start);
            self.push(Instruction::Save(slot))?;
            self.expression(child)?;
            self.push(Instruction::Loop { slot, start })?;
        } else {
            for _ in min..max {
                splits.push(self.reserve()?);
                self.expression(child)?;
            }
        }
        for split in splits {
            let (first, second) = if is_greedy { (split + 1, self.next()) } else { (self.next(), split + 1) };
            self.patch(split, Instruction::Split(first, second));
        }
        Ok(())
    }

    fn nested(&mut self, kind: Nested, child: &Expr, compile: fn(&mut Self, &Expr) -> Result) -> Result {
        let start = self.reserve()?;
        compile(self, child)?;
        self.push(Instruction::Match)?;
        self.patch(start, Instruction::Nested { kind, end: self.next() });
        Ok(())
    }

    fn lookbehind(&mut self, child: &Expr) -> Result {
        if let Expr::Alt(branches) = child {
            return self.alternation(branches, Self::lookbehind);
        }
        let length = fixed_length(child).ok_or(RegexError::Unsupported("lookbehinds of variable length"))?;
        self.push(Instruction::Back(length))?;
        self.expression(child)
    }

    /// Compiles an expression that matches one character.
    fn class(&mut self, source: &str, ignores_case: bool) -> Result {
        let key = (source.to_owned(), ignores_case);
        if let Some(index) = self.classes.get(&key) {
            return self.push(Instruction::Class(*index));
        }
        let class = match self.budget.parse(source, Flags { is_unicode: true, ignores_case })?.into_kind() {
            HirKind::Class(Class::Unicode(class)) => class,
            HirKind::Class(class) if class.is_empty() => ClassUnicode::empty(),
            HirKind::Literal(literal) if String::from_utf8_lossy(&literal.0).chars().count() == 1 => {
                let text = String::from_utf8_lossy(&literal.0);
                ClassUnicode::new(text.chars().map(|only| ClassUnicodeRange::new(only, only)))
            }
            // The two parsers disagree about where the class ends.
            _ => return Err(RegexError::Ambiguous),
        };
        // Equal classes share an index, so that programs do not differ by the spelling of their classes.
        let classes = &mut self.program.classes;
        let index = classes.iter().take_while(|known| ***known != *class.ranges()).count();
        if index == classes.len() {
            classes.push(class.ranges().into());
            self.program.size_bytes += size_of_val(class.ranges()) + size_of::<ClassUnicode>();
        }
        self.classes.insert(key, index as u32);
        self.push(Instruction::Class(index as u32))
    }

    /// Returns the index of the next instruction.
    fn next(&self) -> u32 {
        self.program.instructions.len() as u32
    }

    fn push(&mut self, instruction: Instruction) -> Result {
        self.program.size_bytes += size_of::<Instruction>();
        if self.program.size_bytes > NAME_COMPILED_BYTES_MAX {
            return Err(RegexError::TooLarge(NAME_COMPILED_BYTES_MAX));
        }
        self.program.instructions.push(instruction);
        Ok(())
    }

    /// Adds a placeholder for an instruction whose target is not yet known, and returns its index.
    fn reserve(&mut self) -> Result<u32> {
        self.push(Instruction::Match).map(|()| self.next() - 1)
    }

    fn patch(&mut self, index: u32, instruction: Instruction) {
        self.program.instructions[index as usize] = instruction;
    }
}

fn parse(source: &str) -> Result<Expr> {
    Expr::parse_tree(source).map(|tree| tree.expr).map_err(|error| match error {
        // The position would be wrong for a translated expression.
        fancy_regex::Error::ParseError(_, reason) => RegexError::Syntax(reason.to_string()),
        error => RegexError::Syntax(error.to_string()),
    })
}

/// Returns the first of the three slots of the group with this index, counted from 0.
fn group_slot(index: usize) -> u32 {
    3 * index as u32
}

fn collect_groups<'a>(node: &'a Expr, groups: &mut Vec<&'a Expr>) {
    if matches!(node, Expr::Group(_)) {
        groups.push(node);
    }
    node.children_iter().for_each(|child| collect_groups(child, groups));
}

/// Returns the number of characters that `node` consumes, unless it varies.
fn fixed_length(node: &Expr) -> Option<u32> {
    match node {
        Expr::Empty | Expr::Assertion(_) | Expr::LookAround(..) | Expr::Repeat { hi: 0, .. } => Some(0),
        Expr::Any { .. } | Expr::Delegate { .. } => Some(1),
        Expr::Literal { val, .. } => Some(val.chars().count() as u32),
        Expr::Concat(_) | Expr::Group(_) | Expr::AtomicGroup(_) => {
            node.children_iter().try_fold(0, |sum, child| fixed_length(child)?.checked_add(sum))
        }
        Expr::Alt(branches) => {
            branches.iter().map(fixed_length).reduce(|one, other| one.filter(|_| one == other))?
        }
        Expr::Repeat { child, lo, hi, .. } if lo == hi => {
            fixed_length(child)?.checked_mul((*lo).try_into().ok()?)
        }
        _ => None,
    }
}
