//! Runs a [`Program`] on a name, within a limit of steps.
//!
//! The search remembers the positions at which it has tried each branch, so that `(a+)+b` takes linear time. With
//! backreferences and in atomic groups, the outcome depends on more than the position, and only the limit applies.
//! Allocations are charged as steps too.

use fancy_regex::Assertion;
use regex_automata::util::look::{Look, LookMatcher};
use regex_syntax::hir::{ClassUnicode, ClassUnicodeRange};

use super::budget::{STEPS_MAX, STEPS_PER_BYTE_MAX};
use super::program::{Instruction, Nested, Program};

/// Shorter names get as many steps as one of this length.
const NAME_BYTES_MIN: usize = 16;
/// The value of a slot that holds no position.
const UNSET: usize = usize::MAX;

/// The search has reached its limit without a result.
pub(super) struct OutOfSteps;

/// Returns whether `program` matches in `text`, or all of it if `is_whole`.
pub(super) fn search(program: &Program, text: &str, is_whole: bool) -> Result<bool, OutOfSteps> {
    let row_words = text.len() / 64 + 1;
    let words = row_words * program.instructions.len();
    let steps = STEPS_MAX.min(STEPS_PER_BYTE_MAX * text.len().max(NAME_BYTES_MIN));
    let mut search = Search {
        program,
        text,
        is_whole,
        steps_left: steps.checked_sub(words).ok_or(OutOfSteps)?,
        tried: vec![0; words],
        row_words,
        slots: vec![UNSET; program.slots as usize],
        undo_log: Vec::new(),
        branches: Vec::new(),
    };
    let is_anchored = is_whole || program.instructions[0] == Instruction::Assert(Assertion::StartText);
    let last_start = if is_anchored { 0 } else { text.len() };
    for start in (0..=last_start).filter(|start| text.is_char_boundary(*start)) {
        if search.run(0, start, !program.has_backreferences)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

struct Search<'a> {
    program: &'a Program,
    text: &'a str,
    is_whole: bool,
    steps_left: usize,
    /// A row of `row_words` for each instruction, with one bit for each position.
    tried: Vec<u64>,
    row_words: usize,
    slots: Vec<usize>,
    /// The slots that have changed, with their previous values.
    undo_log: Vec<(u32, usize)>,
    /// The branches that remain to be tried, last first.
    branches: Vec<Branch>,
}

struct Branch {
    instruction: u32,
    position: usize,
    undo_log_len: usize,
}

impl Search<'_> {
    /// Returns the end of the first match that starts with `instruction` at `position`.
    fn run(
        &mut self,
        instruction: u32,
        position: usize,
        memoizes: bool,
    ) -> Result<Option<usize>, OutOfSteps> {
        let (outer_branches, undo_log_len) = (self.branches.len(), self.undo_log.len());
        self.branches.push(Branch { instruction, position, undo_log_len });
        while self.branches.len() > outer_branches
            && let Some(branch) = self.branches.pop()
        {
            self.undo(branch.undo_log_len);
            if let Some(end) = self.follow(branch.instruction, branch.position, memoizes)? {
                self.branches.truncate(outer_branches);
                return Ok(Some(end));
            }
        }
        self.undo(undo_log_len);
        Ok(None)
    }

    /// Follows one branch until it matches or fails.
    fn follow(&mut self, mut next: u32, mut at: usize, memoizes: bool) -> Result<Option<usize>, OutOfSteps> {
        loop {
            self.charge(1)?;
            let (index, rest) = (next as usize, &self.text[at..]);
            let mut reached = Some(at);
            next += 1;
            match self.program.instructions[index] {
                Instruction::Char(wanted) => {
                    reached = rest.starts_with(wanted).then(|| at + wanted.len_utf8());
                }
                Instruction::Class(class) => {
                    let ranges = &self.program.classes[class as usize];
                    let found = rest.chars().next().filter(|found| contains(ranges, *found));
                    reached = found.map(|found| at + found.len_utf8());
                }
                Instruction::Assert(assertion) => reached = self.holds(assertion, at)?.then_some(at),
                Instruction::Jump(target) => next = target,
                Instruction::Split(first, second) => {
                    let (word, bit) = (&mut self.tried[index * self.row_words + at / 64], 1 << (at % 64));
                    if memoizes && *word & bit != 0 {
                        return Ok(None);
                    }
                    *word |= bit;
                    self.branches.push(Branch {
                        instruction: second,
                        position: at,
                        undo_log_len: self.undo_log.len(),
                    });
                    next = first;
                }
                Instruction::Save(slot) => self.save(slot, at),
                Instruction::Capture(slot) => {
                    self.save(slot + 1, self.slots[slot as usize]);
                    self.save(slot + 2, at);
                }
                Instruction::Backreference { slot, ignores_case } => {
                    let span = self.slots[slot as usize + 1]..self.slots[slot as usize + 2];
                    self.charge(span.len())?;
                    let rest =
                        self.text.get(span).and_then(|captured| strip_prefix(rest, captured, ignores_case));
                    reached = rest.map(|rest| self.text.len() - rest.len());
                }
                Instruction::Loop { slot, start } if self.slots[slot as usize] != at => next = start,
                Instruction::Loop { .. } | Instruction::Back(0) => {}
                Instruction::Back(characters) => {
                    self.charge(at.min(characters as usize))?;
                    reached =
                        self.text[..at].char_indices().nth_back(characters as usize - 1).map(|(at, _)| at);
                }
                Instruction::Nested { kind, end } => {
                    reached = self.nested(kind, next, end, at)?;
                    next = end;
                }
                Instruction::Match => {
                    let must_be_at_end = self.is_whole && next as usize == self.program.instructions.len();
                    return Ok((!must_be_at_end || rest.is_empty()).then_some(at));
                }
            }
            let Some(reached) = reached else { return Ok(None) };
            at = reached;
        }
    }

    /// Runs the instructions `start..end` at the position `at`. Returns where the outer search continues.
    fn nested(&mut self, kind: Nested, start: u32, end: u32, at: usize) -> Result<Option<usize>, OutOfSteps> {
        let memoizes = kind != Nested::Atomic && !self.program.has_backreferences;
        let found = self.run(start, at, memoizes)?;
        if memoizes && found.is_some() {
            // Some of the marked branches have not failed, so a later search must try them again.
            let rows = start as usize * self.row_words..end as usize * self.row_words;
            self.charge(rows.len())?;
            self.tried[rows].fill(0);
        }
        Ok(match kind {
            Nested::Atomic => found,
            Nested::Lookaround => found.and(Some(at)),
            Nested::NegativeLookaround => found.is_none().then_some(at),
        })
    }

    fn holds(&mut self, assertion: Assertion, at: usize) -> Result<bool, OutOfSteps> {
        let look = match assertion {
            Assertion::StartText => Look::Start,
            Assertion::EndText => Look::End,
            Assertion::EndTextIgnoreTrailingNewlines { crlf } => {
                let is_newline = |byte: &u8| *byte == b'\n' || crlf && *byte == b'\r';
                let newlines = self.text[at..].bytes().take_while(is_newline).count();
                self.charge(newlines)?;
                return Ok(at + newlines == self.text.len());
            }
            Assertion::StartLine { crlf: true } => Look::StartCRLF,
            Assertion::StartLine { .. } | Assertion::StartLineOniguruma { .. } => Look::StartLF,
            Assertion::EndLine { crlf: true } => Look::EndCRLF,
            Assertion::EndLine { crlf: false } => Look::EndLF,
            Assertion::LeftWordBoundary => Look::WordStartUnicode,
            Assertion::LeftWordHalfBoundary => Look::WordStartHalfUnicode,
            Assertion::RightWordBoundary => Look::WordEndUnicode,
            Assertion::RightWordHalfBoundary => Look::WordEndHalfUnicode,
            Assertion::WordBoundary => Look::WordUnicode,
            Assertion::NotWordBoundary => Look::WordUnicodeNegate,
        };
        Ok(LookMatcher::new().matches(look, self.text.as_bytes(), at))
    }

    fn save(&mut self, slot: u32, position: usize) {
        self.undo_log.push((slot, std::mem::replace(&mut self.slots[slot as usize], position)));
    }

    fn undo(&mut self, undo_log_len: usize) {
        for (slot, position) in self.undo_log.drain(undo_log_len..).rev() {
            self.slots[slot as usize] = position;
        }
    }

    fn charge(&mut self, steps: usize) -> Result<(), OutOfSteps> {
        self.steps_left = self.steps_left.checked_sub(steps).ok_or(OutOfSteps)?;
        Ok(())
    }
}

fn contains(ranges: &[ClassUnicodeRange], character: char) -> bool {
    let index = ranges.partition_point(|range| range.end() < character);
    ranges.get(index).is_some_and(|range| range.start() <= character)
}

fn strip_prefix<'a>(text: &'a str, prefix: &str, ignores_case: bool) -> Option<&'a str> {
    let differs_by_case = |found: char, wanted: char| {
        let mut cases = ClassUnicode::new([ClassUnicodeRange::new(wanted, wanted)]);
        cases.case_fold_simple();
        contains(cases.ranges(), found)
    };
    prefix.chars().try_fold(text, |rest, wanted| {
        rest.strip_prefix(|found| found == wanted || ignores_case && differs_by_case(found, wanted))
    })
}
