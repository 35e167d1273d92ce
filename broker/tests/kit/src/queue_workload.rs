//! Runs `loadgen queue` in the background. It drives a share group and verifies the group's guarantees.

use std::fs::{self, File};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::process::await_exit;
use crate::programs::build_binary;
use crate::{Broker, KillOnDrop, signal};

/// Time allowed for a run to end. It exceeds the time after which the load generator reports a stalled queue.
const EXIT_TIMEOUT: Duration = Duration::from_secs(180);

/// A running load generator, which is killed on drop.
pub struct QueueWorkload {
    child: KillOnDrop,
    dir: TempDir,
}

impl QueueWorkload {
    /// Starts `loadgen queue` with the options in `args`.
    pub fn start(broker: &Broker, args: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let output = File::create(dir.path().join("output")).unwrap();
        let mut command = Command::new(build_binary("loadgen"));
        command.args(["queue", "--server", broker.bootstrap(), "--json", "run.json"]);
        command.args(args.split_whitespace()).current_dir(dir.path());
        command.stdout(output.try_clone().unwrap()).stderr(output);
        Self { child: KillOnDrop(command.spawn().unwrap()), dir }
    }

    /// Returns everything that the load generator has printed.
    pub fn output(&self) -> String {
        fs::read_to_string(self.dir.path().join("output")).unwrap()
    }

    /// Asserts that the run has not ended.
    #[track_caller]
    pub fn assert_running(&mut self) {
        assert!(self.child.0.try_wait().unwrap().is_none(), "loadgen has exited:\n{}", self.output());
    }

    /// Ends the producing. The consumers still finish all records.
    pub fn stop_producing(&self) {
        signal("INT", self.child.0.id());
    }

    /// Waits for the run to end, and returns its exit code.
    pub fn wait(&mut self) -> Option<i32> {
        let status = await_exit(&mut self.child.0, EXIT_TIMEOUT);
        status.unwrap_or_else(|| panic!("loadgen is still running:\n{}", self.output())).code()
    }

    /// Waits for the run to end, asserts that it found no fault, and returns its results.
    #[track_caller]
    pub fn verify(&mut self) -> Value {
        assert_eq!(self.wait(), Some(0), "{}", self.output());
        let run: Value =
            serde_json::from_slice(&fs::read(self.dir.path().join("run.json")).unwrap()).unwrap();
        run["parts"][0]["results"].clone()
    }
}
