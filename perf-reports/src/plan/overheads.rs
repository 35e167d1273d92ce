//! The costs that a plan takes directly from measurements rather than from the fitted model: replication, TLS,
//! share groups and write amplification. Each is a range over the repeated measurements.

use super::model::Model;
use super::profile::{Feature, FeaturePoint, Measurement, Profile};
use super::range::Range;
use super::requirements::Requirements;
use crate::number::significant;

/// The overheads of one workload. A cost is `None` if it does not apply or was not measured.
#[derive(Clone, Debug, Default)]
pub(crate) struct Overheads {
    /// CPU seconds per GB that a follower receives, on the leader and the follower together.
    pub(crate) follower_s_per_gb: Option<Range>,
    /// The p99 latency that replication added at a light load.
    pub(crate) replication_ms: Option<Range>,
    /// CPU seconds per GB that is sent or received over TLS.
    pub(crate) tls_s_per_gb: Option<Range>,
    /// CPU seconds per GB that a share group consumes and acknowledges.
    pub(crate) queue_s_per_gb: Option<Range>,
    /// Bytes written to disk per byte stored.
    pub(crate) write_amplification: Option<Range>,
}

impl Overheads {
    /// Looks up the overheads for `requirements`. Fails if TLS or queues are required but were not measured.
    pub(super) fn new(profile: &Profile, model: &Model, requirements: &Requirements) -> Result<Self, String> {
        let missing = |feature: &str| {
            format!(
                "it has no measurements of {feature}; record a complete profile with perf-reports/compare/profile"
            )
        };
        let batch_bytes = requirements.batch_bytes();
        let mut overheads =
            Self { write_amplification: model.write_amplification(batch_bytes), ..Self::default() };
        if requirements.replication > 1 {
            overheads.follower_s_per_gb = cost(profile, Feature::Replication, batch_bytes);
            let added_ms = profile.features(Feature::Replication).filter_map(|point| {
                Some((point.measured.latency_ms?.p99 - point.baseline.as_ref()?.latency_ms?.p99).max(0.0))
            });
            overheads.replication_ms = Range::of(&added_ms.collect::<Vec<_>>());
        }
        // A profile that was recorded entirely over TLS already includes its cost.
        if requirements.tls && !profile.broker.protocol.ends_with("SSL") {
            overheads.tls_s_per_gb =
                Some(cost(profile, Feature::Tls, batch_bytes).ok_or_else(|| missing("TLS"))?);
        }
        if requirements.queue_groups > 0.0 {
            overheads.queue_s_per_gb =
                Some(queue_cost(profile, requirements).ok_or_else(|| missing("queues"))?);
        }
        Ok(overheads)
    }

    /// Describes each overhead that applies.
    pub(super) fn describe(&self) -> Vec<String> {
        let costs = [
            ("Write amplification", self.write_amplification, "bytes written per byte stored"),
            ("Replication", self.follower_s_per_gb, "CPU s per GB and follower"),
            ("Replication", self.replication_ms, "ms added to p99 at a light load"),
            ("TLS", self.tls_s_per_gb, "CPU s per GB sent or received"),
            ("Queues", self.queue_s_per_gb, "CPU s per GB and share group"),
        ];
        costs
            .iter()
            .filter_map(|(name, cost, unit)| {
                Some(format!("{name}: {} {unit}.", (*cost)?.format(significant)))
            })
            .collect()
    }
}

/// Returns a feature's CPU seconds per GB. The cost per byte and the cost per batch add up, so it is linear in
/// the inverse of the batch size.
fn cost(profile: &Profile, feature: Feature, batch_bytes: f64) -> Option<Range> {
    let unthrottled = profile.features(feature).filter(|point| point.measured.latency_ms.is_none());
    let costs: Vec<(f64, f64)> =
        unthrottled.filter_map(|point| Some((point.batch_bytes, added_s_per_gb(point)?))).collect();
    let at = |size: f64| {
        Range::of(
            &costs
                .iter()
                .filter(|cost| cost.0.total_cmp(&size).is_eq())
                .map(|cost| cost.1)
                .collect::<Vec<_>>(),
        )
    };
    let sizes = || costs.iter().map(|cost| cost.0);
    let below = sizes().filter(|size| *size <= batch_bytes).reduce(f64::max);
    let above = sizes().filter(|size| *size > batch_bytes).reduce(f64::min);
    match (below, above) {
        (Some(below), Some(above)) => {
            let weight = (batch_bytes.recip() - above.recip()) / (below.recip() - above.recip());
            let (small, large) = (at(below)?, at(above)?);
            Some(Range::from_fn(|scenario| weight * small.at(scenario) + (1.0 - weight) * large.at(scenario)))
        }
        (Some(largest), None) => at(largest),
        // A smaller batch is assumed to cost as much as the smallest measured one.
        (None, Some(smallest)) => Some(at(smallest)?.times(smallest / batch_bytes)),
        (None, None) => None,
    }
}

fn added_s_per_gb(point: &FeaturePoint) -> Option<f64> {
    let s_per_gb = |run: &Measurement| run.broker.cpu_s * 1e9 / (run.written.bytes + run.read.bytes);
    let added = s_per_gb(&point.measured) - point.baseline.as_ref().map_or(0.0, s_per_gb);
    added.is_finite().then(|| added.max(0.0) / (point.replicas - 1.0).max(1.0))
}

/// Returns the cost of a share group. It was measured with one record size, so for other sizes it ranges from
/// the same cost per byte to the same cost per record. The higher one is expected.
fn queue_cost(profile: &Profile, requirements: &Requirements) -> Option<Range> {
    let ratio = profile.features(Feature::Queue).next()?.record_bytes / requirements.record_bytes();
    let by_bytes = cost(profile, Feature::Queue, requirements.batch_bytes())?;
    let by_records = cost(profile, Feature::Queue, requirements.batch_bytes() * ratio)?.times(ratio);
    let higher = Range::from_fn(|scenario| by_bytes.at(scenario).max(by_records.at(scenario)));
    Some(Range { low: by_bytes.low.min(by_records.low), ..higher })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::samples::{profile_with_features, sample_requirements, truth};

    fn overheads(profile: &Profile, requirements: &Requirements) -> Result<Overheads, String> {
        Overheads::new(profile, &crate::plan::fit_and_validate(profile)?.0, requirements)
    }

    fn describe(profile: &Profile, batch_bytes: f64, requirements: Requirements) -> String {
        let requirements = Requirements { batch_bytes: Some(batch_bytes), ..requirements };
        overheads(profile, &requirements).unwrap().describe().join(" ")
    }

    #[test]
    fn costs_subtract_the_baseline_and_follow_the_batch_size() {
        let all = Requirements { replication: 3, tls: true, queue_groups: 1.0, ..sample_requirements() };
        let text = describe(&profile_with_features(), 131_072.0, all.clone());
        for part in ["Replication: 1.00 to 3.00 CPU", "4.00 ms", "TLS: 2.00 to 6.00", "Queues: 3.00 to 7.00"]
        {
            assert!(text.contains(part), "{part} in {text}");
        }
        // The sample's costs are inversely proportional to the batch size.
        for (batch_bytes, part) in
            [(32_768.0, "TLS: 8.00 to 24.0"), (8192.0, "TLS: 32.0 to 96.0"), (1e6, "TLS: 2.00 to")]
        {
            let text = describe(&profile_with_features(), batch_bytes, all.clone());
            assert!(text.contains(part), "{part} in {text}");
        }
        let small_records = Requirements { record_bytes: Some(512.0), ..all };
        assert!(
            describe(&profile_with_features(), 131_072.0, small_records).contains("Queues: 3.00 to 14.0")
        );
    }

    #[test]
    fn unmeasured_tls_and_queues_are_rejected() {
        let error = |requirements| overheads(&truth().profile(), &requirements).unwrap_err();
        assert!(error(Requirements { tls: true, ..sample_requirements() }).contains("of TLS"));
        assert!(error(Requirements { queue_groups: 1.0, ..sample_requirements() }).contains("of queues"));
    }

    #[test]
    fn write_amplification_depends_on_the_batch_size() {
        let mut profile = truth().profile();
        for point in profile.points.iter_mut().filter(|point| point.batch_bytes() > 100_000.0) {
            point.broker.written_bytes = Some(point.written.bytes * 1.1);
        }
        assert!(describe(&profile, 500_000.0, sample_requirements()).contains(": 1.10 bytes"));
        assert!(describe(&profile, 16_384.0, sample_requirements()).contains(": 2.00 bytes"));
    }
}
