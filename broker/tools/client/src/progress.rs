//! A status line on the terminal that shows what a command is doing once it has run for a second.

use std::io::{IsTerminal as _, Write as _, stderr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const INITIAL_DELAY: Duration = Duration::from_secs(1);
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);
/// Moves the cursor to the start of the line and erases the line.
const CLEAR: &str = "\r\x1b[K";

static LINE: Mutex<StatusLine> = Mutex::new(StatusLine { status: None, is_shown: false });

/// The state of the status line.
pub struct StatusLine {
    status: Option<String>,
    is_shown: bool,
}

/// Starts the thread that draws the status line, if standard error is a terminal.
pub fn start() {
    if !stderr().is_terminal() {
        return;
    }
    set_status("waiting for the broker".to_owned());
    let started = Instant::now();
    std::thread::spawn(move || {
        std::thread::sleep(INITIAL_DELAY);
        loop {
            let mut line = line();
            let Some(status) = &line.status else { return };
            let _ = write!(stderr(), "{CLEAR}{} s: {status:.68}", started.elapsed().as_secs());
            line.is_shown = true;
            drop(line);
            std::thread::sleep(REFRESH_INTERVAL);
        }
    });
}

/// Replaces the text of the status line.
pub fn set_status(status: String) {
    line().status = Some(status);
}

/// Erases the status line and keeps it hidden while the returned guard is held.
pub fn clear() -> MutexGuard<'static, StatusLine> {
    let mut line = line();
    if std::mem::take(&mut line.is_shown) {
        let _ = write!(stderr(), "{CLEAR}");
    }
    line
}

/// Removes the status line.
pub fn stop() {
    clear().status = None;
}

fn line() -> MutexGuard<'static, StatusLine> {
    LINE.lock().unwrap_or_else(PoisonError::into_inner)
}
