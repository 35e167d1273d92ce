//! The backlogs of all protocols, and the symptoms that need an operator's attention.
//!
//! The shard that owns a group, a queue or a session describes it in a [`Report`]: its [`Backlog`], and a [`Finding`] for
//! each symptom that only the owner can see, such as a consumer that has stopped acknowledging. Every node merges the
//! reports of all nodes in a [`Tracker`], which keeps their history and finds the symptoms that are trends.

// The rkyv derives generate undocumented types.
#![allow(missing_docs)]

mod disks;
mod tracker;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use broker_command_line::CommandLine;
use rkyv::{Archive, Deserialize, Serialize};

pub use self::disks::{DiskForecast, DiskSample, Filling};
pub use self::tracker::{Point, Tracker, push_thinned};

/// The maximum number of backlogs in a report. The largest are kept.
pub const BACKLOGS_MAX: usize = 1_000;
/// The maximum number of findings in a report. The oldest of each kind of symptom are kept.
pub const FINDINGS_MAX: usize = 200;
/// The maximum number of clients that a report names for one symptom of one subject.
const CLIENTS_MAX: usize = 3;
/// The number of characters of a client's description that a report keeps.
const CLIENT_CHARACTERS_MAX: usize = 200;
/// Dead letters count as growing for this many times `attention.after.ms` after the latest one.
const GROWTH_PERIODS: i64 = 5;

/// The kinds of [`Subject`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SubjectKind {
    /// A consumer group of Kafka or RocketMQ, or the group of a function.
    Group,
    ShareGroup,
    /// A queue of AMQP, JMS or STOMP.
    Queue,
    MqttSession,
    MqttRule,
    Topic,
    /// A view, a rule or a route for dead letters. Its name is the ID in `corelane forward list`.
    Forward,
    /// A log directory. Its name is `NODE:PATH`.
    Disk,
}

/// The resource that has a backlog or a symptom.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subject {
    pub kind: SubjectKind,
    /// The virtual host, if resources of this kind are in one.
    pub vhost: Option<String>,
    pub name: String,
}

/// The messages of a subject that its consumers have not finished.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Backlog {
    pub subject: Subject,
    /// The protocol of the consumers, as named by `ClientProtocol::name`.
    pub protocol: String,
    /// The messages that are ready or unacknowledged. Messages that are not due yet do not count.
    pub messages: u64,
    /// The age of the oldest of them, if it is known.
    pub age_ms: Option<u64>,
    /// The connected consumers. Reports of the same subject describe the same consumers, so they are not added.
    pub consumers: u32,
    /// The consumer with the most messages, or the last one that left. See [`describe_client`]. Empty if unknown.
    pub client: String,
    /// Whether messages are meant to wait here, as in a dead-letter queue, a queue that delays retries, or the session of
    /// a sleeping device. Such a backlog has a history, but its growth is not reported.
    pub may_wait: bool,
}

/// The kinds of symptom, in the order in which they are listed.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Symptom {
    /// The disk will be full within a day. The count is the time until then, in seconds.
    DiskFilling,
    /// A view, a rule or a dead-letter route does not run. The count is 0.
    ForwardPaused,
    /// A connected consumer has messages and finishes none. The count is the messages that it holds up.
    Stuck,
    /// A group keeps rebalancing, or cannot finish a rebalance. The count is the rebalances.
    Rebalancing,
    /// A subscription is about to discard messages. The count is its messages.
    NearlyFull,
    /// The backlog grows, and no consumer is connected. The count is its messages.
    NoConsumers,
    /// The backlog grows, although consumers are working on it. The count is its messages.
    FallingBehind,
    /// Dead letters accumulate. The count is the new ones. See [`Growth`].
    DeadLetters,
    /// The dead-letter route of a queue or a share group leads nowhere. The count is 0.
    DeadEnd,
    /// Committed transactions wait for one of their queues. The count is the transactions.
    CommitWaiting,
    /// The broker cannot tell a stuck consumer from one that works as intended. The count is the messages in question.
    Unknown,
}

/// One entry of the list "Needs attention". Findings with the same symptom, subject and client are merged: their counts
/// are added, and the older one supplies the other fields.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub symptom: Symptom,
    pub subject: Subject,
    /// See [`Backlog::protocol`]. Empty if no protocol is involved.
    pub protocol: String,
    /// The client that causes the symptom. See [`describe_client`]. Empty if there is none.
    pub client: String,
    /// When the symptom began, in milliseconds since the Unix epoch.
    pub since_ms: i64,
    /// A number whose meaning depends on the [`Symptom`].
    pub count: u64,
    /// A clause about the cause that repeats none of the other fields, such as `partition 3 of orders stays at offset
    /// 17`. It may be empty.
    pub detail: String,
    /// The arguments of the `corelane` command to run next. If it is empty, that is [`Subject::describe_command`].
    pub command: Vec<String>,
}

/// The backlogs and findings of one source, one node or the whole cluster. Its size is bounded.
#[derive(Debug, Clone, Default)]
pub struct Report {
    backlogs: BTreeMap<Subject, Backlog>,
    findings: BTreeMap<(Symptom, Subject, String), Finding>,
    omitted: Omitted,
    /// The highest rank of an omitted backlog.
    cutoff: (bool, u64),
}

/// A [`Report`] as it travels between nodes.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default)]
pub struct ReportMessage {
    pub backlogs: Vec<Backlog>,
    pub findings: Vec<Finding>,
    pub omitted: Omitted,
}

/// One node's latest view of the whole cluster.
#[derive(Debug, Default)]
pub struct Summary {
    /// The backlogs that have messages, and the entries of the list "Needs attention".
    pub report: ReportMessage,
    /// The IDs of the live nodes that did not report.
    pub missing_nodes: Vec<i32>,
}

/// The parts of a report that exceeded its limits.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Omitted {
    /// The messages in the omitted backlogs.
    pub messages: u64,
    pub findings: u64,
}

/// Detects that a number of dead letters grows. The number may be a counter or the length of a queue.
#[derive(Debug, Clone, Copy, Default)]
pub struct Growth {
    level: u64,
    added: u64,
    since_ms: i64,
    latest_ms: i64,
}

/// Describes a client so that an operator can find the application, such as `billing-3 (user alice, 10.0.0.7:51234)`.
/// Any of the parts may be empty.
pub fn describe_client(name: &str, user: &str, address: &str) -> String {
    let user = if user.is_empty() { String::new() } else { format!("user {user}") };
    let origin = [&*user, address].into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(", ");
    let name: String = name.chars().filter(|it| !it.is_control()).take(CLIENT_CHARACTERS_MAX).collect();
    match (name.is_empty(), origin.is_empty()) {
        (false, false) => format!("{name} ({origin})"),
        (false, true) => name,
        (true, _) => origin,
    }
}

impl SubjectKind {
    pub const ALL: [Self; 8] = [
        Self::Group,
        Self::ShareGroup,
        Self::Queue,
        Self::MqttSession,
        Self::MqttRule,
        Self::Topic,
        Self::Forward,
        Self::Disk,
    ];

    /// Returns the name in JSON and in metric labels.
    pub fn name(self) -> &'static str {
        match self {
            Self::Group => "group",
            Self::ShareGroup => "share-group",
            Self::Queue => "queue",
            Self::MqttSession => "mqtt-session",
            Self::MqttRule => "mqtt-rule",
            Self::Topic => "topic",
            Self::Forward => "forward",
            Self::Disk => "disk",
        }
    }
}

impl Subject {
    pub fn new(kind: SubjectKind, vhost: Option<&str>, name: &str) -> Self {
        Self { kind, vhost: vhost.map(str::to_owned), name: name.to_owned() }
    }

    /// Returns the arguments of the `corelane` command that shows the subject.
    pub fn describe_command(&self) -> Vec<String> {
        let named = |start| CommandLine::new(start).name(&self.name);
        let command = match self.kind {
            SubjectKind::Group => named("corelane group describe"),
            SubjectKind::ShareGroup | SubjectKind::Queue => named("corelane queue describe"),
            SubjectKind::MqttSession => named("corelane mqtt session describe"),
            SubjectKind::MqttRule => CommandLine::new("corelane mqtt rule list"),
            SubjectKind::Topic => named("corelane topic describe"),
            SubjectKind::Forward => CommandLine::new("corelane forward list --state paused"),
            SubjectKind::Disk => CommandLine::new("corelane topic list --long"),
        };
        match self.vhost.as_deref() {
            None | Some("/") => command.arguments(),
            Some(vhost) => command.option("--vhost", vhost).arguments(),
        }
    }
}

impl Symptom {
    pub const ALL: [Self; 11] = [
        Self::DiskFilling,
        Self::ForwardPaused,
        Self::Stuck,
        Self::Rebalancing,
        Self::NearlyFull,
        Self::NoConsumers,
        Self::FallingBehind,
        Self::DeadLetters,
        Self::DeadEnd,
        Self::CommitWaiting,
        Self::Unknown,
    ];

    /// Returns the name in JSON and in metric labels.
    pub fn name(self) -> &'static str {
        match self {
            Self::DiskFilling => "disk-filling",
            Self::ForwardPaused => "forward-paused",
            Self::Stuck => "stuck",
            Self::Rebalancing => "rebalancing",
            Self::NearlyFull => "nearly-full",
            Self::NoConsumers => "no-consumers",
            Self::FallingBehind => "falling-behind",
            Self::DeadLetters => "dead-letters",
            Self::DeadEnd => "dead-end",
            Self::CommitWaiting => "commit-waiting",
            Self::Unknown => "unknown",
        }
    }
}

impl Finding {
    /// Returns a finding without a client, a detail or a command of its own.
    pub fn new(symptom: Symptom, subject: Subject, protocol: &str, since_ms: i64, count: u64) -> Self {
        let (client, detail, command) = Default::default();
        Self { symptom, subject, protocol: protocol.to_owned(), client, since_ms, count, detail, command }
    }
}

impl Report {
    /// Adds a backlog, or a part of one, such as a partition. An empty part is needed only for its consumers.
    pub fn add_backlog(&mut self, backlog: Backlog) {
        match self.backlogs.entry(backlog.subject.clone()) {
            Entry::Vacant(entry) => _ = entry.insert(backlog),
            Entry::Occupied(entry) => {
                let sum = entry.into_mut();
                if sum.client.is_empty() || (backlog.messages > sum.messages && !backlog.client.is_empty()) {
                    sum.client = backlog.client;
                }
                sum.messages = sum.messages.saturating_add(backlog.messages);
                sum.age_ms = sum.age_ms.max(backlog.age_ms);
                sum.consumers = sum.consumers.max(backlog.consumers);
                sum.may_wait |= backlog.may_wait;
            }
        }
        // Trimming a quarter at a time keeps both its cost per backlog and each pause small.
        if self.backlogs.len() > BACKLOGS_MAX + BACKLOGS_MAX / 4 {
            self.trim_backlogs();
        }
    }

    /// Counts a backlog as omitted if it is too small for this report, which saves the caller from describing it.
    pub fn omits(&mut self, may_wait: bool, messages: u64) -> bool {
        let is_omitted = rank(may_wait, messages) <= self.cutoff;
        self.omitted.messages += if is_omitted { messages } else { 0 };
        is_omitted
    }

    /// Adds a finding, or a part of one.
    pub fn add_finding(&mut self, mut finding: Finding) {
        match self.findings.entry((finding.symptom, finding.subject.clone(), finding.client.clone())) {
            Entry::Vacant(entry) => _ = entry.insert(finding),
            Entry::Occupied(entry) => {
                let merged = entry.into_mut();
                if finding.since_ms < merged.since_ms {
                    std::mem::swap(merged, &mut finding);
                }
                merged.count = merged.count.saturating_add(finding.count);
            }
        }
        if self.findings.len() > 2 * FINDINGS_MAX {
            self.trim_findings();
        }
    }

    /// Adds what another report has omitted.
    pub fn add_omitted(&mut self, omitted: Omitted) {
        self.omitted.messages = self.omitted.messages.saturating_add(omitted.messages);
        self.omitted.findings += omitted.findings;
    }

    /// Applies the limits. The findings are ordered by symptom and then by subject.
    pub fn finish(mut self) -> ReportMessage {
        self.trim_backlogs();
        self.trim_findings();
        let Self { backlogs, findings, omitted, .. } = self;
        ReportMessage {
            backlogs: backlogs.into_values().collect(),
            findings: findings.into_values().collect(),
            omitted,
        }
    }

    /// Keeps the largest backlogs, and prefers the ones whose growth would be a symptom.
    fn trim_backlogs(&mut self) {
        let Some(mut excess @ 1..) = self.backlogs.len().checked_sub(BACKLOGS_MAX) else { return };
        let rank = |backlog: &Backlog| rank(backlog.may_wait, backlog.messages);
        let mut ranks: Vec<_> = self.backlogs.values().map(rank).collect();
        let (below, &mut cutoff, _) = ranks.select_nth_unstable(excess - 1);
        excess -= below.iter().filter(|rank| **rank < cutoff).count();
        self.cutoff = cutoff;
        self.backlogs.retain(|_, backlog| {
            let is_tie = rank(backlog) == cutoff && excess > 0;
            excess -= usize::from(is_tie);
            let is_kept = rank(backlog) >= cutoff && !is_tie;
            self.omitted.messages += if is_kept { 0 } else { backlog.messages };
            is_kept
        });
    }

    /// Lets the tenants and the kinds of symptom and of subject take turns, so that a fleet of stuck devices hides neither
    /// a full disk nor another team's queue. A tenant is a virtual host, or the part of a name that can be a namespace.
    fn trim_findings(&mut self) {
        let mut all: Vec<_> = std::mem::take(&mut self.findings).into_iter().collect();
        let total = all.len();
        all.sort_by_key(|(_, finding)| (finding.since_ms, Reverse(finding.count)));
        let (mut turns, mut clients) = (BTreeMap::<_, usize>::new(), BTreeMap::<_, usize>::new());
        let mut ranked = Vec::new();
        for (key, finding) in all {
            let named = clients.entry((key.0, key.1.clone())).or_default();
            *named += 1;
            if *named <= CLIENTS_MAX {
                let Subject { kind, vhost, name } = &key.1;
                let tenant = vhost.as_deref().or_else(|| Some(name.split_once('.')?.0)).map(str::to_owned);
                let turn = turns.entry((key.0, *kind, tenant)).or_default();
                *turn += 1;
                ranked.push((*turn, (key, finding)));
            }
        }
        ranked.sort_by_key(|(turn, _)| *turn);
        self.findings = ranked.into_iter().take(FINDINGS_MAX).map(|(_, entry)| entry).collect();
        self.omitted.findings += (total - self.findings.len()) as u64;
    }
}

/// Returns the order in which a report keeps backlogs, the highest first.
pub fn rank(may_wait: bool, messages: u64) -> (bool, u64) {
    (messages > 0 && !may_wait, messages)
}

impl Growth {
    /// Starts at `level`, which does not count as growth.
    pub fn starting_at(level: u64) -> Self {
        Self { level, ..Self::default() }
    }

    /// Records the current level. Returns since when it has been growing and by how much, until it has not grown for a
    /// while or has fallen again. `after_ms` is the setting `attention.after.ms`.
    pub fn observe(&mut self, level: u64, now_ms: i64, after_ms: i64) -> Option<(i64, u64)> {
        let previous = std::mem::replace(&mut self.level, level);
        self.added = self.added.saturating_sub(previous.saturating_sub(level));
        if now_ms - self.latest_ms > GROWTH_PERIODS * after_ms {
            self.added = 0;
        }
        if level > previous {
            if self.added == 0 {
                self.since_ms = now_ms;
            }
            (self.added, self.latest_ms) = (self.added + (level - previous), now_ms);
        }
        (self.added > 0).then_some((self.since_ms, self.added))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn backlog(name: &str, messages: u64) -> Backlog {
        Backlog {
            subject: Subject::new(SubjectKind::Queue, Some("/"), name),
            protocol: "amqp".to_owned(),
            messages,
            age_ms: None,
            consumers: 1,
            client: String::new(),
            may_wait: false,
        }
    }

    #[test]
    fn report_keeps_the_largest_backlogs_and_counts_the_others() {
        let mut report = Report::default();
        report.add_backlog(backlog("small but active", 1));
        for index in 0..5_000 {
            if !report.omits(true, 10 + index % 7) {
                report.add_backlog(Backlog { may_wait: true, ..backlog(&index.to_string(), 10 + index % 7) });
            }
        }
        let ReportMessage { backlogs, omitted, .. } = report.finish();
        assert_eq!(backlogs.len(), BACKLOGS_MAX);
        assert!(
            backlogs.iter().all(|it| it.messages >= 15 || !it.may_wait)
                && !backlogs.iter().all(|it| it.may_wait)
        );
        let kept: u64 = backlogs.iter().map(|it| it.messages).sum();
        assert_eq!(kept + omitted.messages, 1 + (0..5_000).map(|index| 10 + index % 7).sum::<u64>());
    }

    #[test]
    fn stuck_devices_do_not_hide_a_stuck_group() {
        let mut report = Report::default();
        let mut add = |kind, name: &str, since_ms| {
            report.add_finding(Finding::new(Symptom::Stuck, Subject::new(kind, None, name), "", since_ms, 2));
        };
        add(SubjectKind::Group, "shipping", 9_000);
        add(SubjectKind::Group, "shipping", 8_000);
        (0..1_000).for_each(|index| add(SubjectKind::MqttSession, &index.to_string(), index));
        add(SubjectKind::MqttSession, "acme.sensor", 5_000);
        let ReportMessage { findings, omitted, .. } = report.finish();
        assert!(findings.iter().any(|it| it.subject.name == "acme.sensor"));
        assert_eq!((findings.len(), omitted.findings), (FINDINGS_MAX, 1_002 - FINDINGS_MAX as u64));
        assert_eq!(
            (&*findings[0].subject.name, findings[0].since_ms, findings[0].count),
            ("shipping", 8_000, 4)
        );
    }

    #[test]
    fn growth_ends_when_the_level_falls_or_rests() {
        let mut growth = Growth::starting_at(100);
        let mut observe = |level, at_s: i64| growth.observe(level, at_s * 1000, 60_000);
        assert_eq!(
            [observe(100, 0), observe(103, 10), observe(110, 20)],
            [None, Some((10_000, 3)), Some((10_000, 10))]
        );
        assert_eq!([observe(0, 30), observe(1, 40), observe(1, 341)], [None, Some((40_000, 1)), None]);
    }
}
