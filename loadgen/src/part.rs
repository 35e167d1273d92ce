//! A part is one command within a run. A scenario has several parts, and any other command is a run with a
//! single part.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::args::Command;
use crate::client::ClientError;
use crate::consumer::EarlyMembers;
use crate::payload::WallClock;
use crate::process::Usage;
use crate::report::{Report, Rows, WorkTotals};
use crate::tally::RecorderLink;
use crate::team::Team;
use crate::topic_set::TopicSet;
use crate::usage_source::UsageSource;

/// A part's command and its scheduling constraints.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    pub(crate) name: String,
    pub(crate) command: Command,
    pub(crate) settings: Rows,
    /// The command line from which a worker gets `command`.
    pub(crate) argv: Vec<String>,
    /// Indexes of the parts that must finish before this one starts.
    pub(crate) after: Vec<usize>,
    /// Additional delay before the start. It begins no earlier than the end of the warm-up.
    pub(crate) delay: Duration,
    /// Indexes of the parts whose end also ends this one.
    pub(crate) until: Vec<usize>,
}

impl Part {
    /// Returns whether the part starts with the run, and thus takes part in its warm-up.
    pub(crate) fn starts_at_once(&self) -> bool {
        self.after.is_empty() && self.delay.is_zero()
    }

    /// Returns whether this part produces to the topic that `other` consumes.
    pub(crate) fn feeds(&self, other: &Self) -> bool {
        let target = match &self.command {
            Command::Produce(args) => &args.target,
            Command::Latency(args) => &args.target,
            _ => return false,
        };
        matches!(&other.command, Command::Consume(args) if args.target.topic == target.topic)
    }

    /// Checks the part's options, also against the warm-up of the run.
    pub(crate) fn check(&self, warmup_s: f64) -> Result<(), ClientError> {
        self.command.check()?;
        if warmup_s > 0.0 && self.starts_at_once() { self.command.check_warmup(warmup_s) } else { Ok(()) }
    }
}

/// The state of the run that a part needs.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub(crate) link: RecorderLink,
    pub(crate) seed: u64,
    pub(crate) team: Team,
    /// The teams of the parts that feed this one and start with it.
    pub(crate) producers: Vec<Team>,
    pub(crate) clock: WallClock,
    /// The part's topics, if they were prepared before the run.
    pub(crate) topics: Option<TopicSet>,
    /// The members of the part's groups, if they joined before the run.
    pub(crate) members: Option<Arc<EarlyMembers>>,
    /// The source of the broker's resource usage. `None` if none is configured, or if other parts share the
    /// broker.
    pub(crate) usage_source: Option<UsageSource>,
    /// Whether this is the only part of the run.
    pub(crate) is_only_part: bool,
}

/// Measures the resource usage of the brokers and of loadgen during a part, without its warm-up.
pub(crate) struct UsageMeter {
    context: Context,
    before: Before,
}

enum Before {
    Taken(Sample),
    /// A thread that takes the sample at the end of the warm-up.
    Pending(JoinHandle<Result<Sample, ClientError>>),
}

/// The usage so far. Nothing is measured if the run has several parts, because usage cannot be attributed to
/// one of them.
struct Sample {
    broker: Option<Usage>,
    client: Option<Usage>,
}

impl Sample {
    fn take(context: &Context) -> Result<Self, ClientError> {
        let broker = context.usage_source.as_ref().and_then(|source| {
            source
                .usage()
                .inspect_err(|error| eprintln!("loadgen: the brokers' usage is unknown: {error}"))
                .ok()?
        });
        let client = context.is_only_part.then(|| Usage::of_process("self")).transpose()?;
        Ok(Self { broker, client })
    }
}

impl UsageMeter {
    pub(crate) fn start(context: &Context) -> Result<Self, ClientError> {
        let mut before = Before::Taken(Sample::take(context)?);
        if context.is_only_part && context.link.counted_from > reactor::now() {
            let context = context.clone();
            before = Before::Pending(thread::spawn(move || {
                context.link.block_until(context.link.counted_from);
                Sample::take(&context)
            }));
        }
        Ok(Self { context: context.clone(), before })
    }

    /// Adds the usage since [`UsageMeter::start`], or since the end of the warm-up, to the report.
    pub(crate) fn stop(self, report: &mut Report, work: WorkTotals) -> Result<(), ClientError> {
        let before = match self.before {
            Before::Taken(sample) => sample,
            Before::Pending(thread) => {
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?
            }
        };
        let after = Sample::take(&self.context)?;
        for (name, samples) in
            [("broker", before.broker.zip(after.broker)), ("client", before.client.zip(after.client))]
        {
            if let Some((before, after)) = samples {
                report.put_usage(name, before, after, work);
            }
        }
        Ok(())
    }
}
