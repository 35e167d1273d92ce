//! Ctrl-C and SIGTERM handling for commands that must clean up, for example by leaving a group or reporting a
//! count.
//!
//! Commands poll for an interrupt between steps. A wait for a broker response checks for it automatically.

use std::sync::atomic::{AtomicU8, Ordering};
use std::thread;
use std::time::Duration;

use reactor::signal::{self, Signal};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::error::CliError;

/// How long to keep waiting for a response after an interrupt.
pub(crate) const RESPONSE_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// How long after an interrupt the process is forced to exit, because it may be blocked on a stalled output
/// pipe.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The shell's exit code for the received signal (128 plus its number), or 0 if no signal has arrived.
static EXIT_CODE: AtomicU8 = AtomicU8::new(0);

/// Installs the signal handling: the first signal sets a flag, and a second one exits immediately. Must be
/// called before any other thread is started.
pub fn install() -> Result<(), CliError> {
    signal::block()?;
    thread::spawn(|| {
        let Ok(first) = signal::wait() else { return };
        let exit_code = match first {
            Signal::Interrupt => 130,
            Signal::Terminate => 143,
        };
        begin_exit(exit_code);
        let _ = signal::wait_for_another();
        std::process::exit(exit_code.into());
    });
    Ok(())
}

/// Like [`install`], for a command that starts other programs, which would inherit blocked signals. Further signals
/// are ignored, so that the command can end those programs.
pub fn install_without_blocking() -> Result<(), CliError> {
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    thread::spawn(move || {
        if let Some(number) = signals.forever().next() {
            begin_exit(128 + number as u8);
        }
    });
    Ok(())
}

fn begin_exit(exit_code: u8) {
    EXIT_CODE.store(exit_code, Ordering::SeqCst);
    thread::spawn(move || {
        thread::sleep(EXIT_TIMEOUT);
        std::process::exit(exit_code.into());
    });
}

/// Returns whether an interrupt has been received.
pub fn is_interrupted() -> bool {
    EXIT_CODE.load(Ordering::SeqCst) != 0
}

/// Returns the exit code for the received signal.
pub(crate) fn exit_code() -> u8 {
    EXIT_CODE.load(Ordering::SeqCst)
}

/// Returns [`CliError::Interrupted`] if an interrupt has been received.
pub fn check() -> Result<(), CliError> {
    if is_interrupted() { Err(CliError::Interrupted) } else { Ok(()) }
}
