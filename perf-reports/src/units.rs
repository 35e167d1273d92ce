//! Parses and formats quantities with units, such as `200MB/s`, `8 TB` and `20ms`. A bare number uses the
//! default unit of its option.
//!
//! Case matters where it distinguishes bits from bytes, so `Mb/s` is never read as `MB/s`.

use crate::number::significant;

const PREFIXES: [(&str, f64); 11] = [
    ("", 1.0),
    ("k", 1e3),
    ("m", 1e6),
    ("g", 1e9),
    ("t", 1e12),
    ("p", 1e15),
    ("ki", 1024.0),
    ("mi", 1_048_576.0),
    ("gi", 1_073_741_824.0),
    ("ti", 1_099_511_627_776.0),
    ("pi", 1_125_899_906_842_624.0),
];

const TIMES: [(&str, f64); 8] = [
    ("w", 604_800.0),
    ("d", 86_400.0),
    ("h", 3600.0),
    ("min", 60.0),
    ("m", 60.0),
    ("s", 1.0),
    ("ms", 1e-3),
    ("us", 1e-6),
];

/// 1 Gbit/s in bytes per second.
pub(crate) const GBIT: f64 = 1e9 / 8.0;

/// Parses a positive size in bytes. A number without a unit is multiplied by `bare`.
pub(crate) fn size(text: &str, bare: f64) -> Result<f64, String> {
    let found = amount(text, Some(bare), |unit| prefix(unit.strip_suffix('B')?));
    found
        .filter(|bytes| *bytes > 0.0)
        .ok_or("expected a positive size, such as 500B, 16KiB or 8TB".to_owned())
}

/// Parses a positive rate in bytes per second. A number without a unit is multiplied by `bare`.
pub(crate) fn rate(text: &str, bare: f64) -> Result<f64, String> {
    let found = amount(text, Some(bare), |unit| {
        let (size, time) = unit.split_once('/').or_else(|| Some((unit.strip_suffix("ps")?, "s")))?;
        let bytes = match size.strip_suffix('B') {
            Some(rest) => prefix(rest)?,
            // All-lowercase `mb` and `gb` could mean bits or bytes, so they are rejected.
            None if matches!(size, "Mb" | "Gb") => prefix(&size[..1])? / 8.0,
            None => prefix(size.strip_suffix("bit")?)? / 8.0,
        };
        Some(bytes / look_up(&TIMES, time)?)
    });
    found
        .filter(|bytes| *bytes > 0.0)
        .ok_or("expected a positive rate, such as 200MB/s, 5TB/d or 10Gbit/s".to_owned())
}

/// Parses a duration in seconds. The unit is required.
pub(crate) fn seconds(text: &str) -> Result<f64, String> {
    amount(text, None, |unit| look_up(&TIMES, unit))
        .ok_or("expected a duration with a unit, such as 7d, 12h, 30m or 90s".to_owned())
}

pub(crate) fn milliseconds(text: &str) -> Result<f64, String> {
    amount(text, Some(1.0), |unit| Some(look_up(&TIMES, unit)? * 1e3))
        .ok_or("expected a duration, such as 20ms, 500us or 1s".to_owned())
}

/// Formats a size, such as "51.8 TB".
pub(crate) fn format_size(bytes: f64) -> String {
    format_with_unit(bytes, &[("PB", 1e15), ("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)], "B")
}

/// Formats a duration, such as "3 d".
pub(crate) fn format_duration(seconds: f64) -> String {
    format_with_unit(seconds, &TIMES[1..4], "s")
}

fn amount(text: &str, bare: Option<f64>, factor: impl Fn(&str) -> Option<f64>) -> Option<f64> {
    let number = text.trim_end_matches(|last: char| !last.is_ascii_digit());
    let unit = text[number.len()..].trim();
    let value = number.parse::<f64>().ok()? * if unit.is_empty() { bare? } else { factor(unit)? };
    (value.is_finite() && value >= 0.0).then_some(value)
}

fn prefix(text: &str) -> Option<f64> {
    look_up(&PREFIXES, &text.to_lowercase())
}

fn look_up(units: &[(&str, f64)], name: &str) -> Option<f64> {
    units.iter().find(|unit| unit.0 == name).map(|unit| unit.1)
}

fn format_with_unit(value: f64, units: &[(&str, f64)], base_unit: &str) -> String {
    let (unit, factor) = units.iter().copied().find(|unit| value >= unit.1).unwrap_or((base_unit, 1.0));
    let text = significant(value / factor);
    let text = if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { &text };
    format!("{text} {unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_equivalent_unit_spellings() {
        for text in ["200", "2e2", "200MB/s", "200 MB/s", "0.2GB/s", "1.6Gbit/s", "1600Mbps", "720GB/h"] {
            assert!((rate(text, 1e6).unwrap() - 200e6).abs() < 1.0, "{text}");
        }
        assert_eq!(size("16KiB", 1e9), Ok(16_384.0));
        assert_eq!(milliseconds("2s"), Ok(2000.0));
    }

    #[test]
    fn ambiguous_or_invalid_rates_are_rejected() {
        for text in ["200mb/s", "200MB", "20ms", "MB/s", "0", "-1MB/s", "inf", "1,5MB/s", ""] {
            assert!(rate(text, 1e6).is_err(), "{text}");
        }
    }

    #[test]
    fn formats_with_the_largest_unit() {
        assert_eq!(
            [format_size(51.84e12), format_size(100e9), format_size(0.0), format_duration(259_200.0)],
            ["51.8 TB", "100 GB", "0 B", "3 d"]
        );
    }
}
