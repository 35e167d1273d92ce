//! `plan`: estimates the hardware needed for a workload from the measurements of a trial cluster or a profile.
//!
//! [`traffic`] derives the requests, commits and fetches of a [`workload`] at a given rate. [`model`] turns them
//! into CPU time, disk writes and a saturation rate. [`fit`] finds the weights of its [`terms`] from a [`trial`] run
//! or a [`profile`], and [`validate`] measures its error. [`sizing`] finds the minimum number of nodes for the
//! [`demand`] of the user's [`requirements`], and [`machines`] chooses their type. [`planner`] assembles the plan,
//! [`sensitivity`] varies its inputs, [`extrapolation`] lists where it goes beyond the measurements, and [`show`]
//! renders it. `perf-reports/PROFILE_FORMAT.md` has the formulas.
//!
//! - A *case* is the loads that ran together at one rate, and a *sample* is one measurement of it.
//! - *Held-out* cases enter no fit, and only measure the model's error.
//! - *Saturation* is the highest throughput of a workload. *Utilization* is a throughput as a fraction of that.
//! - *Ingress* is the byte rate from producers, and *fan-out* is the number of times each byte is consumed.
//! - *Spare* nodes are the failures that a plan tolerates. The remaining *survivors* carry the whole load.

mod demand;
mod extrapolation;
mod fit;
mod limits;
mod machines;
mod model;
mod planner;
mod profile;
mod range;
mod requirements;
mod sensitivity;
mod show;
mod sizing;
mod terms;
#[cfg(test)]
mod tests;
mod tiering;
mod traffic;
mod trial;
mod validate;
mod workload;

pub(crate) use planner::{PlanError, compute_plan};
pub(crate) use profile::Profile;
pub(crate) use requirements::Requirements;
pub(crate) use validate::Calibration;
