//! Looks up or creates the topics of a `produce` or `consume` part, and notes where its consumers start.
//!
//! A run does this before its clock starts. Creating topics thus takes no time from the load, and consumers
//! that start at the end of a topic miss no record of the same run, however long they take to join.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use reactor::{Builder, Priority};

use crate::args::{Command, StartPosition, TargetArgs};
use crate::client::{ClientError, Cluster, EARLIEST, IsolationLevel, LATEST, Topic, TopicSpec};
use crate::limits::CONCURRENT_CONNECTS_MAX;
use crate::report::Report;
use crate::tally::StopFlag;

/// The topics of a part. There is at least one.
#[derive(Clone, Debug)]
pub(crate) struct TopicSet(pub(crate) Arc<[PreparedTopic]>);

/// A topic, and for consumers the offsets of its partitions.
#[derive(Debug)]
pub(crate) struct PreparedTopic {
    pub(crate) topic: Topic,
    pub(crate) earliest: HashMap<i32, i64>,
    pub(crate) starts: HashMap<i32, i64>,
    pub(crate) ends: HashMap<i32, i64>,
}

type ReadPosition = (StartPosition, IsolationLevel);

impl TopicSet {
    /// Prepares the topics of `command`. Returns `None` for a command that prepares its own.
    pub(crate) fn prepare(command: &Command, stop: &StopFlag) -> Result<Option<Self>, ClientError> {
        let (target, count, position) = match command {
            Command::Produce(args) => (&args.target, args.topics, None),
            Command::Latency(args) => (&args.target, None, None),
            Command::Consume(args) => {
                let settings = args.read.fetch_settings(args.target.timeout(), args.target.retry_timeout());
                (&args.target, args.topics, Some((args.from, settings.isolation)))
            }
            _ => return Ok(None),
        };
        let (connect_config, specs, stop) =
            (target.cluster.connect_config()?, specs(target, count), stop.clone());
        let prepare_all = move || async move {
            let cluster = Rc::new(Cluster::connect(&connect_config).await?);
            let mut topics = Vec::new();
            for chunk in specs.chunks(CONCURRENT_CONNECTS_MAX) {
                if stop.is_set() && !topics.is_empty() {
                    return Err(ClientError::Usage("interrupted while preparing the topics".to_owned()));
                }
                let spawn = |spec: &TopicSpec| {
                    reactor::spawn(
                        Priority::Latency,
                        "prepare",
                        prepare(cluster.clone(), spec.clone(), position),
                    )
                };
                for task in chunk.iter().map(spawn).collect::<Vec<_>>() {
                    topics.push(task.await?);
                }
            }
            Ok(Some(Self(topics.into())))
        };
        Builder::new("loadgen-setup").run(prepare_all).map_err(ClientError::reactor_failed)?
    }

    /// Starts a report with the description of the topics.
    pub(crate) fn report(&self, target: &TargetArgs, threads: usize) -> Report {
        let mut report = Report::new();
        report.put("topic", target.topic.as_str());
        report.put("topics", self.0.len());
        report.put("partitions", self.0[0].topic.partitions.len());
        report.put("replicas", self.0[0].topic.replicas);
        report.put("threads", threads);
        report
    }
}

fn specs(target: &TargetArgs, count: Option<usize>) -> Vec<TopicSpec> {
    let numbered = |number| TopicSpec { name: format!("{}-{number}", target.topic), ..target.topic_spec() };
    count.map_or_else(|| vec![target.topic_spec()], |count| (0..count).map(numbered).collect())
}

async fn prepare(
    cluster: Rc<Cluster>,
    spec: TopicSpec,
    position: Option<ReadPosition>,
) -> Result<PreparedTopic, ClientError> {
    let topic = cluster.ensure_topic(&spec).await?;
    let Some((from, isolation)) = position else {
        return Ok(PreparedTopic {
            topic,
            earliest: HashMap::new(),
            starts: HashMap::new(),
            ends: HashMap::new(),
        });
    };
    let ends = cluster.offsets_with_isolation(&topic.name, &topic.partitions, LATEST, isolation).await?;
    let earliest = cluster.offsets(&topic.name, &topic.partitions, EARLIEST).await?;
    let starts = match from {
        StartPosition::Beginning => earliest.clone(),
        StartPosition::End => ends.clone(),
    };
    Ok(PreparedTopic { topic, earliest, starts, ends })
}
