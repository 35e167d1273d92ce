//! Tests of the authorization decision.
