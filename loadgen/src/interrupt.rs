//! Handles SIGINT and SIGTERM. The first signal ends the run with a report, and the second exits immediately.

use std::sync::OnceLock;

use crate::client::ClientError;
use crate::tally::StopFlag;

/// Exit status after a second signal, following the shell convention for SIGINT.
const EXIT_INTERRUPTED: i32 = 130;

/// Starts handling signals and returns the flag that they set. Must be called before any other thread is
/// spawned. Later calls return the same flag.
pub(crate) fn install_handler() -> Result<StopFlag, ClientError> {
    static STOP: OnceLock<StopFlag> = OnceLock::new();
    if let Some(stop) = STOP.get() {
        return Ok(stop.clone());
    }
    let signal_error =
        |cause| ClientError::Local { context: "cannot install the signal handler".to_owned(), cause };
    reactor::signal::block().map_err(signal_error)?;
    let stop = StopFlag::default();
    let flag = stop.clone();
    let wait = || async move {
        while reactor::signal::termination().await.is_ok() {
            if flag.is_set() {
                std::process::exit(EXIT_INTERRUPTED);
            }
            flag.set();
        }
    };
    // The thread is detached and runs until the process exits.
    reactor::Builder::new("loadgen-signals").spawn(wait).map_err(ClientError::reactor_failed)?;
    Ok(STOP.get_or_init(|| stop).clone())
}
