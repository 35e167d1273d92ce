//! Selects the reactor's I/O backend: `io_uring` or, with the `simulator` feature, either that or the
//! simulator.
//!
//! Both backends provide the same operations. Without the feature, `Driver` is the `io_uring` driver itself
//! and there is no runtime dispatch.

#[cfg(not(feature = "simulator"))]
pub(crate) use crate::ring::Driver;
#[cfg(feature = "simulator")]
pub(crate) use crate::sim::either::Driver;
