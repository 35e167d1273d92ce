//! The patterns of a topic exchange, as a trie of words.
//!
//! Dots separate words, which may be empty, and the empty key has no words. In a pattern, `*` matches one word and
//! `#` any number of words.

use smallvec::SmallVec;
use wire::kafka::Str;

use super::{Map, Set, edit_value};

/// A node of the trie. The path from the root spells the pattern of its bindings.
#[derive(Debug, Clone, Default)]
pub(super) struct PatternTrie {
    children: Map<Str, Self>,
    bindings: Set,
}

/// The nodes whose patterns match the words that have been read so far.
#[derive(Default)]
struct Matches<'a> {
    /// The nodes that do not end in `#`. Each has one parent, so none can be added twice for one word.
    exact: SmallVec<[&'a PatternTrie; 8]>,
    /// The nodes that end in `#`, which continue to match whatever follows.
    open: SmallVec<[&'a PatternTrie; 8]>,
}

impl PatternTrie {
    /// Edits the bindings that have this pattern.
    pub(super) fn edit(&mut self, pattern: &str, edit: &dyn Fn(&mut Set)) {
        self.edit_below(&mut words(pattern), edit);
    }

    /// Calls `found` once with the bindings of each pattern that matches `key`.
    pub(super) fn find<'a>(&'a self, key: &str, found: &mut dyn FnMut(&'a Set)) {
        self.find_below(words(key), found);
    }

    /// Like [`Self::find`], but only for the patterns that spell out `prefix`, the first words of `key`.
    pub(super) fn find_with_prefix<'a>(&'a self, prefix: &str, key: &str, found: &mut dyn FnMut(&'a Set)) {
        if let Some(node) = words(prefix).try_fold(self, |node, word| node.children.get(word)) {
            node.find_below(words(key).skip(words(prefix).count()), found);
        }
    }

    /// All candidates advance together, so there is no backtracking: each node is visited at most once per word.
    fn find_below<'a, 'k>(&'a self, words: impl Iterator<Item = &'k str>, found: &mut dyn FnMut(&'a Set)) {
        if self.is_empty() {
            return;
        }
        let mut matches = Matches::default();
        matches.add(self);
        for word in words {
            let mut parents = std::mem::take(&mut matches.exact);
            parents.extend_from_slice(&matches.open);
            for parent in parents {
                // In a key, the wildcards are ordinary words, which no literal word of a pattern can equal.
                let literal = parent.children.get(word).filter(|_| word != "*" && word != "#");
                for child in literal.into_iter().chain(parent.children.get("*")) {
                    matches.add(child);
                }
            }
        }
        for node in matches.exact.iter().chain(&matches.open) {
            found(&node.bindings);
        }
    }

    fn edit_below(&mut self, words: &mut dyn Iterator<Item = &str>, edit: &dyn Fn(&mut Set)) {
        match words.next() {
            Some(word) => {
                edit_value(&mut self.children, &word.into(), Self::is_empty, |child| {
                    child.edit_below(words, edit);
                });
            }
            None => edit(&mut self.bindings),
        }
    }

    fn is_empty(&self) -> bool {
        self.children.is_empty() && self.bindings.is_empty()
    }
}

impl<'a> Matches<'a> {
    /// Adds a node, and the `#` nodes below it, which can match without another word.
    fn add(&mut self, mut node: &'a PatternTrie) {
        self.exact.push(node);
        while let Some(child) = node.children.get("#")
            && !self.open.iter().any(|open| std::ptr::eq(*open, child))
        {
            self.open.push(child);
            node = child;
        }
    }
}

fn words(key: &str) -> impl Iterator<Item = &str> {
    key.split('.').skip(usize::from(key.is_empty()))
}
