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

/// Parses a rate with an optional unit into whole bytes per second.
pub fn parse_rate(text: &str) -> Result<f64, &'static str> {
    const INVALID_RATE: &str = "expected a rate such as 500000, 10MB/s or 1GiB/s";
    let text = text.strip_suffix("/s").unwrap_or(text);
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let unit = bytes_per_unit(unit).ok_or(INVALID_RATE)?;
    let rate = number.trim().parse().map(|number: f64| (number * unit as f64).round());
    rate.ok().filter(|rate| *rate >= 1.0).ok_or(INVALID_RATE)
}

/// Converts the value of a setting to a plain number, if it has a unit that suits `key`, as in `7d` or `10GiB`. So is
/// each element of a list such as `1s,5m`.
pub fn convert_setting(key: &str, value: &str) -> String {
    let numbers = value.split(',').map(|element| convert_unit(key, element).map(|number| number.to_string()));
    numbers.collect::<Option<Vec<_>>>().map_or_else(|| value.to_owned(), |numbers| numbers.join(","))
}
