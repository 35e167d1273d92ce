//! Which file of a crate uses which: by `use` and by paths in code, through `super::`, braces and re-exports. Tests and comments do not
//! count.

use std::collections::{BTreeMap, BTreeSet};

type Path = Vec<String>;

/// For each file those that it uses; all by their paths below `src/`.
pub(crate) struct Imports(pub(crate) BTreeMap<String, BTreeSet<String>>);

/// One file.
struct Module<'a> {
    file: &'a str,
    uses: Vec<Path>,
    /// Names that it only passes on, and what they stand for.
    passed_on: BTreeMap<String, Path>,
}

impl Imports {
    /// From the files of one crate with their texts.
    pub(crate) fn of(files: &[(&str, &str)]) -> Imports {
        let names: BTreeSet<Path> = files.iter().map(|(file, _)| module_of(file)).collect();
        let modules: BTreeMap<Path, Module<'_>> =
            files.iter().map(|(file, text)| (module_of(file), Module::read(file, text, &names))).collect();
        let used = |module: &Module<'_>| {
            let homes = module.uses.iter().map(|path| home_of(path, &modules));
            homes.filter(|home| *home != module.file).map(str::to_owned).collect()
        };
        Imports(modules.values().map(|module| (module.file.to_owned(), used(module))).collect())
    }

    /// Sets of files of which each leads to all the others.
    pub(crate) fn circles(&self) -> BTreeSet<BTreeSet<&str>> {
        let reached: BTreeMap<&str, BTreeSet<&str>> =
            self.0.keys().map(|file| (file.as_str(), self.reached_from(file))).collect();
        let circle = |(file, from_it): (&&str, &BTreeSet<_>)| -> BTreeSet<&str> {
            from_it.iter().copied().filter(|other| reached[other].contains(file)).collect()
        };
        reached.iter().map(circle).filter(|circle| !circle.is_empty()).collect()
    }

    fn reached_from<'a>(&'a self, file: &'a str) -> BTreeSet<&'a str> {
        let (mut reached, mut open) = (BTreeSet::new(), vec![file]);
        while let Some(next) = open.pop() {
            open.extend(self.0[next].iter().map(String::as_str).filter(|used| reached.insert(*used)));
        }
        reached
    }
}

/// The first part of a file's path: `serve.rs` belongs to `serve/`.
pub(crate) fn floor_of(file: &str) -> &str {
    file.split('/').next().unwrap().trim_end_matches(".rs")
}

fn module_of(file: &str) -> Path {
    let parts = file.trim_end_matches(".rs").split('/');
    parts.filter(|part| !matches!(*part, "mod" | "lib")).map(str::to_owned).collect()
}

/// The file in which what a path names is written.
fn home_of<'a>(path: &[String], modules: &BTreeMap<Path, Module<'a>>) -> &'a str {
    let length = (0..=path.len()).rev().find(|length| modules.contains_key(&path[..*length])).unwrap();
    let module = &modules[&path[..length]];
    match path.get(length).and_then(|name| module.passed_on.get(name)) {
        Some(origin) => home_of(origin, modules),
        None => module.file,
    }
}

impl<'a> Module<'a> {
    fn read(file: &'a str, text: &str, names: &BTreeSet<Path>) -> Module<'a> {
        let own = module_of(file);
        let mut module = Module { file, uses: Vec::new(), passed_on: BTreeMap::new() };
        let tokens = tokens(text);
        // Modules by the names that they have here.
        let children = names.iter().filter_map(|name| Some((name.strip_prefix(&own[..])?, name)));
        let children = children.filter(|(rest, _)| rest.len() == 1);
        let mut known: BTreeMap<String, Path> =
            children.map(|(rest, name)| (rest[0].clone(), name.clone())).collect();
        let mut at = 0;
        while at < tokens.len() {
            let before = |back: usize| at.checked_sub(back).map_or("", |at| tokens[at].as_str());
            let is_ours =
                matches!(tokens[at].as_str(), "crate" | "super" | "self") || known.contains_key(&tokens[at]);
            if !is_ours || before(1) == "::" || tokens.get(at + 1).is_none_or(|next| next != "::") {
                at += 1;
                continue;
            }
            let (is_use, is_public) = (before(1) == "use", matches!(before(2), "pub" | ")"));
            let from = known.get(&tokens[at]).inspect(|_| at += 2).unwrap_or(&own).clone();
            let mut found = Vec::new();
            tree(&tokens, &mut at, from, &mut found);
            for (name, path) in found {
                if is_use && names.contains(&path) {
                    known.insert(name.clone(), path.clone());
                }
                // A folder's face passes on what lies in it, and needs none of it.
                let is_named_once = tokens.iter().filter(|token| **token == name).count() == 1;
                if !(is_use && is_public && path.starts_with(&own) && is_named_once && name != "*") {
                    module.uses.push(path.clone());
                }
                if is_use && is_public && !names.contains(&path) {
                    module.passed_on.insert(name, path);
                }
            }
        }
        module
    }
}

/// Reads `a::{b, c::d}` as paths from the crate's root, each with the name that it gets.
fn tree(tokens: &[String], at: &mut usize, mut path: Path, out: &mut Vec<(String, Path)>) {
    loop {
        *at += 1;
        match tokens[*at - 1].as_str() {
            "{" => {
                while tokens[*at] != "}" {
                    tree(tokens, at, path.clone(), out);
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

/// Words, `::` and single signs of the code before a file's tests.
fn tokens(text: &str) -> Vec<String> {
    let opens_module = |line: &str| line.contains("mod ") && line.ends_with('{');
    let mut marks = text.match_indices("#[cfg(test)]\n");
    let tests = marks.find(|(at, mark)| text[at + mark.len()..].lines().next().is_some_and(opens_module));
    let code = &text[..tests.map_or(text.len(), |(at, _)| at)];
    let is_of_word = |sign: char| sign.is_alphanumeric() || sign == '_';
    let mut tokens = Vec::new();
    for line in code.lines().map(str::trim_start).filter(|line| !line.starts_with("//")) {
        let mut rest = line;
        while let Some(first) = rest.chars().next() {
            let length = match rest.find(|sign| !is_of_word(sign)) {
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
fn imports_are_seen_however_they_are_written() {
    let imports = Imports::of(&[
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
    let of = |file: &str| imports.0[file].iter().cloned().collect::<Vec<_>>().join(" ");
    let all = ["lib.rs", "a/mod.rs", "a/one.rs", "a/two.rs", "b.rs", "b/deep.rs"].map(of);
    assert_eq!(
        all,
        ["", "b.rs b/deep.rs b/flat.rs", "a/two.rs", "b/flat.rs", "a/two.rs b/flat.rs", "a/mod.rs a/two.rs"]
    );
    let circles = [["a/mod.rs", "b/deep.rs"].into(), ["a/one.rs", "a/two.rs", "b/flat.rs"].into()];
    assert_eq!(imports.circles(), circles.into());
}
