//! Per-shard metrics, each declared once next to the code that it measures.
//!
//! One entry in [`metrics!`](crate::metrics!) generates the cell, its field in the snapshot that other
//! threads receive, its series on `/metrics`, and its row in `docs/reference/metrics.md` (regenerate with
//! `UPDATE_DOCS=1 cargo test --workspace --lib open_metrics`). Cells belong to one thread, so an update is a
//! plain addition.

use std::cell::Cell;

/// A monotonically increasing counter.
#[derive(Debug, Default)]
pub struct Counter(Cell<u64>);

impl Counter {
    /// Increments the counter by `amount`.
    #[inline]
    pub fn add(&self, amount: u64) {
        self.0.set(self.0.get().wrapping_add(amount));
    }

    /// Returns the current value.
    #[inline]
    pub fn get(&self) -> u64 {
        self.0.get()
    }
}

/// A value that can increase and decrease.
#[derive(Debug, Default)]
pub struct Gauge(Cell<u64>);

impl Gauge {
    /// Replaces one contribution to the gauge, from `old` to `new`.
    pub fn change(&self, old: u64, new: u64) {
        self.0.set(self.0.get() - old + new);
    }

    /// Increments the gauge until the returned guard is dropped.
    #[inline]
    pub fn enter(&self) -> GaugeGuard<'_> {
        self.0.set(self.0.get() + 1);
        GaugeGuard(self)
    }

    /// Returns the current value.
    #[inline]
    pub fn get(&self) -> u64 {
        self.0.get()
    }
}

/// Decrements a [`Gauge`] when dropped.
#[derive(Debug)]
pub struct GaugeGuard<'a>(&'a Gauge);

impl Drop for GaugeGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        self.0.0.set(self.0.0.get() - 1);
    }
}

/// The table of `docs/reference/metrics.md` that lists a metric.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[allow(missing_docs, reason = "the variants are section headings")]
pub enum Section {
    Cluster,
    Node,
    Requests,
    Connections,
    Traffic,
    Topics,
    Queues,
    Amqp,
    Mqtt,
    Timers,
    Links,
    CommitLog,
    Storage,
    Cores,
    Process,
}

/// The description of a metric, as shown on `/metrics` and in `docs/reference/metrics.md`.
#[derive(Clone, Copy, Debug)]
pub struct Metric {
    /// The documentation section that lists the metric.
    pub section: Section,
    /// The exported name. It ends with the unit (`_bytes`, `_seconds`), followed by `_total` for counters.
    pub name: &'static str,
    /// The help text: a single line without quotation marks or links.
    pub help: &'static str,
    /// Markdown guidance on when an operator should investigate, and what to check. May be empty.
    pub alert_hint: &'static str,
}

/// How the values of a metric are combined across shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Aggregation {
    /// One series per shard, with a `shard` label.
    ByShard,
    /// A single series with the sum, for metrics whose per-shard values are not useful.
    Summed,
}

/// A metric with one value per shard, read from a snapshot of type `C`.
#[derive(Debug)]
pub struct ShardMetric<C> {
    /// The description of the metric.
    pub metric: Metric,
    /// How the per-shard values are exported.
    pub aggregation: Aggregation,
    /// Reads the value in the unit of the metric's name, except that `_seconds` metrics are read in
    /// microseconds.
    pub read: fn(&C) -> u64,
}

/// Declares a struct of per-thread metric cells and a snapshot struct that other threads can receive.
///
/// A field is exported as a metric if it is followed by `=>`, a [`Section`], an [`Aggregation`], and the
/// name, help text and alert hint of a [`Metric`]. The help text also becomes the field's documentation.
///
/// The snapshot has a `u64` for each cell, whose type must provide `get()`. It also has its own fields, each
/// computed by its expression or left at its default. The macro generates the constructor `of` and the
/// constant `METRICS`.
///
/// ```
/// use reactor::metrics::Counter;
///
/// struct Shop { cells: Cells, shelf: Vec<u8> }
///
/// reactor::metrics! {
///     #[derive(Default)]
///     struct Cells {
///         sold: Counter => Traffic Summed "shop_sold_total" "items sold" "stops increasing";
///     }
///     also {}
///     /// A snapshot of a shop's metrics.
///     pub struct Stats of (shop: &Shop) counted in shop.cells, {
///         stock: usize = shop.shelf.len() => Storage ByShard "shop_stock" "items in stock" "0";
///     }
/// }
///
/// let shop = Shop { cells: Cells::default(), shelf: vec![1, 2] };
/// shop.cells.sold.add(7);
/// let values = Stats::METRICS.iter().map(|m| (m.metric.name, (m.read)(&Stats::of(&shop))));
/// assert_eq!(values.collect::<Vec<_>>(), [("shop_sold_total", 7), ("shop_stock", 2)]);
/// ```
#[macro_export]
macro_rules! metrics {
    (
        $(#[$cells_meta:meta])*
        $visible:vis struct $Cells:ident {
            $(
                $(#[$cell_meta:meta])* $cell:ident: $Cell:ty
                $(=> $c_section:ident $c_aggregation:ident $c_name:literal $c_help:literal $c_hint:literal)?;
            )*
        }
        also { $($(#[$other_meta:meta])* $other_visible:vis $other:ident: $Other:ty,)* }
        $(#[$copy_meta:meta])*
        pub struct $Copy:ident of ($source:ident: $Source:ty) counted in $cells:expr, {
            $(
                $(#[$field_meta:meta])* $field:ident: $Field:ty $(= $read:expr)?
                $(=> $f_section:ident $f_aggregation:ident $f_name:literal $f_help:literal $f_hint:literal)?;
            )*
        }
    ) => {
        $(#[$cells_meta])*
        $visible struct $Cells {
            $($(#[$cell_meta])* $(#[doc = $c_help])? $visible $cell: $Cell,)*
            $($(#[$other_meta])* $other_visible $other: $Other,)*
        }

        $(#[$copy_meta])*
        pub struct $Copy {
            $($(#[$cell_meta])* $(#[doc = $c_help])? pub $cell: u64,)*
            $($(#[$field_meta])* $(#[doc = $f_help])? pub $field: $Field,)*
        }

        impl $Copy {
            /// The fields that are exported as metrics.
            #[allow(clippy::cast_lossless, clippy::unnecessary_cast, reason = "field types vary")]
            pub const METRICS: &[$crate::metrics::ShardMetric<$Copy>] = &[
                $($($crate::metrics!(@metric $cell $c_section $c_aggregation $c_name $c_help $c_hint),)?)*
                $($($crate::metrics!(@metric $field $f_section $f_aggregation $f_name $f_help $f_hint),)?)*
            ];

            pub(crate) fn of($source: $Source) -> $Copy {
                let cells: &$Cells = &$cells;
                $Copy { $($cell: cells.$cell.get(),)* $($field: $crate::metrics!(@read $($read)?),)* }
            }
        }
    };
    (@metric $field:ident $section:ident $aggregation:ident $name:literal $help:literal $hint:literal) => {
        $crate::metrics::ShardMetric {
            metric: $crate::metrics::Metric {
                section: $crate::metrics::Section::$section,
                name: $name,
                help: $help,
                alert_hint: $hint,
            },
            aggregation: $crate::metrics::Aggregation::$aggregation,
            read: |snapshot| snapshot.$field as u64,
        }
    };
    (@read) => { Default::default() };
    (@read $read:expr) => { $read };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_guard_decrements_gauge() {
        let gauge = Gauge::default();
        let (first, second) = (gauge.enter(), gauge.enter());
        drop(first);
        assert_eq!(gauge.get(), 1);
        drop(second);
        assert_eq!(gauge.get(), 0);
    }
}
