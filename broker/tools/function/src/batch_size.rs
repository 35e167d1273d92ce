//! Chooses the number of records for the next run of the program, without any I/O.
//!
//! Batches start small and grow while they complete well within their timeouts. After a failure they shrink by
//! bisection until the failing record is alone.

const INITIAL_RECORDS: usize = 64;
const GROWTH_FACTOR: usize = 4;
/// The fraction of its timeout that a batch should take.
const TARGET_LOAD: f64 = 0.25;

/// The batch size of one partition.
pub(crate) struct BatchSize {
    records: usize,
    records_max: usize,
    /// During bisection, the number of upcoming records that are known to include a failing one. Otherwise 0.
    suspects: usize,
}

impl BatchSize {
    pub(crate) fn new(records_max: usize) -> Self {
        Self { records: INITIAL_RECORDS.min(records_max), records_max, suspects: 0 }
    }

    /// Returns the maximum number of records in the next batch, which is at least 1.
    pub(crate) fn records(&self) -> usize {
        if self.suspects > 0 { self.suspects.div_ceil(2) } else { self.records }
    }

    /// Notes that `count` records are done, and that they took the fraction `load` of their timeout.
    pub(crate) fn advance(&mut self, count: usize, load: f64) {
        self.suspects = self.suspects.saturating_sub(count);
        let affordable = (count as f64 * TARGET_LOAD / load.max(f64::EPSILON)) as usize;
        self.records = affordable.min(self.records.max(count * GROWTH_FACTOR)).clamp(1, self.records_max);
    }

    /// Notes that one of the next `suspects` records has failed.
    pub(crate) fn narrow_to(&mut self, suspects: usize) {
        (self.suspects, self.records) = (suspects, 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bisection_isolates_every_position_in_logarithmic_steps() {
        for poison in 0..1000 {
            let (mut size, mut position, mut runs) = (BatchSize::new(1000), 0, 0);
            size.narrow_to(1000);
            while (position, size.records()) != (poison, 1) {
                let count = size.records();
                if position + count > poison {
                    size.narrow_to(count);
                } else {
                    size.advance(count, 0.0);
                    position += count;
                }
                runs += 1;
                assert!(runs <= 10, "record {poison}");
            }
        }
    }

    #[test]
    fn size_follows_the_speed_of_the_program() {
        let mut size = BatchSize::new(100_000);
        for (load_per_record, expected) in [(0.0, 100_000), (1.0 / 1024.0, 256), (0.9, 1), (0.0, 100_000)] {
            for _ in 0..10 {
                size.advance(size.records(), size.records() as f64 * load_per_record);
            }
            assert_eq!(size.records(), expected);
        }
    }
}
