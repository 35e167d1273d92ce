//! Disk fault injection: manages the rules file that the reactor of a broker process reads.

use std::fs;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

/// The fault rules file of one broker.
pub struct Faults {
    dir: TempDir,
}

impl Faults {
    /// Creates a rules file without any faults.
    pub fn none() -> Self {
        let faults = Self { dir: tempfile::tempdir().unwrap() };
        faults.set(&[]);
        faults
    }

    /// Returns the environment variable that points a broker at this file.
    pub fn env(&self) -> [(&'static str, &'static Path); 1] {
        // The path is leaked, once per test, so that it outlives every restart.
        let path: &'static Path = Box::leak(self.path().into_boxed_path());
        [("REACTOR_FAULTS", path)]
    }

    /// Atomically replaces all rules. The new rules apply from the next file operation on.
    pub fn set(&self, rules: &[&str]) {
        let temp_path = self.dir.path().join("rules.new");
        fs::write(&temp_path, rules.join("\n")).unwrap();
        fs::rename(&temp_path, self.path()).unwrap();
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("rules")
    }
}
