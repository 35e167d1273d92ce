//! Runs this process's share of the parts, each on a thread of its own and in the order that they ask for.

use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::thread;
use std::time::Duration;

use reactor::Instant;
use serde_derive::{Deserialize, Serialize};

use crate::args::Command;
use crate::client::ClientError;
use crate::commands;
use crate::consumer::EarlyMembers;
use crate::part::{Context, Part};
use crate::payload::WallClock;
use crate::random::mix;
use crate::report::Report;
use crate::tally::{Message, RecorderLink, StopFlag};
use crate::team::Team;
use crate::topic_set::TopicSet;
use crate::usage_source::UsageSource;

/// The team's count of the workers on which a part has ended.
const ENDED: &str = "ended";

/// When the load starts and is counted, and the seed of its arrivals and records.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Timing {
    /// `clock.at` is the start of the load.
    pub(crate) clock: WallClock,
    pub(crate) warmup: Duration,
    pub(crate) interval: Duration,
    pub(crate) seed: u64,
}

impl Timing {
    /// Returns the end of the warm-up.
    pub(crate) fn counted_from(&self) -> Instant {
        self.clock.at + self.warmup
    }
}

/// Parts that are ready to start.
pub(crate) struct Load<'a> {
    parts: &'a [Part],
    topics: Vec<Option<TopicSet>>,
    members: Vec<Option<Arc<EarlyMembers>>>,
    team: Team,
    stop: &'a StopFlag,
}

/// Creates or looks up the topics of the parts that start at once.
pub(crate) fn prepare_topics(parts: &[Part], stop: &StopFlag) -> Result<Vec<Option<TopicSet>>, ClientError> {
    let prepare = |part: &Part| {
        let topics = if part.starts_at_once() { TopicSet::prepare(&part.command, stop) } else { Ok(None) };
        topics.map_err(|error| if parts.len() == 1 { error } else { error.in_part(&part.name) })
    };
    parts.iter().map(prepare).collect()
}

impl<'a> Load<'a> {
    /// Checks that this process can run its share of the parts, and prepares their topics and groups.
    pub(crate) fn prepare(parts: &'a [Part], team: Team, stop: &'a StopFlag) -> Result<Self, ClientError> {
        let descriptors = reactor::process::raise_descriptor_limit().unwrap_or(u64::MAX);
        let at_once = parts.iter().filter(|part| part.starts_at_once());
        let connections = at_once.map(|part| part.command.connections()).sum::<usize>() / team.size;
        if connections as u64 > descriptors {
            return Err(ClientError::Usage(format!(
                "the clients need at least {connections} connections, but the limit on open files is {descriptors}; \
                 raise it, or use more workers"
            )));
        }
        let topics = prepare_topics(parts, stop)?;
        let join = |(part, topics): (&Part, &Option<TopicSet>)| match &part.command {
            Command::Consume(args) => EarlyMembers::start(args, topics.as_ref()?, &team, stop),
            _ => None,
        };
        let members: Vec<_> = parts.iter().zip(&topics).map(join).collect();
        members.iter().flatten().try_for_each(|members| members.wait())?;
        Ok(Self { parts, topics, members, team, stop })
    }

    /// Returns the report of each part, or `None` for one that another worker ran. With `is_only_part`, the
    /// report includes the resource usage.
    pub(crate) fn run(
        &self,
        timing: Timing,
        is_only_part: bool,
        usage_source: Option<&UsageSource>,
        recorder: SyncSender<Message>,
    ) -> Result<Vec<Option<Report>>, ClientError> {
        let stops: Vec<StopFlag> = self.parts.iter().map(|_| self.stop.child()).collect();
        let context = |(part, recorder): (usize, SyncSender<Message>)| Context {
            link: RecorderLink {
                part,
                started: timing.clock.at,
                counted_from: timing.counted_from(),
                interval: timing.interval,
                stop: stops[part].clone(),
                recorder,
            },
            seed: mix(timing.seed ^ mix(part as u64)),
            team: self.team.of_part(part),
            producers: self.producers_of(&self.parts[part]),
            clock: timing.clock,
            topics: self.topics[part].clone(),
            members: self.members[part].clone(),
            usage_source: usage_source.filter(|_| is_only_part).cloned(),
            is_only_part,
        };
        let results: Vec<_> = thread::scope(|scope| {
            let stops = &stops;
            let spawn = |context: Context| scope.spawn(move || self.run_part(&context, stops));
            let recorders = std::iter::repeat_n(recorder, self.parts.len());
            let threads: Vec<_> = recorders.enumerate().map(context).map(spawn).collect();
            let failed = || Err(ClientError::Usage("a part of the run panicked".to_owned()));
            threads.into_iter().map(|thread| thread.join().unwrap_or_else(|_| failed())).collect()
        });
        results.into_iter().collect()
    }

    fn producers_of(&self, part: &Part) -> Vec<Team> {
        let is_producer =
            |other: &Part| other.feeds(part) && other.after == part.after && other.delay == part.delay;
        let producers = self.parts.iter().enumerate().filter(|(_, other)| is_producer(other));
        producers.map(|(index, _)| self.team.of_part(index)).collect()
    }

    fn run_part(&self, context: &Context, stops: &[StopFlag]) -> Result<Option<Report>, ClientError> {
        let link = &context.link;
        let part = &self.parts[link.part];
        self.wait_for(&part.after, &link.stop);
        if !part.starts_at_once() {
            link.block_until(reactor::now().max(link.counted_from) + part.delay);
        }
        // A command whose load cannot be divided runs on one worker.
        let is_divided =
            matches!(part.command, Command::Produce(_) | Command::Consume(_) | Command::Latency(_));
        let runs_here = is_divided || link.part % self.team.size == self.team.index;
        let result = runs_here.then(|| commands::run(&part.command, context)).transpose();
        link.end();
        if result.is_err() {
            self.stop.set();
        }
        context.team.add(ENDED, 1);
        for (other, stop) in
            self.parts.iter().zip(stops).filter(|(other, _)| other.until.contains(&link.part))
        {
            self.wait_for(&other.until, stop);
            stop.set();
        }
        result.map_err(|error| if context.is_only_part { error } else { error.in_part(&part.name) })
    }

    /// Blocks until `parts` have ended on all workers, or `stop` is set.
    fn wait_for(&self, parts: &[usize], stop: &StopFlag) {
        for part in parts {
            self.team.of_part(*part).wait_for(ENDED, self.team.size, stop);
        }
    }
}
