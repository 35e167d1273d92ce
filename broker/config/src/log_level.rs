//! The syntax of `log.level`: a comma-separated list of `LEVEL` and `MODULE=LEVEL`.

/// The name of the setting.
pub const NAME: &str = "log.level";
/// The log target of audit events, which have the level `info`.
pub const AUDIT_TARGET: &str = "audit";

/// The levels, from the least to the most verbose.
const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// Returns whether a value names the audit log with a level that would hide its events.
pub fn silences_audit(value: &str) -> bool {
    directives(value)
        .any(|(module, level)| module == Some(AUDIT_TARGET) && verbosity(level) < verbosity("info"))
}

/// Checks a value. The logging library would take a misspelled level for a module, and then log nothing.
pub(crate) fn check(value: &str) -> Result<(), String> {
    let is_module = |name: &str| {
        !name.is_empty() && name.chars().all(|char| char.is_ascii_alphanumeric() || "_:-".contains(char))
    };
    directives(value).try_for_each(|(module, level)| match module {
        Some(name) if !is_module(name) => Err(format!("'{name}' is not the name of a module")),
        _ if verbosity(level).is_none() => Err(format!("'{level}' is not one of {}", LEVELS.join(", "))),
        _ => Ok(()),
    })
}

fn directives(value: &str) -> impl Iterator<Item = (Option<&str>, &str)> {
    let words = value.trim_end_matches(',').split(',').map(str::trim);
    words.map(|word| word.split_once('=').map_or((None, word), |(module, level)| (Some(module), level)))
}

fn verbosity(level: &str) -> Option<usize> {
    LEVELS.iter().position(|known| known.eq_ignore_ascii_case(level))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_level_is_rejected() {
        for valid in ["info", "WARN", "info, broker_server::net=debug", "off"] {
            assert!(check(valid).is_ok(), "{valid}");
        }
        for invalid in ["", "oops", "info,debgu", "a=b=c", "audit[{user}]=off"] {
            assert!(check(invalid).is_err(), "{invalid}");
        }
    }
}
