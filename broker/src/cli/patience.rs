//! Waiting for what passes: a broker that restarts, a disk that is full. Whoever waits with us hears why, and when it is over.

use std::thread;
use std::time::{Duration, Instant};

use super::error::CliError;
use super::{interrupt, note};

/// How long commands try that shall end by themselves; as long as Java's producer by default (`delivery.timeout.ms`).
pub(super) const RETRY_TIME: Duration = Duration::from_secs(120);
const PAUSE: Duration = Duration::from_millis(200);
/// What passes sooner is not worth a word.
const REPORTED_AFTER: Duration = Duration::from_secs(1);

/// For a coordinator to be elected, and to read its log.
const COORDINATOR_WAIT: Duration = Duration::from_secs(30);

/// Asks again for as long as a coordinator refuses for the moment.
pub(super) fn persistently<T>(mut ask: impl FnMut() -> Result<T, CliError>) -> Result<T, CliError> {
    let mut patience = Patience::new(Some(COORDINATOR_WAIT));
    loop {
        match ask() {
            Err(error @ CliError::Refused { .. }) if error.passes() => patience.wait(error)?,
            outcome => return outcome.inspect(|_| patience.over()),
        }
    }
}

/// How long something has not worked, and whether that was told.
#[derive(Debug, Default)]
pub(super) struct Patience {
    /// `None` for as long as it takes.
    most: Option<Duration>,
    since: Option<Instant>,
    reported: bool,
}

impl Patience {
    /// Patience for so long, or without end.
    pub(super) fn new(most: Option<Duration>) -> Self {
        Self { most, since: None, reported: false }
    }

    /// A little pause before the next try.
    ///
    /// # Errors
    /// The error itself, when it has lasted for too long; and when the command was asked to end.
    pub(super) fn wait(&mut self, error: CliError) -> Result<(), CliError> {
        interrupt::check()?;
        let lasted = self.since.get_or_insert_with(Instant::now).elapsed();
        if self.most.is_some_and(|most| lasted >= most) {
            return Err(error);
        }
        if lasted >= REPORTED_AFTER && !std::mem::replace(&mut self.reported, true) {
            let how_long = self.most.map_or_else(String::new, |most| format!(" for {} s", most.as_secs()));
            note(&format!("{}; trying again{how_long}", error.cause()));
        }
        thread::sleep(PAUSE);
        Ok(())
    }

    /// As [`Self::wait`], but a refusal that has lasted for too long is final, also to whoever tries everything again.
    ///
    /// # Errors
    /// As there.
    pub(super) fn wait_out(&mut self, error: CliError) -> Result<(), CliError> {
        self.wait(error).map_err(|error| match error {
            CliError::Refused { .. } => CliError::Unwell(error.to_string()),
            other => other,
        })
    }

    /// It works.
    pub(super) fn over(&mut self) {
        if self.reported {
            note("it works again");
        }
        (self.since, self.reported) = (None, false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_that_was_waited_out_is_not_waited_for_again() {
        let error = || CliError::Refused { what: "partition 0".to_owned(), code: 56, message: None };
        let mut patience = Patience::new(Some(PAUSE));
        assert!(error().passes() && patience.wait_out(error()).is_ok());
        assert!(!patience.wait_out(error()).unwrap_err().passes());
    }

    #[test]
    fn patience_ends_with_the_error_and_begins_anew_when_it_is_over() {
        let error = || CliError::Protocol("no".to_owned());
        let mut patience = Patience::new(Some(PAUSE));
        assert!(patience.wait(error()).is_ok());
        assert!(matches!(patience.wait(error()), Err(CliError::Protocol(_))));
        patience.over();
        assert!(patience.wait(error()).is_ok());
    }
}
