//! Builds the import graph between the files of a crate.
//!
//! It follows `use` declarations and inline paths, including `super::`, brace groups and re-exports. Tests
//! and comments are ignored.

use std::collections::{BTreeMap, BTreeSet};

type Path = Vec<String>;

/// Maps each file to the files that it imports from. All paths are relative to `src/`.
pub(crate) struct Imports(pub(crate) BTreeMap<String, BTreeSet<String>>);

/// The imports and re-exports of one file.
struct Module<'a> {
    file: &'a str,
    uses: Vec<Path>,
    /// Re-exported names and the paths that they refer to.
    reexports: BTreeMap<String, Path>,
}

impl Imports {
    /// Builds the graph from the `(path, source)` pairs of one crate.
    pub(crate) fn from_files(files: &[(&str, &str)]) -> Imports {
        let names: BTreeSet<Path> = files.iter().map(|(file, _)| module_of(file)).collect();
        let modules: BTreeMap<Path, Module<'_>> =
            files.iter().map(|(file, text)| (module_of(file), Module::parse(file, text, &names))).collect();
        let used = |module: &Module<'_>| {
            let targets = module.uses.iter().map(|path| defining_file(path, &modules));
            targets.filter(|target| *target != module.file).map(str::to_owned).collect()
        };
        Imports(modules.values().map(|module| (module.file.to_owned(), used(module))).collect())
    }

    /// Returns the import cycles, as the sets of files that can all reach each other.
    pub(crate) fn cycles(&self) -> BTreeSet<BTreeSet<&str>> {
        let reached: BTreeMap<&str, BTreeSet<&str>> =
            self.0.keys().map(|file| (file.as_str(), self.reached_from(file))).collect();
        let cycle = |(file, reachable): (&&str, &BTreeSet<_>)| -> BTreeSet<&str> {
            reachable.iter().copied().filter(|other| reached[other].contains(file)).collect()
        };
        reached.iter().map(cycle).filter(|cycle| !cycle.is_empty()).collect()
    }

    fn reached_from<'a>(&'a self, file: &'a str) -> BTreeSet<&'a str> {
        let (mut reached, mut stack) = (BTreeSet::new(), vec![file]);
        while let Some(next) = stack.pop() {
            stack.extend(self.0[next].iter().map(String::as_str).filter(|used| reached.insert(*used)));
        }
        reached
    }
}

/// Returns the top-level module of a file. For example, `serve.rs` and the files in `serve/` all belong to
/// `serve`.
pub(crate) fn top_level_module(file: &str) -> &str {
    file.split('/').next().unwrap().trim_end_matches(".rs")
}

fn module_of(file: &str) -> Path {
    let parts = file.trim_end_matches(".rs").split('/');
    parts.filter(|part| !matches!(*part, "mod" | "lib")).map(str::to_owned).collect()
}

/// Returns the file that defines the item at `path`, following re-exports.
fn defining_file<'a>(path: &[String], modules: &BTreeMap<Path, Module<'a>>) -> &'a str {
    let length = (0..=path.len()).rev().find(|length| modules.contains_key(&path[..*length])).unwrap();
    let module = &modules[&path[..length]];
    match path.get(length).and_then(|name| module.reexports.get(name)) {
        Some(origin) => defining_file(origin, modules),
        None => module.file,
    }
}

impl<'a> Module<'a> {
    fn parse(file: &'a str, text: &str, names: &BTreeSet<Path>) -> Module<'a> {
        let own = module_of(file);
        let mut module = Module { file, uses: Vec::new(), reexports: BTreeMap::new() };
        let tokens = tokens(text);
        // The modules in scope, by their local names.
        let children = names.iter().filter_map(|name| Some((name.strip_prefix(&own[..])?, name)));
        let children = children.filter(|(rest, _)| rest.len() == 1);
        let mut known: BTreeMap<String, Path> =
            children.map(|(rest, name)| (rest[0].clone(), name.clone())).collect();
        let mut at = 0;
        while at < tokens.len() {
            let before = |back: usize| at.checked_sub(back).map_or("", |at| tokens[at].as_str());
            let is_crate_path =
                matches!(tokens[at].as_str(), "crate" | "super" | "self") || known.contains_key(&tokens[at]);
            if !is_crate_path || before(1) == "::" || tokens.get(at + 1).is_none_or(|next| next != "::") {
                at += 1;
                continue;
            }
            let (is_use, is_public) = (before(1) == "use", matches!(before(2), "pub" | ")"));
            let from = known.get(&tokens[at]).inspect(|_| at += 2).unwrap_or(&own).clone();
            let mut found = Vec::new();
            parse_use_tree(&tokens, &mut at, from, &mut found);
            for (name, path) in found {
                if is_use && names.contains(&path) {
                    known.insert(name.clone(), path.clone());
                }
                // A module that only re-exports an item of its own submodules does not depend on it.
                let is_named_once = tokens.iter().filter(|token| **token == name).count() == 1;
                if !(is_use && is_public && path.starts_with(&own) && is_named_once && name != "*") {
                    module.uses.push(path.clone());
                }
                if is_use && is_public && !names.contains(&path) {
                    module.reexports.insert(name, path);
                }
            }
        }
        module
    }
}

/// Parses a use tree such as `a::{b, c::d}` into paths from the crate root, each paired with its local name.
fn parse_use_tree(tokens: &[String], at: &mut usize, mut path: Path, out: &mut Vec<(String, Path)>) {
    loop {
        *at += 1;
        match tokens[*at - 1].as_str() {
            "{" => {
                while tokens[*at] != "}" {
                    parse_use_tree(tokens, at, path.clone(), out);
                    *at += usize::from(tokens[*at] == ",");
                }
                *at += 1;
                return;
            }
            "crate" => path.clear(),
            "super" => drop(path.pop()),
            "self" => {}
            name => path.push(name.to_owned()),
        }
        if tokens[*at] != "::" {
            let alias = (tokens[*at] == "as").then(|| tokens[*at + 1].clone()).inspect(|_| *at += 2);
            return out.push((alias.or(path.last().cloned()).unwrap_or_default(), path));
        }
        *at += 1;
    }
}

/// Splits the code before a file's test module into words, `::` and single punctuation characters.
fn tokens(text: &str) -> Vec<String> {
    let opens_module = |line: &str| line.contains("mod ") && line.ends_with('{');
    let mut attributes = text.match_indices("#[cfg(test)]\n");
    let tests = attributes
        .find(|(at, attribute)| text[at + attribute.len()..].lines().next().is_some_and(opens_module));
    let code = &text[..tests.map_or(text.len(), |(at, _)| at)];
    let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
    let mut tokens = Vec::new();
    for line in code.lines().map(str::trim_start).filter(|line| !line.starts_with("//")) {
        let mut rest = line;
        while let Some(first) = rest.chars().next() {
            let length = match rest.find(|c| !is_word_char(c)) {
                Some(0) if rest.starts_with("::") => 2,
                Some(0) => first.len_utf8(),
                end => end.unwrap_or(rest.len()),
            };
            tokens.push(rest[..length].to_owned());
            rest = rest[length..].trim_start();
        }
    }
    tokens
}

#[test]
fn all_import_forms_are_recognized() {
    let imports = Imports::from_files(&[
        ("lib.rs", "mod a; mod b; pub use b::deep::Other as Thing;"),
        ("a/mod.rs", "use crate::{b::{self as c, flat::X}, Thing};\n// crate::a::one::Y"),
        (
            "a/one.rs",
            "fn f() { super::two::g::<u8>(); }\n#[cfg(test)]\nmod tests {\nuse crate::b::flat::X; }",
        ),
        ("a/two.rs", "use super::{super::b::flat::X};"),
        ("b.rs", "pub use flat::X; pub use crate::a::two::Z; fn f(x: X) {}"),
        ("b/flat.rs", "use crate::a::one::f;"),
        ("b/deep.rs", "use std::a::one; use crate::a; fn f() { a::two::g(); }"),
    ]);
    let imports_of = |file: &str| imports.0[file].iter().cloned().collect::<Vec<_>>().join(" ");
    let all = ["lib.rs", "a/mod.rs", "a/one.rs", "a/two.rs", "b.rs", "b/deep.rs"].map(imports_of);
    assert_eq!(
        all,
        ["", "b.rs b/deep.rs b/flat.rs", "a/two.rs", "b/flat.rs", "a/two.rs b/flat.rs", "a/mod.rs a/two.rs"]
    );
    let cycles = [["a/mod.rs", "b/deep.rs"].into(), ["a/one.rs", "a/two.rs", "b/flat.rs"].into()];
    assert_eq!(imports.cycles(), cycles.into());
}
