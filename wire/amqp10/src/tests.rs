//! Tests of the codec and the conversions.
