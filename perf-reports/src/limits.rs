//! The limits used by this crate.

/// Maximum size of an input file. A day of intervals from a multi-part scenario takes less than 100 MB.
pub(crate) const FILE_BYTES_MAX: u64 = 256 << 20;

/// Maximum number of runs in one report, comparison or check.
pub(crate) const RUNS_MAX: usize = 256;

/// Maximum number of points in a chart series. Longer series are downsampled, keeping the worst value of each
/// bucket.
pub(crate) const LINE_POINTS_MAX: usize = 300;

/// Maximum number of points for which a series shows markers. More markers would hide the line.
pub(crate) const MARKED_POINTS_MAX: usize = 24;

/// Maximum number of runs shown as table columns. With more runs, the table is transposed.
pub(crate) const COLUMNS_MAX: usize = 6;

/// The width at which prose is wrapped on a terminal.
pub(crate) const TEXT_COLUMNS_MAX: usize = 100;
