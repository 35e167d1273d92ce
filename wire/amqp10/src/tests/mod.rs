//! Tests of the codec and the conversions.

mod codec;
mod conversion;
mod fixtures;
mod fuzz;
