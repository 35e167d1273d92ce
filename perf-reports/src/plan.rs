//! `plan`: what it takes to carry a load, from the measurements of a profile.
//!
//! [`profile`] (what was measured) → [`model`] (CPU by [`fit`], latency by [`curve`]) → [`validate`] (how far it is off) →
//! [`sizing`] (the least number of nodes) → [`machines`] (of which kind) → [`answer`] (figures, each with where it
//! comes from) → [`show`]. What is asked, and what is assumed where nothing is said, is the [`question`].

mod answer;
mod curve;
mod fit;
mod machines;
mod model;
mod profile;
mod question;
mod show;
mod sizing;
mod validate;

pub(crate) use answer::{Unmet, answer};
pub(crate) use profile::Profile;
pub(crate) use question::Question;
pub(crate) use validate::model;

#[cfg(test)]
pub(crate) mod samples;
