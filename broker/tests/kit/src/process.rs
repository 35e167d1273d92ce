//! Ends the child processes and threads of a test, also when it fails.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::{LONG_TIMEOUT, retry};

/// A child process that is killed on drop.
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sets a flag when dropped. This stops the threads that poll the flag even if the test panics, which would
/// otherwise wait for them forever.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Runs a command that must exit by itself within [`LONG_TIMEOUT`], and returns its output.
pub fn run_to_exit(command: &mut Command) -> Output {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    if await_exit(&mut child, LONG_TIMEOUT).is_none() {
        child.kill().unwrap();
        panic!("the command is still running after {LONG_TIMEOUT:?}: {:?}", child.wait_with_output());
    }
    child.wait_with_output().unwrap()
}

/// Returns the exit status of `child`, or `None` if it is still running after `timeout`.
pub(crate) fn await_exit(child: &mut Child, timeout: Duration) -> Option<ExitStatus> {
    retry(timeout, || child.try_wait().unwrap().ok_or(())).ok()
}

/// Returns whether the process exists and is not a zombie.
pub(crate) fn is_running(pid: u32) -> bool {
    let Ok(stat) = fs::read_to_string(Path::new("/proc").join(pid.to_string()).join("stat")) else {
        return false;
    };
    stat.rsplit(')').next().is_some_and(|rest| !rest.trim_start().starts_with(['Z', 'X']))
}

/// Sends the signal `name`, such as `TERM`, to a process.
pub fn signal(name: &str, pid: u32) {
    let status = Command::new("sh").arg("-c").arg(format!("kill -{name} {pid}")).status().unwrap();
    assert!(status.success(), "kill -{name} {pid}: {status}");
}
