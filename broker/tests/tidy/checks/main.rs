//! Checks project conventions that the compiler does not: file length, module layering, log lines, settings,
//! the use of the test kits, and paths and links in the documentation.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

mod alerts;
mod budgets;
mod cycles;
mod documentation;
mod imports;
mod names;
mod profiles;
mod settings;
mod test_kits;
mod test_targets;
mod versions;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use imports::{Imports, top_level_module};

/// The top-level directories that are checked.
const SOURCE_DIRS: [&str; 9] =
    ["reactor", "wire", "storage", "broker", "loadgen", "perf-reports", "docs", "design", ".ci"];
/// The names of directories that builds and test runs create.
const GENERATED_DIRS: [&str; 3] = ["target", "node_modules", "data"];
const LINES_MAX: usize = 750;

/// The path of every file in [`SOURCE_DIRS`], relative to the workspace root.
static FILES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let (root, mut files) = (root(), Vec::new());
    let mut dirs = SOURCE_DIRS.map(|dir| root.join(dir)).to_vec();
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display())) {
            let path = entry.unwrap().path();
            if !path.is_dir() {
                files.push(path.strip_prefix(&root).unwrap().to_string_lossy().into_owned());
            } else if !GENERATED_DIRS.iter().any(|name| path.ends_with(name)) {
                dirs.push(path);
            }
        }
    }
    files.sort();
    files
});

fn root() -> PathBuf {
    let found = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().find(|dir| dir.join("Cargo.lock").exists());
    found.expect("the crate should be inside the workspace").to_path_buf()
}

fn read(path: &str) -> String {
    let bytes = fs::read(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"));
    String::from_utf8_lossy(&bytes).into_owned()
}

fn has_extension(path: &str, extension: &str) -> bool {
    Path::new(path).extension().is_some_and(|found| found == extension)
}

/// Returns every Rust file as its path relative to the workspace root and its contents.
fn crate_sources() -> Vec<(String, String)> {
    let paths = FILES.iter().filter(|path| has_extension(path, "rs"));
    let sources: Vec<_> = paths.map(|path| (path.clone(), read(path))).collect();
    assert!(sources.len() > 30, "found suspiciously few source files");
    sources
}

/// Returns a function that tells whether a path starts with one of `prefixes`.
///
/// Panics if a prefix matches no file, so that moving code cannot silently take it out of a check.
fn path_matcher(prefixes: &'static [&str]) -> impl Fn(&str) -> bool {
    for prefix in prefixes {
        assert!(FILES.iter().any(|path| path.starts_with(prefix)), "no file matches the prefix {prefix}");
    }
    move |path| prefixes.iter().any(|prefix| path.starts_with(prefix))
}

/// Returns the directory of every crate, relative to the workspace root.
fn crate_dirs(all: &[(String, String)]) -> BTreeSet<&str> {
    all.iter().filter_map(|(path, _)| Some(path.split_once("/src/")?.0)).collect()
}

fn is_source(path: &str) -> bool {
    path.contains("/src/") && !path.starts_with("broker/tests/")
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
    let is_broker_main = path_matcher(&["broker/src/main.rs"]);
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
        let is_crate_root = path.ends_with("/src/lib.rs") || is_broker_main(&path);
        if is_crate_root && !path.starts_with("reactor/") {
            assert!(text.contains("#![forbid(unsafe_code)]"), "{path} must forbid unsafe code");
        }
    }
}

#[test]
fn suggested_commands_get_their_names_from_command_line() {
    // These placeholders are numbers, or the CLI's own subcommands.
    let harmless = [
        "cluster replace {",
        "`corelane {parent}{noun} list`",
        "Runs `corelane {}`",
        "`corelane {alternative} ",
    ];
    for (path, text) in crate_sources().into_iter().filter(|(path, _)| is_source(path)) {
        let code = code_lines(&text).collect::<Vec<_>>().join("\n").replace("\\\n", "");
        for line in code.lines().filter(|line| !harmless.iter().any(|part| line.contains(part))) {
            let mut commands = line.split("`corelane ").skip(1).filter_map(|rest| rest.split('`').next());
            assert!(
                !commands.any(|it| it.contains('{')),
                "{path} must build this command with CommandLine: {line}"
            );
        }
    }
}

#[test]
fn tokio_stays_off_the_shards() {
    let may_use_tokio =
        path_matcher(&["broker/controller/", "broker/admin/", "broker/bucket/", "broker/tools/http/"]);
    for (path, text) in crate_sources() {
        if may_use_tokio(&path) || !is_source(&path) {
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
        "bandwidth_policy",
        "commit_rate",
        "dir_listing",
        "disk_claims",
        "format",
        "options",
        "page_cache_policy",
    ],
    &["data_dir", "producer_state"],
    &["log_state"],
    &["commit_log", "checkpoint", "handover_file"],
    &["shard_state"],
    &["segments", "cache_files"],
    &["read", "writeback"],
    &["checkpointer", "incremental_free", "deletion", "sweep", "lost_segments"],
    &["maintenance", "freeze", "recovery"],
    &["append", "truncate", "log_start", "retention", "log", "skip_corrupt"],
    &["compaction", "verify", "scrub", "flagged", "forwarding_space", "tiered", "memory_logs"],
    &["store"],
    &["handover", "resharding", "disks", "hold", "dir_check"],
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
    let serves_clients = path_matcher(&[
        "broker/protocols/kafka/src/handlers/",
        "broker/controller/src/commands/",
        "broker/server/src/append",
        "broker/server/src/read",
        "broker/server/src/route",
        "broker/server/src/transactions/",
    ]);
    let all: Vec<_> = crate_sources().into_iter().filter(|(path, _)| serves_clients(path)).collect();
    assert!(all.len() > 30);
    for (path, text) in all {
        let code: String = code_lines(&text).map(str::trim).collect();
        let found = forbidden.iter().find(|pattern| code.contains(**pattern));
        assert!(found.is_none(), "{path} contains {found:?}; use `image.view_for(session)` instead");
    }
}

#[test]
fn every_lifecycle_step_names_all_features() {
    let text = read("broker/features/src/lifecycle.rs");
    let code: String = code_lines(&text).collect();
    let steps: Vec<_> = code.split("fn ").skip(1).collect();
    assert!(steps.len() > 10, "found suspiciously few steps");
    for step in steps {
        let fields = step.split_once("let Features {").and_then(|(_, rest)| rest.split_once('}'));
        assert!(
            fields.is_some_and(|(fields, _)| !fields.contains("..")),
            "destructure `Features` without `..`, so that a new feature cannot be forgotten: fn {step}"
        );
    }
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
    let is_broker = path_matcher(&["reactor/", "storage/", "wire/", "broker/"]);
    for (path, text) in crate_sources() {
        if !is_broker(&path) || !is_source(&path) || path.contains("/tests") {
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
const RATE_LIMIT_EXEMPT_MESSAGES: [&str; 29] = [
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
    let may_compile = path_matcher(&[
        "broker/filter/src/regex/",
        "broker/config/src/",
        "broker/security/src/auth/",
        "broker/tools/cli/src/commands/debug.rs",
        "broker/tools/cli/src/reference_tests.rs",
    ]);
    for (path, text) in crate_sources() {
        let compiles = [" Regex::new", "(Regex::new", "::Regex::new", "RegexBuilder"]
            .iter()
            .any(|call| text.contains(call));
        let is_exempt = !is_source(&path) || may_compile(&path);
        assert!(!compiles || is_exempt, "{path}: use broker_filter::regex");
    }
}

#[test]
fn client_triggered_logs_are_rate_limited() {
    let is_data_plane = path_matcher(&[
        "broker/protocols/kafka/src/",
        "broker/server/src/",
        "broker/features/src/",
        "broker/coordinator/src/",
        "broker/shard/src/",
    ]);
    let is_replication = path_matcher(&["broker/server/src/replication_admin.rs"]);
    let mut rate_limited = 0;
    for (path, text) in crate_sources() {
        if !is_data_plane(&path) || is_replication(&path) || path.contains("/tests") {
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

#[test]
fn doc_links_point_to_existing_files() {
    let docs = FILES.iter().filter(|path| has_extension(path, "md"));
    let mut pages: Vec<PathBuf> = docs.map(|path| root().join(path)).collect();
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
