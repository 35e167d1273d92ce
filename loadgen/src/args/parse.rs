//! Value parsers for command-line options.

use std::time::Duration;

use wire::kafka::compression::Codec;

use crate::distributions::parse_number;
use crate::limits::{
    INTERVAL_MIN, OUTBOX_REQUESTS_MAX, RESOURCE_COUNT_MAX, THREADS_MAX, TOPICS_PER_REQUEST_MAX,
    VALUE_BYTES_MAX,
};
use crate::rate_curve::RATE_MAX;

pub(super) fn name_and_value(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

pub(super) fn codec(name: &str) -> Result<Codec, String> {
    let valid_names = || Codec::ALL.map(Codec::name).join(", ");
    Codec::from_name(name).ok_or_else(|| format!("expected one of {}", valid_names()))
}

/// Parses an integer from 1 to `max`.
pub(super) fn bounded_count(text: &str, max: usize) -> Result<usize, String> {
    match text.parse() {
        Ok(number) if (1..=max).contains(&number) => Ok(number),
        _ => Err(format!("expected a number from 1 to {max}")),
    }
}

pub(super) fn threads(text: &str) -> Result<usize, String> {
    bounded_count(text, THREADS_MAX)
}

/// Parses a CPU number that is in this process's affinity mask.
pub(super) fn core(text: &str) -> Result<usize, String> {
    let allowed = reactor::allowed_cpus();
    match text.trim().parse() {
        Ok(core) if allowed.contains(&core) => Ok(core),
        _ => {
            let cores: Vec<String> = allowed.iter().map(usize::to_string).collect();
            Err(format!("expected one of the CPUs available to this process: {}", cores.join(", ")))
        }
    }
}

pub(super) fn in_flight(text: &str) -> Result<usize, String> {
    bounded_count(text, OUTBOX_REQUESTS_MAX)
}

pub(super) fn value_bytes(text: &str) -> Result<usize, String> {
    bounded_count(text, VALUE_BYTES_MAX)
}

pub(super) fn rate(text: &str) -> Result<f64, String> {
    parse_number(text, 0.0, RATE_MAX)
}

pub(super) fn seconds(text: &str) -> Result<f64, String> {
    parse_number(text, 0.0, 1e9)
}

pub(super) fn fraction(text: &str) -> Result<f64, String> {
    parse_number(text, 0.0, 1.0)
}

pub(super) fn interval(text: &str) -> Result<Duration, String> {
    parse_number(text, INTERVAL_MIN.as_secs_f64(), 3600.0).map(Duration::from_secs_f64)
}

pub(super) fn count(text: &str) -> Result<usize, String> {
    bounded_count(text, RESOURCE_COUNT_MAX)
}

pub(super) fn topics_per_request(text: &str) -> Result<usize, String> {
    bounded_count(text, TOPICS_PER_REQUEST_MAX)
}

/// Parses a group name and gives it loadgen's prefix, so that no run consumes the backlog of an application.
pub(super) fn group(text: &str) -> Result<String, String> {
    match text.strip_prefix("loadgen-").unwrap_or(text) {
        "" => Err("expected a name".to_owned()),
        name => Ok(format!("loadgen-{name}")),
    }
}
