//! Defines the workloads and load levels of a profile, and the order in which they are measured.
//!
//! Each round measures every case once, in a different order. Held-out cases are interleaved with calibration
//! cases, and each round starts and ends with a calibration case, so that drift in machine performance
//! affects both kinds equally.

use crate::random::Rng;

/// The record size, batch size, partition count and direction of traffic, independent of the load level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Workload {
    pub(crate) record_bytes: usize,
    /// The producer's batch size. If it equals the record size, each batch holds one record.
    pub(crate) batch_bytes: usize,
    pub(crate) partitions: u32,
    pub(crate) flow: Flow,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Flow {
    /// Records are produced, and `readers` tailing consumers each read all of them.
    Write { readers: u32 },
    /// Existing records are consumed from the beginning, with no producer.
    Read,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Load {
    /// A closed loop at maximum throughput.
    MaxThroughput,
    /// An open loop at this percentage of the maximum open-loop throughput.
    Percent(u32),
}

/// Whether a point is used to fit the capacity model or held out to validate it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Calibration,
    HeldOut,
}

/// A workload at one load level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Case {
    pub(crate) workload: Workload,
    pub(crate) load: Load,
    pub(crate) role: Role,
}

/// One measurement of a case. Rounds are numbered from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) case: Case,
    pub(crate) round: u32,
}

/// How thorough a profile is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProfileSize {
    Quick,
    Full,
}

impl ProfileSize {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Quick => "quick",
            Self::Full => "full",
        }
    }

    pub(crate) fn rounds(self) -> u32 {
        match self {
            Self::Quick => 2,
            Self::Full => 3,
        }
    }

    /// Returns the measurement time of each point, in seconds.
    pub(crate) fn seconds(self) -> f64 {
        match self {
            Self::Quick => 2.0,
            Self::Full => 5.0,
        }
    }
}

impl Workload {
    pub(super) const fn writing(
        record_bytes: usize,
        batch_bytes: usize,
        partitions: u32,
        readers: u32,
    ) -> Self {
        Self { record_bytes, batch_bytes, partitions, flow: Flow::Write { readers } }
    }

    const fn reading(record_bytes: usize, batch_bytes: usize, partitions: u32) -> Self {
        Self { record_bytes, batch_bytes, partitions, flow: Flow::Read }
    }

    /// Returns the name of this workload's series.
    pub(crate) fn name(&self) -> String {
        let record = format_bytes(self.record_bytes);
        let batch = if self.batch_bytes > self.record_bytes {
            format!("in {}", format_bytes(self.batch_bytes))
        } else {
            "one by one".to_owned()
        };
        let (prefix, suffix) = match self.flow {
            Flow::Write { readers: 0 } => ("", String::new()),
            Flow::Write { readers: 1 } => ("", ", 1 reader".to_owned()),
            Flow::Write { readers } => ("", format!(", {readers} readers")),
            Flow::Read => ("reading ", String::new()),
        };
        let plural = if self.partitions == 1 { "" } else { "s" };
        format!("{prefix}{record} {batch}, {} partition{plural}{suffix}", self.partitions)
    }
}

impl Case {
    pub(crate) fn name(&self) -> String {
        let series = self.workload.name();
        match self.load {
            Load::MaxThroughput => format!("{series}, flat out"),
            Load::Percent(percent) => format!("{series}, {percent} %"),
        }
    }
}

impl Step {
    /// Returns the name of the point that this step produces.
    pub(crate) fn name(&self) -> String {
        format!("{} ({})", self.case.name(), self.round)
    }
}

fn format_bytes(count: usize) -> String {
    if count >= 1024 && count.is_multiple_of(1024) {
        format!("{} KiB", count / 1024)
    } else {
        format!("{count} B")
    }
}

pub(super) const KIB: usize = 1024;

/// Workloads that get a latency curve: large batches, single-record batches, and medium batches with a
/// consumer.
const CURVES: [Workload; 3] = [
    Workload::writing(KIB, 128 * KIB, 6, 0),
    Workload::writing(KIB, KIB, 6, 0),
    Workload::writing(100, 16 * KIB, 24, 1),
];

/// Load levels of the latency curves, in percent.
const LOADS: [u32; 6] = [10, 30, 50, 60, 70, 80];
const LOADS_QUICK: [u32; 3] = [20, 40, 60];

/// Held-out load levels, used to validate the model.
const LOADS_HELD_OUT: [u32; 3] = [20, 40, 65];
const LOADS_HELD_OUT_QUICK: [u32; 1] = [50];

/// Workloads measured at maximum throughput, in addition to [`CURVES`].
const MAX_THROUGHPUT: [Workload; 20] = [
    // A quick profile uses only the first `MAX_THROUGHPUT_QUICK` entries.
    Workload::writing(KIB, 16 * KIB, 6, 0),
    Workload::writing(100, 16 * KIB, 6, 0),
    Workload::writing(10 * KIB, 128 * KIB, 6, 0),
    Workload::writing(KIB, 16 * KIB, 1000, 0),
    Workload::writing(KIB, 128 * KIB, 6, 1),
    Workload::reading(KIB, 128 * KIB, 6),
    Workload::writing(KIB, 128 * KIB, 1, 0),
    Workload::writing(KIB, 128 * KIB, 100, 0),
    Workload::writing(KIB, 16 * KIB, 100, 0),
    Workload::writing(KIB, KIB, 1, 0),
    Workload::writing(KIB, KIB, 100, 0),
    Workload::writing(KIB, KIB, 1000, 0),
    Workload::writing(100, 128 * KIB, 100, 0),
    Workload::writing(100, 100, 6, 0),
    Workload::writing(10 * KIB, 10 * KIB, 6, 0),
    Workload::writing(KIB, 128 * KIB, 6, 3),
    Workload::writing(KIB, KIB, 6, 1),
    Workload::writing(10 * KIB, 128 * KIB, 100, 1),
    Workload::reading(KIB, KIB, 6),
    Workload::reading(100, 16 * KIB, 100),
];
const MAX_THROUGHPUT_QUICK: usize = 6;

/// Held-out workloads measured at maximum throughput. Their parameters fall between those of
/// [`MAX_THROUGHPUT`].
const MAX_THROUGHPUT_HELD_OUT: [Workload; 7] = [
    Workload::writing(512, 32 * KIB, 12, 0),
    Workload::writing(2 * KIB, 2 * KIB, 12, 0),
    Workload::writing(4 * KIB, 64 * KIB, 50, 0),
    Workload::writing(300, 8 * KIB, 24, 1),
    Workload::writing(KIB, 64 * KIB, 300, 0),
    Workload::writing(512, 512, 50, 0),
    Workload::reading(2 * KIB, 32 * KIB, 12),
];
const MAX_THROUGHPUT_HELD_OUT_QUICK: usize = 2;

/// Workloads with many partitions, run at [`LIGHT_PERCENT`] load to measure the fixed cost per partition.
const LIGHT: [Workload; 2] =
    [Workload::writing(KIB, 16 * KIB, 1000, 0), Workload::writing(KIB, 16 * KIB, 100, 0)];
const LIGHT_QUICK: usize = 1;
const LIGHT_PERCENT: u32 = 10;

/// A held-out workload without its own curve. The model must predict its latency from the other curves.
const BETWEEN_CURVES: Workload = Workload::writing(512, 32 * KIB, 12, 0);

impl Workload {
    /// Returns whether this workload has any open-loop points.
    pub(crate) fn has_open_loop_points(&self) -> bool {
        CURVES.contains(self) || LIGHT.contains(self) || *self == BETWEEN_CURVES
    }
}

/// Returns all cases of a profile, calibration cases first.
fn cases(size: ProfileSize) -> Vec<Case> {
    let (loads, held_out_loads): (&[u32], &[u32]) = match size {
        ProfileSize::Quick => (&LOADS_QUICK, &LOADS_HELD_OUT_QUICK),
        ProfileSize::Full => (&LOADS, &LOADS_HELD_OUT),
    };
    let (max_count, max_held_out_count, light_count) = match size {
        ProfileSize::Quick => (MAX_THROUGHPUT_QUICK, MAX_THROUGHPUT_HELD_OUT_QUICK, LIGHT_QUICK),
        ProfileSize::Full => (MAX_THROUGHPUT.len(), MAX_THROUGHPUT_HELD_OUT.len(), LIGHT.len()),
    };
    let mut cases = Vec::new();
    let mut add = |workload: &Workload, load, role| cases.push(Case { workload: *workload, load, role });
    for workload in CURVES.iter().chain(&MAX_THROUGHPUT[..max_count]) {
        add(workload, Load::MaxThroughput, Role::Calibration);
    }
    for workload in &CURVES {
        for percent in loads {
            add(workload, Load::Percent(*percent), Role::Calibration);
        }
    }
    for workload in &LIGHT[..light_count] {
        add(workload, Load::Percent(LIGHT_PERCENT), Role::Calibration);
    }
    for workload in &MAX_THROUGHPUT_HELD_OUT[..max_held_out_count] {
        add(workload, Load::MaxThroughput, Role::HeldOut);
    }
    for workload in CURVES.iter().chain([&BETWEEN_CURVES]) {
        for percent in held_out_loads {
            add(workload, Load::Percent(*percent), Role::HeldOut);
        }
    }
    cases
}

/// Returns all steps of a profile in measurement order. The order is deterministic.
pub(crate) fn steps(size: ProfileSize, rounds: u32) -> Vec<Step> {
    let mut steps = Vec::new();
    for round in 1..=rounds {
        let mut rng = Rng::stream(0, &[u64::from(round)]);
        let (mut calibration, mut held_out): (Vec<Case>, Vec<Case>) =
            cases(size).into_iter().partition(|case| case.role == Role::Calibration);
        shuffle(&mut calibration, &mut rng);
        shuffle(&mut held_out, &mut rng);
        let order = interleave(&calibration, &held_out);
        steps.extend(order.into_iter().map(|case| Step { case, round }));
    }
    steps
}

fn shuffle<T>(items: &mut [T], rng: &mut Rng) {
    for last in (1..items.len()).rev() {
        items.swap(last, rng.below(last as u64 + 1) as usize);
    }
}

/// Spreads the items of `second` evenly between those of `first`.
fn interleave<T: Copy>(first: &[T], second: &[T]) -> Vec<T> {
    let gaps = first.len().saturating_sub(1);
    let mut order = Vec::with_capacity(first.len() + second.len());
    let mut taken = 0;
    for (index, item) in first.iter().enumerate() {
        order.push(*item);
        let due = ((index + 1).min(gaps) * second.len()).checked_div(gaps).unwrap_or(0);
        order.extend_from_slice(&second[taken..due.max(taken)]);
        taken = due.max(taken);
    }
    order
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn each_round_has_every_case_once_in_a_different_order() {
        for size in [ProfileSize::Quick, ProfileSize::Full] {
            let steps = steps(size, 3);
            let cases = cases(size);
            assert_eq!(steps.len(), cases.len() * 3);
            let round = |round| {
                let names: Vec<String> =
                    steps.iter().filter(|step| step.round == round).map(|step| step.case.name()).collect();
                names
            };
            let all: HashSet<String> = cases.iter().map(Case::name).collect();
            assert_eq!(all.len(), cases.len(), "case names should be unique");
            for number in 1..=3 {
                assert_eq!(round(number).into_iter().collect::<HashSet<_>>(), all);
            }
            assert!(round(1) != round(2) && round(2) != round(3));
            let names: HashSet<String> = steps.iter().map(Step::name).collect();
            assert_eq!(names.len(), steps.len(), "point names should be unique");
        }
    }

    #[test]
    fn held_out_points_are_interleaved_with_calibration_points() {
        for size in [ProfileSize::Quick, ProfileSize::Full] {
            let roles: Vec<Role> = steps(size, 1).iter().map(|step| step.case.role).collect();
            assert_eq!((roles[0], roles[roles.len() - 1]), (Role::Calibration, Role::Calibration));
            for pair in roles.windows(2) {
                assert!(pair[0] == Role::Calibration || pair[1] == Role::Calibration, "{pair:?}");
            }
            // Held-out points are also spread over all four quarters.
            let all = roles.iter().filter(|role| **role == Role::HeldOut).count();
            for quarter in roles.chunks(roles.len().div_ceil(4)) {
                let held_out = quarter.iter().filter(|role| **role == Role::HeldOut).count();
                assert!(held_out * 6 >= all, "{held_out} of {all}");
            }
        }
    }

    #[test]
    fn held_out_and_calibration_cases_are_disjoint() {
        for size in [ProfileSize::Quick, ProfileSize::Full] {
            let cases = cases(size);
            let with_role = |role| {
                let matching = cases.iter().filter(move |case| case.role == role);
                matching.map(|case| (case.workload, case.load)).collect::<HashSet<_>>()
            };
            assert!(with_role(Role::Calibration).is_disjoint(&with_role(Role::HeldOut)));
        }
    }

    #[test]
    fn step_order_is_deterministic() {
        assert_eq!(steps(ProfileSize::Full, 3), steps(ProfileSize::Full, 3));
        assert_eq!(
            steps(ProfileSize::Full, 1),
            steps(ProfileSize::Full, 3)[..steps(ProfileSize::Full, 1).len()]
        );
    }

    #[test]
    fn workload_names_are_descriptive() {
        assert_eq!(Workload::writing(KIB, 128 * KIB, 6, 0).name(), "1 KiB in 128 KiB, 6 partitions");
        assert_eq!(Workload::writing(100, 100, 1, 2).name(), "100 B one by one, 1 partition, 2 readers");
        assert_eq!(Workload::reading(KIB, KIB, 6).name(), "reading 1 KiB one by one, 6 partitions");
        let step = steps(ProfileSize::Full, 1)[0];
        assert!(step.name().ends_with(" (1)") && step.name().starts_with(&step.case.workload.name()));
    }
}
