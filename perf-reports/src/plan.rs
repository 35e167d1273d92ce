//! `plan`: estimates the hardware needed for a workload from the measurements in a profile.
//!
//! [`traffic`] derives the requests, commits and fetches of a [`workload`] at a given rate. [`model`] turns them
//! into CPU time, disk writes and a saturation rate, with parameters that [`fit`] finds from a [`profile`], and
//! [`validate`] measures its error. [`sizing`] finds the minimum number of nodes for the user's [`requirements`],
//! and [`machines`] chooses their type. [`planner`] assembles the plan, [`extrapolation`] lists where it goes
//! beyond the measurements, and [`show`] renders it. `perf-reports/PROFILE_FORMAT.md` has the formulas.
//!
//! - A *run* is one measurement, and a *case* is the runs of one workload at one rate.
//! - *Calibration* workloads are used to fit the model. *Held-out* workloads only measure its error.
//! - *Saturation* is the highest throughput of a workload. *Utilization* is a throughput as a fraction of that.
//! - *Ingress* is the byte rate from producers, and *fan-out* is the number of times each byte is consumed.
//! - *Spare* nodes are the failures that a plan tolerates. The remaining *survivors* carry the whole load.

mod extrapolation;
mod fit;
mod limits;
mod machines;
mod model;
mod planner;
mod profile;
mod range;
mod requirements;
mod show;
mod sizing;
#[cfg(test)]
mod tests;
mod tiering;
mod traffic;
mod validate;
mod workload;

pub(crate) use planner::{PlanError, compute_plan};
pub(crate) use profile::Profile;
pub(crate) use requirements::Requirements;
pub(crate) use tiering::Tiering;
pub(crate) use validate::fit_and_validate;
pub(crate) use workload::Protocol;
