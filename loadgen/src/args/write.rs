//! Producer options: the amount, schedule and shape of the load, and how it is sent.

use std::fs::File;
use std::io::Read as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use wire::kafka::compression::Codec;

use super::parse;
use crate::accumulator::BatchSettings;
use crate::arrivals::{ArrivalPattern, ArrivalsSpec};
use crate::client::ClientError;
use crate::distributions::{HeaderShape, KeyDistribution, SizeDistribution};
use crate::limits::VALUE_BYTES_MAX;
use crate::payload::Repetition;
use crate::records::RecordShape;
use crate::sender::SendSettings;
use crate::tally::Goal;

/// Number of records to produce when neither a count nor a duration is given.
const RECORDS_DEFAULT: u64 = 1_000_000;

/// Producer options.
#[derive(Debug, Clone, Args)]
pub(crate) struct WriteArgs {
    /// Total number of records. Defaults to 1,000,000 unless --seconds is given or the arrival pattern is
    /// finite.
    #[arg(long)]
    records: Option<u64>,
    /// Stop producing after this many seconds, even if records remain.
    #[arg(long, value_name = "S", value_parser = parse::seconds)]
    seconds: Option<f64>,
    /// Total records per second, with latency measured from each record's intended send time (open loop); 0
    /// means maximum throughput.
    #[arg(long, default_value_t = 0.0, value_parser = parse::rate)]
    rate: f64,
    /// Arrival pattern: constant or poisson (at --rate); steps:SECONDS:RATE,RATE,…; ramp:RATE-RATE:SECONDS;
    /// bursts:RATE,PEAK:EVERY,FOR; replay:FILE (a CSV of seconds,rate); poisson:SHAPE (one of these shapes
    /// with random gaps); or closed (send whenever there is capacity, which under-reports broker stalls).
    /// Defaults to constant, or to closed if --rate is 0.
    #[arg(long, value_name = "SHAPE")]
    arrivals: Option<ArrivalsSpec>,
    /// Size of record values in bytes: N, fixed:N, uniform:A-B or lognormal:MEDIAN,SIGMA[,MAX].
    #[allow(rustdoc::broken_intra_doc_links, reason = "this is help text, in which brackets mean optional")]
    #[arg(long, default_value = "fixed:1024", value_name = "SIZES")]
    pub(crate) size: SizeDistribution,
    /// Key distribution: none, uniform:N or zipf:N,S. Records with the same key go to the same partition.
    #[arg(long, default_value = "none")]
    keys: KeyDistribution,
    /// Number of headers per record, and the size of each header value.
    #[arg(long, default_value = "0:0", value_name = "N:BYTES")]
    headers: HeaderShape,
    /// Fraction of the payload that compression can remove, from 0.0 to 1.0. By default, payloads are random
    /// capital letters (about 0.4).
    #[arg(long, value_name = "FRACTION", value_parser = parse::fraction)]
    compressibility: Option<f64>,
    /// Use only this many different values, in turn. Needs a fixed --size.
    #[arg(long, value_name = "N", value_parser = parse::count)]
    payloads: Option<usize>,
    /// Use the content of this file as every value. Its length must equal --size.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["payloads", "compressibility"])]
    payload_file: Option<PathBuf>,
    /// Maximum batch size before compression.
    #[arg(long, default_value_t = 131_072, value_parser = parse::value_bytes)]
    batch_bytes: usize,
    /// How long an incomplete batch waits for more records.
    #[arg(long, default_value_t = 0.0, value_parser = parse::rate)]
    linger_ms: f64,
    /// Acknowledgements required from the broker.
    #[arg(long, default_value = "all")]
    acks: Acks,
    /// Compression codec.
    #[arg(long, default_value = "none", value_parser = parse::codec)]
    codec: Codec,
    /// Maximum in-flight requests per connection.
    #[arg(long, default_value_t = 5, value_parser = parse::in_flight)]
    in_flight: usize,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Acks {
    #[value(name = "0")]
    None,
    #[value(name = "1")]
    Leader,
    #[value(name = "all", alias = "-1")]
    All,
}

impl WriteArgs {
    /// Returns the settings for sending Produce requests.
    pub(crate) fn send_settings(&self, timeout: Duration, retry_timeout: Duration) -> SendSettings {
        SendSettings {
            batches: BatchSettings {
                batch_bytes: self.batch_bytes,
                linger: Duration::from_secs_f64(self.linger_ms / 1000.0),
                codec: self.codec,
            },
            acks: match self.acks {
                Acks::None => 0,
                Acks::Leader => 1,
                Acks::All => -1,
            },
            in_flight: self.in_flight,
            timeout,
            retry_timeout,
        }
    }

    /// Returns the shape of the generated records. Fails if the values cannot hold a stamp of `stamp_bytes`.
    pub(crate) fn shape(&self, stamp_bytes: usize) -> Result<RecordShape, ClientError> {
        if !self.size.can_hold(stamp_bytes) {
            return Err(ClientError::Usage(format!("--size must be at least {stamp_bytes}")));
        }
        Ok(RecordShape {
            sizes: self.size,
            keys: self.keys,
            headers: self.headers,
            compressibility: self.compressibility,
            repetition: self.repetition().map_err(ClientError::Usage)?,
        })
    }

    fn repetition(&self) -> Result<Repetition, String> {
        match (self.size, self.payloads, &self.payload_file) {
            (_, None, None) => Ok(Repetition::None),
            (SizeDistribution::Fixed(bytes), Some(count), _) if count * bytes <= VALUE_BYTES_MAX => {
                Ok(Repetition::Values { count, bytes })
            }
            (SizeDistribution::Fixed(bytes), Some(count), _) => {
                Err(format!("--payloads {count} of {bytes} bytes exceed {} MiB", VALUE_BYTES_MAX >> 20))
            }
            (SizeDistribution::Fixed(bytes), None, Some(path)) => {
                let mut value = Vec::new();
                let read =
                    File::open(path).and_then(|file| file.take(bytes as u64 + 1).read_to_end(&mut value));
                match read
                    .map_err(|error| format!("cannot read --payload-file {}: {error}", path.display()))?
                {
                    length if length == bytes => Ok(Repetition::Constant(value.into())),
                    _ => Err(format!(
                        "--payload-file {} does not have the record size of {bytes} bytes",
                        path.display()
                    )),
                }
            }
            _ => Err("--payloads and --payload-file need a fixed --size".to_owned()),
        }
    }

    /// Returns whether the rate is meant to stay the same.
    pub(crate) fn is_steady(&self) -> bool {
        self.rate > 0.0 || self.pattern().is_ok_and(|pattern| pattern.is_none())
    }

    /// Returns the arrival pattern, or `None` for a closed loop.
    pub(crate) fn pattern(&self) -> Result<Option<ArrivalPattern>, ClientError> {
        ArrivalPattern::new(self.arrivals.as_ref(), self.rate).map_err(ClientError::Usage)
    }

    /// Returns the record count and duration at which the run ends.
    pub(crate) fn goal(&self, pattern: Option<&ArrivalPattern>) -> Goal {
        let pattern_seconds = pattern.and_then(ArrivalPattern::seconds);
        let seconds = match (self.seconds, pattern_seconds) {
            (Some(requested), Some(pattern_seconds)) => Some(requested.min(pattern_seconds)),
            (requested, pattern_seconds) => requested.or(pattern_seconds),
        };
        let records = self.records.or(seconds.is_none().then_some(RECORDS_DEFAULT));
        Goal { records, seconds }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        write: WriteArgs,
    }

    fn goal(line: &str) -> Goal {
        let write =
            TestCli::try_parse_from(std::iter::once("x").chain(line.split_whitespace())).unwrap().write;
        write.goal(write.pattern().unwrap().as_ref())
    }

    #[test]
    fn run_ends_by_count_duration_or_end_of_pattern() {
        assert_eq!(goal(""), Goal { records: Some(RECORDS_DEFAULT), seconds: None });
        assert_eq!(goal("--seconds 5"), Goal { records: None, seconds: Some(5.0) });
        assert_eq!(goal("--seconds 5 --records 7"), Goal { records: Some(7), seconds: Some(5.0) });
        assert_eq!(goal("--arrivals ramp:1-9:20"), Goal { records: None, seconds: Some(20.0) });
        assert_eq!(goal("--arrivals ramp:1-9:20 --seconds 3").seconds, Some(3.0));
        assert_eq!(goal("--rate 100").records, Some(RECORDS_DEFAULT));
    }

    #[test]
    fn rejects_value_size_smaller_than_stamp() {
        let write = TestCli::try_parse_from(["x", "--size", "20"]).unwrap().write;
        assert!(write.shape(16).is_ok() && write.shape(32).is_err());
    }
}
