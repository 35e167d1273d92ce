//! Checks that a name of an earlier release disappears only with an upgrade step in the changelog.
//!
//! Names are what users have in their scripts, configuration files and dashboards. They are read from the reference
//! pages, which other tests keep equal to the code. `names/VERSION.txt` has those of a release, one per line, as a
//! kind and the name, such as `command topic create --partitions` or `setting log.dirs`.

use std::collections::BTreeSet;
use std::fs;

use crate::{read, root};

const LISTS: &str = "broker/tests/tidy/names";
/// The header of the changelog's tables that list removed names.
const STEPS_HEADER: &str = "| Removed | Replacement |";

type Names = BTreeSet<String>;

fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Returns the code span with which a table row starts.
fn row_name(line: &str) -> Option<&str> {
    line.strip_prefix("| `")?.split('`').next()
}

/// Returns the commands, options and environment variables of the command reference.
fn commands(page: &str) -> Names {
    let mut names = Names::new();
    let mut command = String::new();
    // The long and short forms of the options so far in this top-level command. "As above" omits the short form.
    let mut short_forms = Vec::new();
    for line in page.lines() {
        if line.starts_with("## ") {
            short_forms.clear();
        }
        let first_span = code_spans(line).next().unwrap_or_default();
        let mut options = Vec::new();
        if line.starts_with('#') {
            let words = first_span.split(' ').take_while(|word| word.starts_with(char::is_lowercase));
            command = ["command"].into_iter().chain(words).collect::<Vec<_>>().join(" ");
            names.extend(command.contains(' ').then(|| command.clone()));
        } else if line.starts_with("- As above: ") {
            for long in code_spans(line) {
                options.push(long);
                options.extend(short_forms.iter().filter(|(of, _)| *of == long).map(|(_, short)| *short));
            }
        } else if line.starts_with("- `-") {
            options.extend(first_span.split([',', ' ']).filter(|word| word.starts_with('-')));
            if let [short, long] = options[..] {
                short_forms.push((long, short));
            }
        }
        names.extend(options.iter().map(|option| format!("{command} {option}")));
        let variable = line.split_once("[env: ").and_then(|(_, rest)| code_spans(rest).next());
        names.extend(variable.map(|variable| format!("variable {variable}")));
    }
    names
}

/// Returns the commands and options in the table of `loadgen/OPTIONS.md`.
fn loadgen_commands(page: &str) -> Names {
    let mut names = Names::new();
    for (line, command) in page.lines().filter_map(|line| Some((line, row_name(line)?))) {
        names.insert(format!("command {command}"));
        names.extend(code_spans(line).skip(1).map(|option| format!("command {command} {option}")));
    }
    names
}

/// Returns the broker, topic and group settings of the configuration reference.
fn settings(page: &str) -> Names {
    let mut names = Names::new();
    for section in page.split("\n## ") {
        let kind = match section.lines().next() {
            Some("Topic settings") => "topic-setting",
            Some("Group settings") => "group-setting",
            _ => "setting",
        };
        let rows = section.lines().filter(|line| line.contains("`<br>")).filter_map(row_name);
        names.extend(rows.map(|name| format!("{kind} {name}")));
    }
    names
}

/// Returns the path of every key in a Helm chart's `values.yaml`, which is indented by two spaces.
fn helm_values(file: &str) -> Names {
    let mut names = Names::new();
    let mut path = Vec::new();
    for line in file.lines() {
        let Some((key, _)) = line.trim_start().split_once(':') else { continue };
        if key.chars().all(char::is_alphanumeric) {
            path.truncate((line.len() - line.trim_start().len()) / 2);
            path.push(key);
            names.insert(format!("helm-value {}", path.join(".")));
        }
    }
    names
}

/// Returns the names in the first column of a page's tables that contain `marker`.
fn table_names(kind: &str, page: &str, marker: &str) -> Names {
    let rows = page.lines().filter_map(row_name).filter(|name| name.contains(marker));
    rows.map(|name| format!("{kind} {name}")).collect()
}

fn current_names() -> Names {
    let from = |path: &str, extract: fn(&str) -> Names| {
        let names = extract(&read(path));
        assert!(!names.is_empty(), "found no names in {path}");
        names
    };
    let sources = [
        from("docs/reference/commands.md", commands),
        from("docs/reference/configuration.md", settings),
        from("docs/reference/metrics.md", |page| table_names("metric", page, "_")),
        from("docs/reference/functions.md", |page| table_names("metric", page, "corelane_function_")),
        from("docs/reference/admin-api.md", |page| table_names("endpoint", page, " /v1/")),
        from("loadgen/OPTIONS.md", loadgen_commands),
        from("deploy/helm/values.yaml", helm_values),
    ];
    sources.into_iter().flatten().collect()
}

/// Returns the first word of a changelog section's heading: a version, or `Unreleased`.
fn release_of(section: &str) -> &str {
    section.split_whitespace().next().unwrap_or_default()
}

/// Returns the names for which the sections above `release` give a replacement.
fn replaced_names<'a>(changelog: &'a str, release: &str) -> BTreeSet<&'a str> {
    let sections = changelog.split("\n## ").skip(1).take_while(|section| release_of(section) != release);
    let tables = sections.flat_map(|section| section.split(STEPS_HEADER).skip(1));
    let rows = tables.flat_map(|table| table.lines().skip(1).take_while(|line| line.starts_with('|')));
    let cells = rows.filter_map(|row| row.strip_prefix('|')?.split_once('|'));
    let steps = cells.filter(|(_, replacement)| replacement.contains(char::is_alphanumeric));
    steps.flat_map(|(removed, _)| code_spans(removed)).collect()
}

/// Returns the names of `release` that are gone without an upgrade step.
///
/// The step for a command also stands for its options, but not for its subcommands.
fn lost_names<'a>(recorded: &'a str, current: &Names, changelog: &str, release: &str) -> Vec<&'a str> {
    let replaced = replaced_names(changelog, release);
    let gone: BTreeSet<&str> = recorded.lines().filter(|line| !current.contains(*line)).collect();
    let went_with_command =
        |line: &str| line.split_once(" -").is_some_and(|(command, _)| gone.contains(command));
    let has_step = |line: &str| line.split_once(' ').is_some_and(|(_, name)| replaced.contains(name));
    gone.iter().copied().filter(|line| !went_with_command(line) && !has_step(line)).collect()
}

#[test]
fn removed_names_have_upgrade_steps() {
    let changelog = read("CHANGELOG.md");
    let current = current_names();
    let releases = changelog.split("\n## ").skip(1).map(release_of);
    for (index, release) in releases.enumerate().filter(|(_, release)| *release != "Unreleased") {
        let path = format!("{LISTS}/{release}.txt");
        if !root().join(&path).exists() {
            assert!(index == 0, "{path} is missing; restore it from the history");
            assert!(
                std::env::var_os("UPDATE_GOLDEN").is_some(),
                "{release} has no list of names; run: UPDATE_GOLDEN=1 cargo test -p tidy names"
            );
            let lines: Vec<&str> = current.iter().map(String::as_str).collect();
            fs::write(root().join(&path), lines.join("\n") + "\n").unwrap();
        }
        let recorded = read(&path);
        let lost = lost_names(&recorded, &current, &changelog, release);
        assert!(
            lost.is_empty(),
            "these names of {release} are gone; restore them, or list each without its kind in a table \
             `{STEPS_HEADER}` of a later section of CHANGELOG.md: {lost:#?}"
        );
    }
}

#[test]
fn removal_of_any_current_name_is_found() {
    let current = current_names();
    let recorded = current.iter().map(String::as_str).collect::<Vec<_>>().join("\n");
    for name in [
        "command topic create",
        "command topic create --partitions",
        "command topic create -p",
        "command topic delete -y",
        "command --server",
        "command loadgen produce --rate",
        "variable CORELANE_BOOTSTRAP",
        "setting log.dirs",
        "topic-setting retention.ms",
        "group-setting share.priority",
        "metric corelane_cluster_health",
        "endpoint GET /v1/topics",
        "helm-value admin.secret",
    ] {
        let mut remaining = current.clone();
        assert!(remaining.remove(name), "{name} was not extracted");
        assert_eq!(lost_names(&recorded, &remaining, "", "0.1.0"), [name]);
    }
}

#[test]
fn only_a_later_replacement_is_an_upgrade_step() {
    let recorded = "command query\ncommand query --key\ncommand search\ncommand search --key";
    let current = commands("## `search [TOPIC]`\n\n- `--value TEXT`: Unlike `--key`\n");
    let lost = |later: &str, own: &str| {
        let changelog = format!("# Changelog\n\n## Unreleased\n\n{later}\n\n## 0.1.0\n\n{own}\n");
        lost_names(recorded, &current, &changelog, "0.1.0")
    };
    let table = |row: &str| format!("{STEPS_HEADER}\n|---|---|\n{row}");
    let both = ["command query", "command search --key"];
    let complete = table("| `query`, `search --key` | `search --value` |");

    assert!(lost(&complete, "").is_empty());
    assert_eq!(lost("", &complete), both);
    assert_eq!(lost(&table("| `query` | `search --key` |"), ""), ["command search --key"]);
    assert_eq!(lost(&table("| `query`, `search --key` | |"), ""), both);
    assert_eq!(lost(&table("\n| Change | Step |\n|---|---|\n| `query` is slower | Wait. |"), ""), both);
}
