//! One line on a terminal that says, from the first second on, what a command is at.

use std::io::{IsTerminal as _, Write as _, stderr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const SHOWN_AFTER: Duration = Duration::from_secs(1);
const SHOWN_EVERY: Duration = Duration::from_millis(250);
/// To the beginning of the line, and nothing behind it.
const CLEAR: &str = "\r\x1b[K";

static LINE: Mutex<Line> = Mutex::new(Line { doing: None, is_shown: false });

pub(super) struct Line {
    doing: Option<String>,
    is_shown: bool,
}

/// Starts a thread.
pub(super) fn begin() {
    if !stderr().is_terminal() {
        return;
    }
    say("waiting for the broker".to_owned());
    let began = Instant::now();
    std::thread::spawn(move || {
        std::thread::sleep(SHOWN_AFTER);
        loop {
            let mut line = line();
            let Some(doing) = &line.doing else { return };
            let _ = write!(stderr(), "{CLEAR}{} s: {doing:.68}", began.elapsed().as_secs());
            line.is_shown = true;
            drop(line);
            std::thread::sleep(SHOWN_EVERY);
        }
    });
}

pub(super) fn say(doing: String) {
    line().doing = Some(doing);
}

/// Takes the line away, for as long as the answer is kept.
pub(super) fn clear() -> MutexGuard<'static, Line> {
    let mut line = line();
    if std::mem::take(&mut line.is_shown) {
        let _ = write!(stderr(), "{CLEAR}");
    }
    line
}

pub(super) fn end() {
    clear().doing = None;
}

fn line() -> MutexGuard<'static, Line> {
    LINE.lock().unwrap_or_else(PoisonError::into_inner)
}
