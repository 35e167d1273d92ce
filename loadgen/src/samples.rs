//! Logs every counted latency if `LOADGEN_SAMPLES` names a directory, so that a test can check the histograms.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::time::Duration;

/// One thread's log, with lines of a part's number, a latency's name, nanoseconds and a count.
pub(crate) struct SampleLog {
    part: usize,
    file: BufWriter<File>,
}

impl SampleLog {
    pub(crate) fn create(part: usize) -> Option<Self> {
        let path =
            Path::new(&std::env::var_os("LOADGEN_SAMPLES")?).join(format!("{:016x}", reactor::random_u64()));
        let file = File::create_new(&path)
            .inspect_err(|error| eprintln!("loadgen: cannot create {}: {error}", path.display()));
        Some(Self { part, file: BufWriter::new(file.ok()?) })
    }

    /// Appends a sample. A reader notices a failed write by the count of the samples.
    pub(crate) fn write(&mut self, name: &str, latency: Duration, count: u64) {
        let _ = writeln!(self.file, "{} {name} {} {count}", self.part, latency.as_nanos());
    }

    pub(crate) fn flush(&mut self) {
        let _ = self.file.flush();
    }
}
