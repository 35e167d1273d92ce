//! Checks a command's options against each other, so that a wrong run is rejected before it sends any load.

use super::{Command, ConsumeArgs, StartPosition, WriteArgs};
use crate::arrivals::ArrivalPattern;
use crate::client::ClientError;
use crate::limits::CLIENTS_MAX;
use crate::payload::STAMP_BYTES;
use crate::threads::Sharing;

impl Command {
    /// Checks what the parser of a single option cannot.
    pub(crate) fn check(&self) -> Result<(), ClientError> {
        match self {
            Self::Produce(args) => check_write(&args.write, if args.end_to_end { STAMP_BYTES } else { 0 })?,
            Self::Latency(args) => check_write(&args.write, STAMP_BYTES)?,
            Self::Consume(args) => check_consume(args)?,
            _ => {}
        }
        if self.clients() > CLIENTS_MAX {
            return Err(ClientError::Usage(format!(
                "{} clients are too many for --topics and the clients per topic; each has its own connections, \
                 and a part can have {CLIENTS_MAX}",
                self.clients()
            )));
        }
        Ok(())
    }

    /// Checks that the command can start in a warm-up and continue after it.
    pub(crate) fn check_warmup(&self, warmup_s: f64) -> Result<(), ClientError> {
        let outlasts = |write: &WriteArgs| -> Result<bool, ClientError> {
            let pattern = write.pattern()?;
            let ends_early =
                pattern.as_ref().and_then(ArrivalPattern::seconds).is_some_and(|end| end <= warmup_s);
            Ok(write.goal(pattern.as_ref()).records.is_none() && !ends_early)
        };
        let reason = match self {
            Self::Produce(args) if outlasts(&args.write)? => return Ok(()),
            Self::Latency(args) if outlasts(&args.write)? => return Ok(()),
            Self::Consume(args) if args.records.is_none() && args.is_endless() => return Ok(()),
            Self::Produce(_) | Self::Latency(_) | Self::Consume(_) => {
                "a warm-up needs a load that outlasts it: use --seconds, and no --records"
            }
            _ => "only produce, consume and latency can have a warm-up",
        };
        Err(ClientError::Usage(reason.to_owned()))
    }

    /// Returns the least number of producers or consumers that `produce` or `consume` runs, and otherwise 0.
    fn clients(&self) -> usize {
        match self {
            Self::Produce(args) => args.topics.unwrap_or(1) * args.producers.unwrap_or(1),
            Self::Consume(args) => args.topics.unwrap_or(1) * args.group.groups * args.group.consumers,
            _ => 0,
        }
    }

    /// Returns the least number of connections of the command's clients.
    pub(crate) fn connections(&self) -> usize {
        match self {
            // Every member connects to the coordinator, and at least one per group to a leader.
            Self::Consume(args) if args.group.name.is_some() => {
                self.clients() + self.clients() / args.group.consumers
            }
            _ => self.clients(),
        }
    }

    /// Returns whether the load is meant to stay the same, or `None` if the command is no stream of records.
    pub(crate) fn is_steady(&self) -> Option<bool> {
        match self {
            Self::Produce(args) => Some(args.write.is_steady()),
            Self::Latency(args) => Some(args.write.is_steady()),
            Self::Consume(args) => Some(args.backlog_records.is_none()),
            _ => None,
        }
    }
}

impl ConsumeArgs {
    pub(crate) fn sharing(&self) -> Sharing {
        if self.group.name.is_some() {
            Sharing::Whole(self.group.groups * self.group.consumers)
        } else {
            Sharing::Sliced
        }
    }

    /// Returns whether the consumers read past the end offsets that the partitions had at the start.
    pub(crate) fn is_endless(&self) -> bool {
        self.records.is_some() || self.seconds.is_some() || self.backlog_records.is_some()
    }
}

fn check_write(write: &WriteArgs, stamp_bytes: usize) -> Result<(), ClientError> {
    write.pattern()?;
    write.shape(stamp_bytes).map(drop)
}

fn check_consume(args: &ConsumeArgs) -> Result<(), ClientError> {
    let reason = if args.from == StartPosition::End && !args.is_endless() {
        "--from end requires --records or --seconds"
    } else if args.group.name.is_none() && args.group.groups * args.group.consumers > 1 {
        "--groups and --consumers require --group"
    } else {
        return Ok(());
    };
    Err(ClientError::Usage(reason.to_owned()))
}
