//! `plan`: estimates the hardware needed for a workload from the measurements in a profile.
//!
//! The pipeline starts with [`profile`] (the measurements). [`model`] predicts CPU using [`fit`] and latency
//! using [`curve`], and [`validate`] measures the model's error. [`sizing`] finds the minimum number of
//! nodes, and [`machines`] chooses their type. [`planner`] assembles the plan, recording the source of each
//! value, and [`show`] renders it. [`requirements`] holds the user's input and the defaults for omitted
//! values. [`overheads`] adds the cost of replication, TLS and queues, [`range`] represents uncertainty, and
//! [`extrapolation`] lists where a plan goes beyond the measurements.
//!
//! Terms used throughout (see also `perf-reports/PROFILE_FORMAT.md`):
//!
//! - A *point* is one measurement run. A *case* is a group of points that repeat the same measurement, and a
//!   *series* is a group of points that differ only in load.
//! - *Calibration* points are used to fit the model. *Held-out* points are used only to measure its error.
//! - An *unthrottled* point sends as fast as the broker allows. An *open-loop* point sends at a fixed rate
//!   and measures latency.
//! - *Saturation* is the highest throughput that a broker reaches for a workload. *Utilization*, or *load*,
//!   is a throughput as a fraction of saturation.
//! - *Ingress* is the byte rate from producers, and *fan-out* is the number of times each byte is consumed.
//! - *Spare* nodes are the failures that a plan tolerates. The remaining *survivors* carry the whole load.

mod curve;
mod extrapolation;
mod fit;
mod machines;
mod model;
mod overheads;
mod planner;
mod profile;
mod range;
mod requirements;
mod show;
mod sizing;
mod tiering;
mod validate;

pub(crate) use planner::{PlanError, compute_plan};
pub(crate) use profile::Profile;
pub(crate) use requirements::Requirements;
pub(crate) use tiering::Tiering;
pub(crate) use validate::fit_and_validate;

#[cfg(test)]
pub(crate) mod samples;
