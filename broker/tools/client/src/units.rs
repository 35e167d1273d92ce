//! Parses sizes and durations that have a unit, such as `10GiB` or `7d`.

use broker_config::units::bytes_per_unit;

/// Converts a number with an optional unit into the unit that `key` ends in, or that precedes its `.max`.
pub fn convert_unit(key: &str, value: &str) -> Option<u64> {
    let (number, unit) = value.split_at(value.find(char::is_alphabetic).unwrap_or(value.len()));
    let factor = match (key.trim_end_matches(".max").rsplit('.').next(), unit) {
        (Some("ms"), "ms" | "") => Some(1),
        (Some("ms"), "s") => Some(1_000),
        (Some("ms"), "m" | "min") => Some(60_000),
        (Some("ms"), "h") => Some(3_600_000),
        (Some("ms"), "d") => Some(86_400_000),
        (Some("bytes"), unit) => bytes_per_unit(unit),
        _ => None,
    };
    number.trim().parse::<u64>().ok()?.checked_mul(factor?)
}

/// Parses zero or a number with a unit of time. A plain number would mean milliseconds, which is rarely intended.
pub fn parse_duration_ms(text: &str) -> Option<u64> {
    convert_unit("ms", text).filter(|ms| *ms == 0 || text.ends_with(char::is_alphabetic))
}
