//! The rules of the house that a compiler does not check: lengths, imports, and pages that name real paths.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test stops at the first surprise")]

mod compatibility;
mod imports;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use broker::config;
use broker::config::definition::{Definition, Scope};
use broker::config::topic_config::TOPIC;
use imports::{Imports, floor_of};

const CRATES: [&str; 6] = ["reactor", "wire", "storage", "broker", "loadgen", "perf-reports"];
const LINES_MAX: usize = 700;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace").to_path_buf()
}

fn sources(under: &Path, out: &mut Vec<PathBuf>) {
    let Ok(entries) = fs::read_dir(under) else { return };
    for entry in entries {
        let path = entry.expect("a folder entry").path();
        let name = path.file_name().expect("a name").to_string_lossy().to_string();
        if path.is_dir() {
            if !matches!(name.as_str(), "target" | "node_modules" | ".git" | "data") {
                sources(&path, out);
            }
        } else if path.extension().is_some_and(|ending| ending == "rs") {
            out.push(path);
        }
    }
}

/// Source files with their path from the root and their text.
fn crate_sources() -> Vec<(String, String)> {
    let mut paths = Vec::new();
    for crate_name in CRATES {
        sources(&root().join(crate_name), &mut paths);
    }
    assert!(paths.len() > 30, "the sources were found");
    paths
        .into_iter()
        .map(|path| {
            let text = fs::read_to_string(&path).expect("readable source");
            (path.strip_prefix(root()).expect("under the root").to_string_lossy().to_string(), text)
        })
        .collect()
}

fn is_source(path: &str) -> bool {
    path.contains("/src/")
}

fn code_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim_start).filter(|line| !line.starts_with("//"))
}

#[test]
fn no_source_file_holds_two_nouns() {
    let long: Vec<String> = crate_sources()
        .into_iter()
        .filter(|(path, text)| is_source(path) && text.lines().count() > LINES_MAX)
        .map(|(path, text)| format!("{path}: {} lines", text.lines().count()))
        .collect();
    assert!(long.is_empty(), "files over {LINES_MAX} lines: {long:#?}");
}

#[test]
fn unsafe_code_lives_in_the_reactor() {
    for (path, text) in crate_sources() {
        if path.starts_with("reactor/") || !is_source(&path) {
            continue;
        }
        for line in code_lines(&text) {
            for banned in
                ["unsafe {", "unsafe fn", "unsafe impl", "use libc", "libc::", "use io_uring", "io_uring::"]
            {
                assert!(!line.contains(banned), "{path} has `{banned}`: {line}");
            }
        }
    }
    for crate_root in ["wire/src/lib.rs", "storage/src/lib.rs", "broker/src/lib.rs", "broker/src/main.rs"] {
        let text = fs::read_to_string(root().join(crate_root)).expect("crate root");
        assert!(text.contains("#![forbid(unsafe_code)]"), "{crate_root} forbids unsafe code");
    }
}

#[test]
fn tokio_stays_on_the_control_thread() {
    for (path, text) in crate_sources() {
        if path.starts_with("broker/src/control/") || !is_source(&path) {
            continue;
        }
        for line in code_lines(&text) {
            assert!(!line.contains("tokio::"), "{path} uses tokio: {line}");
        }
    }
}

/// Of a crate's library, or of its program if it has none.
fn imports_of(crate_name: &str, all: &[(String, String)]) -> Imports {
    let folder = format!("{crate_name}/src/");
    let has_library = root().join(&folder).join("lib.rs").exists();
    let own = all.iter().filter_map(|(path, text)| match path.strip_prefix(&folder)? {
        "main.rs" if has_library => None,
        "main.rs" => Some(("lib.rs", text.as_str())),
        file => Some((file, text.as_str())),
    });
    Imports::of(&own.collect::<Vec<_>>())
}

/// The broker's folders and files from the lowest floor up. None uses what is on a higher one.
const FLOORS: [&[&str]; 12] = [
    &["lib", "ids", "metrics"],
    &["config", "limits"],
    &["auth", "session", "quorum", "replication"],
    &["metadata", "transport"],
    &["cluster"],
    &["args", "control"],
    &["cli", "shard"],
    &["coordinator", "streams"],
    &["handlers"],
    &["net"],
    &["start"],
    &["serve"],
];

/// The same of storage.
const STORAGE_FLOORS: [&[&str]; 13] = [
    &[
        "lib",
        "types",
        "limits",
        "error",
        "corrupt",
        "crc",
        "seeded",
        "shares",
        "fair_line",
        "fair_turns",
        "commit_rate",
        "disk_claims",
        "options",
    ],
    &["data_dir", "producer_state"],
    &["log_state"],
    &["commit_log", "checkpoint"],
    &["shard_state"],
    &["segments"],
    &["read", "writeback"],
    &["checkpointer", "freeing", "deletion", "sweep", "lost_segments"],
    &["maintenance", "still", "recovery", "folder_check"],
    &["append", "truncate", "log_start", "retention", "log", "damage"],
    &["compaction", "verify"],
    &["store"],
    &["hand_over"],
];

fn check_floors(crate_name: &str, floors: &[&[&str]], all: &[(String, String)]) {
    let height = |file: &str| {
        let found = floors.iter().position(|floor| floor.contains(&floor_of(file)));
        found.unwrap_or_else(|| panic!("{crate_name}/src/{file} is on no floor"))
    };
    let imports = imports_of(crate_name, all);
    let uses = imports.0.iter().flat_map(|(file, used)| used.iter().map(move |other| (file, other)));
    let upward: Vec<_> = uses.filter(|(file, other)| height(other) > height(file)).collect();
    assert!(upward.is_empty(), "files of {crate_name} look up: {upward:#?}");
}

#[test]
fn lower_floors_do_not_look_up() {
    let mut all = crate_sources();
    all.retain(|(path, _)| !path.contains("/tests"));
    check_floors("storage", &STORAGE_FLOORS, &all);
    // The broker's tests keep to it too, but for the one that adds up the memory of all floors.
    let mut all = crate_sources();
    for (_, text) in all.iter_mut().filter(|(path, _)| path != "broker/src/limits.rs") {
        *text = text.replace("#[cfg(test)]", "");
    }
    check_floors("broker", &FLOORS, &all);
}

#[test]
fn clients_get_at_topics_by_one_look_up() {
    let others = ["image.topic(", "image().topic(", "topic_by_id(", ".topics()", ".topics_from("];
    let serves = |path: &str| {
        ["broker/src/handlers/", "broker/src/control/commands/"].iter().any(|of| path.starts_with(of))
    };
    let all: Vec<_> = crate_sources().into_iter().filter(|(path, _)| serves(path)).collect();
    assert!(all.len() > 30);
    for (path, text) in all {
        let code: String = code_lines(&text).map(str::trim).collect();
        let found = others.iter().find(|other| code.contains(**other));
        assert!(found.is_none(), "{path} has {found:?}: use `image.seen_by(session)`");
    }
}

/// Circles that there are, by one of their files, and how many they have at most.
const CIRCLES_KNOWN: [(&str, &str, usize); 1] = [
    // Everything reaches its thread's reactor, which owns the drivers of everything: that is its design.
    ("reactor", "executor.rs", usize::MAX),
];

#[test]
fn no_circle_of_imports_leaves_its_folder() {
    let (mut all, mut known) = (crate_sources(), 0);
    all.retain(|(path, _)| !path.contains("/tests"));
    for crate_name in CRATES {
        for circle in imports_of(crate_name, &all).circles() {
            let is_known = |(of, file, most): &(&str, &str, usize)| {
                *of == crate_name && circle.contains(file) && circle.len() <= *most
            };
            if CIRCLES_KNOWN.iter().any(is_known) {
                known += 1;
                continue;
            }
            let folders: BTreeSet<&str> = circle.iter().map(|file| floor_of(file)).collect();
            assert!(folders.len() == 1, "these files of {crate_name} use one another: {circle:#?}");
        }
    }
    assert_eq!(known, CIRCLES_KNOWN.len(), "one that is gone is taken off the list");
}

#[test]
fn every_path_that_the_architecture_names_exists() {
    let text = fs::read_to_string(root().join("ARCHITECTURE.md")).expect("ARCHITECTURE.md");
    let mut named = 0;
    for word in text.split('`').skip(1).step_by(2) {
        let looks_like_path = word.contains('/') && !word.contains(' ') && !word.contains('<');
        if looks_like_path {
            named += 1;
            assert!(root().join(word).exists(), "ARCHITECTURE.md names {word}, which does not exist");
        }
    }
    assert!(named > 10, "ARCHITECTURE.md names its paths");
}

/// The arguments of every call of a macro in the code of a file, up to its tests.
fn calls<'a>(text: &'a str, name: &str) -> Vec<&'a str> {
    let code = text.split("#[cfg(test)]\nmod tests {").next().expect("the first part");
    let start = format!("{name}!(");
    let mut found = Vec::new();
    for (at, _) in code.match_indices(&start) {
        let word = code[..at].chars().next_back().is_some_and(|char| char.is_alphanumeric() || char == '_');
        let comment = code[..at].rsplit('\n').next().is_some_and(|line| line.trim_start().starts_with("//"));
        if word || comment {
            continue;
        }
        let arguments = &code[at + start.len()..];
        let (mut depth, mut quoted, mut escaped) = (1, false, false);
        let end = arguments.char_indices().find_map(|(index, char)| {
            match char {
                _ if escaped => escaped = false,
                '\\' => escaped = true,
                '"' => quoted = !quoted,
                '(' if !quoted => depth += 1,
                ')' if !quoted => depth -= 1,
                _ => {}
            }
            (depth == 0).then_some(index)
        });
        found.push(&arguments[..end.expect("a call ends")]);
    }
    found
}

#[test]
fn every_log_line_at_warn_or_above_has_fields_and_is_explained() {
    let page = fs::read_to_string(root().join("docs/operations.md")).expect("docs/operations.md");
    let mut messages = BTreeSet::new();
    for (path, text) in crate_sources() {
        let is_broker =
            ["reactor/", "storage/", "wire/", "broker/"].iter().any(|part| path.starts_with(part));
        if !is_broker || !is_source(&path) || path.contains("/tests") {
            continue;
        }
        let of_level = |level| calls(&text, level).into_iter().map(move |arguments| (level, arguments));
        for (level, arguments) in ["warn", "error"].into_iter().flat_map(of_level) {
            let arguments = arguments.trim().trim_end_matches(',').trim_end();
            let message = arguments.strip_suffix('"').and_then(|rest| rest.rsplit('"').next());
            let message = message.unwrap_or_else(|| panic!("{path}: no message in {arguments}"));
            assert!(!message.contains('{'), "{path}: what varies is a field: {message}");
            let fields = arguments[..arguments.len() - message.len() - 2].trim();
            assert!(fields.ends_with(','), "{path}: no field in {arguments}");
            let heading = if level == "warn" { "\n### Warn\n" } else { "\n### Error\n" };
            let table = page.split(heading).nth(1).and_then(|rest| rest.split("\n#").next());
            assert!(
                table.is_some_and(|table| table.contains(&format!("| `{message}` |"))),
                "docs/operations.md lacks `{message}` of {path} among those at {level}"
            );
            messages.insert(message.to_owned());
        }
    }
    assert!(messages.len() > 30, "the log lines were found");
    let lines =
        page.split("## Log lines").nth(1).and_then(|rest| rest.split("\n## ").next()).expect("a section");
    for explained in lines.lines().filter_map(|row| row.strip_prefix("| `")?.split('`').next()) {
        assert!(
            messages.contains(explained),
            "docs/operations.md explains `{explained}`, which nothing says"
        );
    }
}

/// Lines of the data plane that need no pace, by what bounds them.
const LINES_BOUNDED_OTHERWISE: [&str; 22] = [
    // The pace itself, one a second.
    "lines that clients caused were left out",
    // Once, or with a pause of its own.
    "address in use, waiting for it",
    "this machine does not have the address, waiting for it",
    "accept failed",
    "a client has no memory left for new groups",
    "read failed",
    "records not deleted",
    // With each time that a partition's groups are loaded, or written once more.
    "groups not loaded: their consumers cannot work",
    "transactions not loaded: their producers cannot work",
    "transactions are loaded from a damaged log: some may hang, or end in part",
    "groups loaded",
    "groups brought home",
    "groups that belong to another partition stay here too",
    "groups that belong to another partition could not be brought there",
    "old positions do not say yet of which topic they are",
    "groups are loaded again from a log that lost its end",
    "group records refused midway, groups are loaded again",
    "groups not written once more, their log stays long",
    "log of groups not shortened",
    "many group records could not be read",
    "group records that cannot be read are passed over",
    // A bug.
    "group records not encoded",
];

#[test]
fn no_client_writes_the_log_without_a_pace() {
    let folders = ["net", "handlers", "coordinator", "shard"].map(|name| format!("broker/src/{name}/"));
    let mut paced = 0;
    for (path, text) in crate_sources() {
        if !folders.iter().any(|folder| path.starts_with(folder)) || path.contains("/tests") {
            continue;
        }
        let code = text.split("#[cfg(test)]\nmod tests {").next().expect("the first part");
        let lines: Vec<&str> = code.lines().collect();
        for (at, line) in lines.iter().enumerate() {
            let says = ["info!(", "warn!(", "error!("].iter().any(|name| line.contains(name));
            if !says || line.trim_start().starts_with("//") {
                continue;
            }
            // The question stands in the condition before the line, or in a match's before that.
            let asks = |before: &&str| before.contains(".allows()") || before.contains(".may_log()");
            if lines[at.saturating_sub(8)..at].iter().any(asks) {
                paced += 1;
                continue;
            }
            let call = lines[at..].iter().take(6).copied().collect::<String>();
            assert!(
                LINES_BOUNDED_OTHERWISE.iter().any(|known| call.contains(&format!("\"{known}\""))),
                "{path}:{}: a client may cause this line without end; ask a LogPace first",
                at + 1
            );
        }
    }
    assert!(paced > 10, "the lines were found");
}

/// What the text of a setting says that nobody reads.
const SAYS_UNREAD: [&str; 3] = ["No effect", "Kept for tools", "Not built"];

#[test]
fn every_setting_is_read_or_says_that_it_has_no_effect() {
    let (mut code, mut fields) = (String::new(), BTreeMap::<String, BTreeSet<String>>::new());
    for (path, text) in crate_sources() {
        if !path.starts_with("broker/src/") || path.contains("/tests") {
            continue;
        }
        for line in code_lines(text.split("#[cfg(test)]\nmod tests {").next().expect("the first part")) {
            // A line of a table: "the.name" => field: its type.
            if let Some((name, rest)) = line.strip_prefix('"').and_then(|line| line.split_once("\" => "))
                && let Some((field, _)) = rest.split_once(": ")
            {
                fields.entry(name.to_owned()).or_default().insert(format!(".{field}"));
            }
            // Without what is quoted.
            code.extend(line.split('"').step_by(2).chain(["\n"]));
        }
    }
    let is_field =
        |after: &str| !after.starts_with(|next: char| next.is_alphanumeric() || "_(".contains(next));
    let has_reader = |field: &String| {
        code.match_indices(field.as_str()).any(|(at, _)| is_field(&code[at + field.len()..]))
    };
    let own = |setting: &Definition| fields[setting.name].iter().any(has_reader);
    let is_read = |setting: &Definition| {
        let gives_default = |topic: &&Definition| topic.synonyms.iter().any(|each| each.name == setting.name);
        own(setting) || TOPIC.iter().filter(gives_default).any(own)
    };
    let takes_one_value = |setting: &Definition| {
        let allowed = setting.allowed();
        allowed == "false" || allowed.starts_with("one of ") && !allowed.contains(',')
    };
    let all = config::sections().into_iter().flat_map(|(_, table)| table).chain(TOPIC);
    let ignored: Vec<&str> = all
        .filter(|each| !takes_one_value(each) && !SAYS_UNREAD.iter().any(|words| each.doc.contains(words)))
        .filter(|each| !is_read(each))
        .map(|each| each.name)
        .collect();
    assert!(ignored.is_empty(), "these settings are taken and ignored: {ignored:?}");
}

#[test]
fn what_may_change_while_running_is_not_read_from_the_start() {
    let mut all = crate_sources();
    // The check of a start is about that start.
    all.retain(|(path, _)| {
        path.starts_with("broker/src/") && !path.contains("/tests") && path != "broker/src/start/check.rs"
    });
    let lines = all
        .iter()
        .filter(|(path, _)| path.starts_with("broker/src/config/"))
        .flat_map(|(_, text)| code_lines(text));
    let fields = lines.filter_map(|line| {
        let (name, rest) = line.strip_prefix('"')?.split_once("\" => ")?;
        config::find(name).filter(|setting| setting.scope == Scope::ClusterWide)?;
        Some(rest.split_once(": ")?.0)
    });
    let fields: Vec<&str> = fields.collect();
    assert!(fields.contains(&"producer_id_expiration_ms"));
    for (path, text) in &all {
        let code: String = code_lines(text).collect();
        for after in code.split("config.").skip(1) {
            let mut words = after.split(|char: char| !char.is_alphanumeric() && char != '_');
            let (table, field) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
            let is_stale = after.starts_with(&format!("{table}.{field}")) && fields.contains(&field);
            assert!(!is_stale, "{path} reads config.{table}.{field}: use `shard.running()`");
        }
    }
}

#[test]
fn pages_link_to_files_that_exist() {
    for page in ["README.md", "ARCHITECTURE.md", "CHANGELOG.md"] {
        let text = fs::read_to_string(root().join(page)).expect(page);
        for target in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if !target.contains("://") && !target.starts_with('#') {
                let file = target.split('#').next().expect("a path");
                assert!(root().join(file).exists(), "{page} links to {target}, which does not exist");
            }
        }
    }
}
