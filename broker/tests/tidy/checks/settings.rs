//! Checks that the code reads every setting, and reads dynamic ones from the running configuration.

use std::collections::{BTreeMap, BTreeSet};

use broker_config::definition::{Definition, Scope};
use broker_config::topic_config::TOPIC;

use crate::{code_lines, crate_sources, path_matcher};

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
    let is_startup_check = path_matcher(&["broker/node/src/start/check.rs"]);
    all.retain(|(path, _)| {
        path.starts_with("broker/") && !path.contains("/tests") && !is_startup_check(path)
    });
    let is_config = path_matcher(&["broker/config/src/"]);
    let lines = all.iter().filter(|(path, _)| is_config(path)).flat_map(|(_, text)| code_lines(text));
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
            assert!(!is_stale, "{path} reads config.{table}.{field}: use `shard.dynamic_settings()`");
        }
    }
}
