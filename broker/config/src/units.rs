//! Units of size in the values of settings.

use crate::definition::{Definition, Kind};

/// Returns the size of a unit such as `MB` or `GiB` in bytes.
pub fn bytes_per_unit(unit: &str) -> Option<u64> {
    Some(match unit {
        "" | "B" => 1,
        "kB" | "KB" => 1_000,
        "MB" => 1_000_000,
        "GB" => 1_000_000_000,
        "TB" => 1_000_000_000_000,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        "TiB" => 1 << 40,
        _ => return None,
    })
}

/// Converts a value such as `1GiB` to a number of bytes. Returns `None` unless the setting is a size or a byte rate,
/// and the value is an integer with a known unit.
pub(crate) fn expand_size(definition: &Definition, text: &str) -> Option<String> {
    let is_size = matches!(definition.kind, Kind::Int | Kind::Long | Kind::Double)
        && ["bytes", "buffer.size"].iter().any(|part| definition.name.contains(part));
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).filter(|_| is_size)?);
    Some(number.trim().parse::<u64>().ok()?.checked_mul(bytes_per_unit(unit.trim())?)?.to_string())
}
