//! Checks project conventions that the compiler does not: file length, module layering, log lines, settings,
//! and paths and links in the documentation.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

mod compatibility;
mod imports;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use broker_config::definition::{Definition, Scope};
use broker_config::topic_config::TOPIC;

use imports::{Imports, top_level_module};

/// The top-level directories that contain Rust code.
const SOURCE_DIRS: [&str; 6] = ["reactor", "wire", "storage", "broker", "loadgen", "perf-reports"];
const LINES_MAX: usize = 750;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the crate should be inside the workspace")
        .to_path_buf()
}

fn files_with_extension(under: &Path, extension: &str, out: &mut Vec<PathBuf>) {
    let Ok(entries) = fs::read_dir(under) else { return };
    for entry in entries {
        let path = entry.expect("failed to read a directory entry").path();
        let name = path
            .file_name()
            .expect("a directory entry should have a file name")
            .to_string_lossy()
            .to_string();
        if path.is_dir() {
            if !matches!(name.as_str(), "target" | "node_modules" | ".git" | "data") {
                files_with_extension(&path, extension, out);
            }
        } else if path.extension().is_some_and(|found| found == extension) {
            out.push(path);
        }
    }
}

/// Returns every Rust file as its path relative to the workspace root and its contents.
fn crate_sources() -> Vec<(String, String)> {
    let mut paths = Vec::new();
    for dir in SOURCE_DIRS {
        files_with_extension(&root().join(dir), "rs", &mut paths);
    }
    assert!(paths.len() > 30, "found suspiciously few source files");
    paths
        .into_iter()
        .map(|path| {
            let text = fs::read_to_string(&path).expect("failed to read a source file");
            (
                path.strip_prefix(root())
                    .expect("the path should be inside the workspace")
                    .to_string_lossy()
                    .to_string(),
                text,
            )
        })
        .collect()
}

/// Returns the directory of every crate, relative to the workspace root.
fn crate_dirs(all: &[(String, String)]) -> BTreeSet<&str> {
    all.iter().filter_map(|(path, _)| Some(path.split_once("/src/")?.0)).collect()
}

fn is_source(path: &str) -> bool {
    path.contains("/src/")
}

fn code_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim_start).filter(|line| !line.starts_with("//"))
}

#[test]
fn source_files_are_within_line_limit() {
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
    for (path, text) in crate_sources() {
        let is_crate_root = path.ends_with("/src/lib.rs") || path == "broker/src/main.rs";
        if is_crate_root && !path.starts_with("reactor/") {
            assert!(text.contains("#![forbid(unsafe_code)]"), "{path} must forbid unsafe code");
        }
    }
}

#[test]
fn tokio_stays_off_the_shards() {
    for (path, text) in crate_sources() {
        let may_use_tokio = ["broker/controller/", "broker/bucket/", "broker/tools/http/"]
            .iter()
            .any(|dir| path.starts_with(dir));
        if may_use_tokio || !is_source(&path) {
            continue;
        }
        for line in code_lines(&text) {
            assert!(!line.contains("tokio::"), "{path} uses tokio: {line}");
        }
    }
}

/// Returns the import graph of a crate's library, or of its binary if it has no library.
fn imports_of(crate_name: &str, all: &[(String, String)]) -> Imports {
    let dir = format!("{crate_name}/src/");
    let has_library = root().join(&dir).join("lib.rs").exists();
    let own = all.iter().filter_map(|(path, text)| match path.strip_prefix(&dir)? {
        "main.rs" if has_library => None,
        "main.rs" => Some(("lib.rs", text.as_str())),
        file => Some((file, text.as_str())),
    });
    Imports::from_files(&own.collect::<Vec<_>>())
}

/// The layers of the storage crate's top-level modules, lowest first.
const STORAGE_LAYERS: [&[&str]; 13] = [
    &[
        "lib",
        "types",
        "limits",
        "error",
        "corrupt",
        "crc",
        "commit_rate",
        "dir_listing",
        "disk_claims",
        "options",
    ],
    &["data_dir", "producer_state"],
    &["log_state"],
    &["commit_log", "checkpoint"],
    &["shard_state"],
    &["segments", "cache_files"],
    &["read", "writeback"],
    &["checkpointer", "incremental_free", "deletion", "sweep", "lost_segments"],
    &["maintenance", "freeze", "recovery"],
    &["append", "truncate", "log_start", "retention", "log", "skip_corrupt"],
    &["compaction", "verify", "scrub", "flagged", "tiered", "memory_logs"],
    &["store"],
    &["resharding", "disks", "hold", "dir_check"],
];

fn check_layers(crate_name: &str, layers: &[&[&str]], all: &[(String, String)]) {
    let layer_of = |file: &str| {
        let found = layers.iter().position(|layer| layer.contains(&top_level_module(file)));
        found.unwrap_or_else(|| panic!("{crate_name}/src/{file} is not assigned to a layer"))
    };
    let imports = imports_of(crate_name, all);
    let uses = imports.0.iter().flat_map(|(file, used)| used.iter().map(move |other| (file, other)));
    let upward: Vec<_> = uses.filter(|(file, other)| layer_of(other) > layer_of(file)).collect();
    assert!(upward.is_empty(), "files of {crate_name} import from a higher layer: {upward:#?}");
}

#[test]
fn modules_do_not_import_from_higher_layers() {
    let mut all = crate_sources();
    all.retain(|(path, _)| !path.contains("/tests"));
    check_layers("storage", &STORAGE_LAYERS, &all);
}

#[test]
fn request_handlers_use_only_authorized_topic_lookup() {
    let forbidden = [
        "image.topic(",
        "image().topic(",
        "topic_by_id(",
        ".topics()",
        ".topics_from(",
        ".topics_unordered(",
    ];
    let serves_clients = |path: &str| {
        [
            "broker/protocols/kafka/src/handlers/",
            "broker/controller/src/commands/",
            "broker/server/src/append",
            "broker/server/src/read",
            "broker/server/src/route",
            "broker/server/src/transactions/",
        ]
        .iter()
        .any(|prefix| path.starts_with(prefix))
    };
    let all: Vec<_> = crate_sources().into_iter().filter(|(path, _)| serves_clients(path)).collect();
    assert!(all.len() > 30);
    for (path, text) in all {
        let code: String = code_lines(&text).map(str::trim).collect();
        let found = forbidden.iter().find(|pattern| code.contains(**pattern));
        assert!(found.is_none(), "{path} contains {found:?}; use `image.view_for(session)` instead");
    }
}

/// Allowed import cycles, as the crate, one file of the cycle, and its maximum number of files.
const ALLOWED_CYCLES: [(&str, &str, usize); 1] = [
    // By design, every module uses its thread's reactor, which in turn owns all drivers.
    ("reactor", "executor.rs", usize::MAX),
];

#[test]
fn import_cycles_stay_within_one_top_level_module() {
    let (mut all, mut known) = (crate_sources(), 0);
    all.retain(|(path, _)| !path.contains("/tests"));
    // A crate under `broker/` is one component, so its modules may depend on each other.
    for crate_name in crate_dirs(&all).iter().filter(|dir| !dir.starts_with("broker/")) {
        for cycle in imports_of(crate_name, &all).cycles() {
            let is_known = |(owner, file, max_len): &(&str, &str, usize)| {
                owner == crate_name && cycle.contains(file) && cycle.len() <= *max_len
            };
            if ALLOWED_CYCLES.iter().any(is_known) {
                known += 1;
                continue;
            }
            let modules: BTreeSet<&str> = cycle.iter().map(|file| top_level_module(file)).collect();
            assert!(modules.len() == 1, "import cycle in {crate_name}: {cycle:#?}");
        }
    }
    assert_eq!(
        known,
        ALLOWED_CYCLES.len(),
        "an allowed cycle no longer exists; remove it from ALLOWED_CYCLES"
    );
}

#[test]
fn paths_in_architecture_doc_exist() {
    let text = fs::read_to_string(root().join("ARCHITECTURE.md")).expect("ARCHITECTURE.md");
    let mut named = 0;
    for word in text.split('`').skip(1).step_by(2) {
        let looks_like_path = word.contains('/') && !word.contains(' ') && !word.contains('<');
        if looks_like_path {
            named += 1;
            assert!(root().join(word).exists(), "ARCHITECTURE.md mentions {word}, which does not exist");
        }
    }
    assert!(named > 10, "found suspiciously few paths in ARCHITECTURE.md");
}

/// Returns the argument text of every call to the macro `name` before a file's test module.
fn macro_calls<'a>(text: &'a str, name: &str) -> Vec<&'a str> {
    let code = text.split("#[cfg(test)]\nmod tests {").next().expect("split always yields a first part");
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
        found.push(&arguments[..end.expect("unterminated macro call")]);
    }
    found
}

#[test]
fn warn_and_error_logs_have_fields_and_are_documented() {
    let page = fs::read_to_string(root().join("docs/reference/log-messages.md"))
        .expect("docs/reference/log-messages.md");
    let mut messages = BTreeSet::new();
    for (path, text) in crate_sources() {
        let is_broker =
            ["reactor/", "storage/", "wire/", "broker/"].iter().any(|part| path.starts_with(part));
        if !is_broker || !is_source(&path) || path.contains("/tests") {
            continue;
        }
        let calls_at = |level| macro_calls(&text, level).into_iter().map(move |arguments| (level, arguments));
        for (level, arguments) in ["warn", "error"].into_iter().flat_map(calls_at) {
            let arguments = arguments.trim().trim_end_matches(',').trim_end();
            let message = arguments.strip_suffix('"').and_then(|rest| rest.rsplit('"').next());
            let message = message.unwrap_or_else(|| panic!("{path}: no message in {arguments}"));
            assert!(
                !message.contains('{'),
                "{path}: use fields instead of placeholders in log message: {message}"
            );
            let fields = arguments[..arguments.len() - message.len() - 2].trim();
            assert!(fields.ends_with(','), "{path}: log line has no fields: {arguments}");
            let heading = if level == "warn" { "\n### Warn\n" } else { "\n### Error\n" };
            let table = page.split(heading).nth(1).and_then(|rest| rest.split("\n#").next());
            assert!(
                table.is_some_and(|table| table.contains(&format!("| `{message}` |"))),
                "docs/reference/log-messages.md does not list `{message}` from {path} at level {level}"
            );
            messages.insert(message.to_owned());
        }
    }
    assert!(messages.len() > 30, "found suspiciously few log lines");
    let lines = page
        .split("## Log lines")
        .nth(1)
        .and_then(|rest| rest.split("\n## ").next())
        .expect("docs/reference/log-messages.md should have a section on log lines");
    for documented in lines.lines().filter_map(|row| row.strip_prefix("| `")?.split('`').next()) {
        assert!(
            messages.contains(documented),
            "docs/reference/log-messages.md documents `{documented}`, which is never logged"
        );
    }
}

/// Data plane log messages that need no rate limiter, grouped by what bounds their rate.
const RATE_LIMIT_EXEMPT_MESSAGES: [&str; 34] = [
    // The rate limiter's own summary, at most once per second.
    "suppressed client-triggered log messages",
    // Logged once, or with their own backoff.
    "listener address is in use; waiting for it",
    "listener address is not assigned to this machine; waiting for it",
    "accept failed",
    "client reached its group memory limit; consider raising groups.bytes",
    "failed to read records",
    "failed to read tiered records",
    "failed to delete records",
    // Logged once per load or snapshot of a coordinator partition.
    "failed to load groups; their consumers are blocked until a retry succeeds",
    "failed to load transactions; their producers are blocked until a retry succeeds",
    "loaded transactions from a corrupt log; some may hang or complete only partially",
    "failed to load the state of queues; they are blocked until a retry succeeds",
    "loaded the state of queues from a corrupt log; some records may be delivered again",
    "finished loading groups and offsets",
    "adopted groups from other offsets partitions",
    "failed to delete relocated groups from their old offsets partition",
    "failed to relocate groups that belong to another offsets partition",
    "failed to add topic IDs to old offset records",
    "failed to flush offsets log; loading groups from its durable part",
    "group records were only partly appended; reloading groups",
    "failed to write group snapshot; offsets log was not trimmed",
    "failed to trim offsets log",
    "many coordinator log ranges were unreadable",
    "skipping unreadable coordinator records",
    // Logged once per load of a partition's queues.
    "cannot load the state of queues",
    "the log has lost records that a queue had read",
    "the state of a queue was lost; it restarts at the log start offset",
    // Logged once per topic and shard.
    "a record has a delay header but is delivered at once, because delay.enable is false",
    // Logged once per outage, claim or leader epoch of tiered storage.
    "this node cannot write to the bucket",
    "this node can write to the bucket again",
    "adopted the bucket at a client's request",
    "replacing records in the bucket by those of an uncleanly elected leader",
    "saved local records whose offsets have other records in the bucket",
    // Logged only if there is a bug.
    "failed to encode group records",
];

/// Only constants and the operator's configuration may bypass the limits of `broker_filter::regex`.
#[test]
fn regular_expressions_of_clients_are_bounded() {
    let exempt = ["filter/src/regex/", "config/src/", "security/src/auth/", "tools/cli/src/commands/debug.rs"];
    for (path, text) in crate_sources() {
        let compiles = [" Regex::new", "(Regex::new", "::Regex::new", "RegexBuilder"]
            .iter()
            .any(|call| text.contains(call));
        let is_exempt = !is_source(&path) || exempt.iter().any(|part| path.contains(part));
        assert!(!compiles || is_exempt, "{path}: use broker_filter::regex");
    }
}

#[test]
fn client_triggered_logs_are_rate_limited() {
    let dirs = ["kafka", "server", "coordinator", "shard"].map(|name| format!("broker/{name}/src/"));
    let mut rate_limited = 0;
    for (path, text) in crate_sources() {
        if !dirs.iter().any(|dir| path.starts_with(dir)) || path.contains("/tests") {
            continue;
        }
        let code = text.split("#[cfg(test)]\nmod tests {").next().expect("split always yields a first part");
        let lines: Vec<&str> = code.lines().collect();
        for (at, line) in lines.iter().enumerate() {
            let is_log_call = ["info!(", "warn!(", "error!("].iter().any(|name| line.contains(name));
            if !is_log_call || line.trim_start().starts_with("//") {
                continue;
            }
            // The rate limiter is checked in a preceding `if` condition or `match` guard.
            let checks_limiter =
                |before: &&str| before.contains(".allows()") || before.contains(".may_log()");
            if lines[at.saturating_sub(8)..at].iter().any(checks_limiter) {
                rate_limited += 1;
                continue;
            }
            let call = lines[at..].iter().take(6).copied().collect::<String>();
            assert!(
                RATE_LIMIT_EXEMPT_MESSAGES.iter().any(|known| call.contains(&format!("\"{known}\""))),
                "{path}:{}: a client may trigger this log line without limit; check a LogRateLimiter \
                 first",
                at + 1
            );
        }
    }
    assert!(rate_limited > 10, "found suspiciously few rate-limited log lines");
}

/// Phrases that mark a setting's description as having no effect.
const NO_EFFECT_MARKERS: [&str; 2] = ["No effect", "Not implemented"];

#[test]
fn every_setting_is_read_or_documented_as_ignored() {
    let (mut code, mut fields) = (String::new(), BTreeMap::<String, BTreeSet<String>>::new());
    for (path, text) in crate_sources() {
        if !path.starts_with("broker/") || path.contains("/tests") {
            continue;
        }
        for line in code_lines(
            text.split("#[cfg(test)]\nmod tests {").next().expect("split always yields a first part"),
        ) {
            // A row of a settings table has the form `"the.name" => field: Type`.
            if let Some((name, rest)) = line.strip_prefix('"').and_then(|line| line.split_once("\" => "))
                && let Some((field, _)) = rest.split_once(": ")
            {
                fields.entry(name.to_owned()).or_default().insert(format!(".{field}"));
            }
            // Strip string literals.
            code.extend(line.split('"').step_by(2).chain(["\n"]));
        }
    }
    let is_field =
        |after: &str| !after.starts_with(|next: char| next.is_alphanumeric() || "_(".contains(next));
    let has_reader = |field: &String| {
        code.match_indices(field.as_str()).any(|(at, _)| is_field(&code[at + field.len()..]))
    };
    let is_read_directly = |setting: &Definition| fields[setting.name].iter().any(has_reader);
    let is_read = |setting: &Definition| {
        let gives_default =
            |topic: &&Definition| topic.synonyms.iter().any(|synonym| synonym.name == setting.name);
        is_read_directly(setting) || TOPIC.iter().filter(gives_default).any(is_read_directly)
    };
    let takes_one_value = |setting: &Definition| {
        let allowed = setting.allowed();
        allowed == "false" || allowed.starts_with("one of ") && !allowed.contains(',')
    };
    let all = broker_config::sections().into_iter().flat_map(|(_, table)| table).chain(TOPIC);
    let ignored: Vec<&str> = all
        .filter(|setting| {
            !takes_one_value(setting) && !NO_EFFECT_MARKERS.iter().any(|marker| setting.doc.contains(marker))
        })
        .filter(|setting| !is_read(setting))
        .map(|setting| setting.name)
        .collect();
    assert!(ignored.is_empty(), "these settings are accepted but never read: {ignored:?}");
}

#[test]
fn dynamic_settings_are_not_read_from_startup_config() {
    let mut all = crate_sources();
    // The startup check legitimately uses the startup values.
    all.retain(|(path, _)| {
        path.starts_with("broker/") && !path.contains("/tests") && path != "broker/src/start/check.rs"
    });
    let lines = all
        .iter()
        .filter(|(path, _)| path.starts_with("broker/config/src/"))
        .flat_map(|(_, text)| code_lines(text));
    let fields = lines.filter_map(|line| {
        let (name, rest) = line.strip_prefix('"')?.split_once("\" => ")?;
        broker_config::find(name).filter(|setting| setting.scope == Scope::ClusterWide)?;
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
fn doc_links_point_to_existing_files() {
    let mut pages = Vec::new();
    files_with_extension(&root().join("docs"), "md", &mut pages);
    let top_level = ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"];
    pages.extend(top_level.map(|page| root().join(page)));
    let mut broken = Vec::new();
    for page in pages {
        let text = fs::read_to_string(&page).unwrap_or_else(|error| panic!("{}: {error}", page.display()));
        for target in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let file = target.split('#').next().expect("split always yields a first part");
            if !target.contains("://") && !file.is_empty() && !page.with_file_name(file).exists() {
                broken.push(format!("{}: {target}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}
