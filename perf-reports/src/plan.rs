//! `plan`: estimates the hardware needed for a workload from the measurements in a profile.
//!
//! The pipeline starts with [`profile`] (the measurements). [`model`] predicts CPU using [`fit`] and latency
//! using [`curve`], and [`validate`] measures the model's error. [`sizing`] finds the minimum number of
//! nodes, and [`machines`] chooses their type. [`planner`] assembles the plan, recording the source of each
//! value, and [`show`] renders it. [`requirements`] holds the user's input and the defaults for omitted
//! values.

mod curve;
mod fit;
mod machines;
mod model;
mod planner;
mod profile;
mod requirements;
mod show;
mod sizing;
mod validate;

pub(crate) use planner::{PlanError, compute_plan};
pub(crate) use profile::Profile;
pub(crate) use requirements::Requirements;
pub(crate) use validate::fit_and_validate;

#[cfg(test)]
pub(crate) mod samples;
