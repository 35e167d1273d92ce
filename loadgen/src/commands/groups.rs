//! `loadgen groups`: measures how long joins and rebalances take while members join and leave.
//!
//! A rebalance is timed from the moment a member starts to leave or join until all expected members have an
//! assignment of the same generation. The next membership change waits for that, so rebalances do not
//! overlap.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use reactor::{Priority, Task};

use crate::args::GroupsArgs;
use crate::client::{ClientError, Cluster, ConnectConfig};
use crate::group_member::{FORM, Group, JOIN, LeaveSignal, Member, MemberSettings, REBALANCE};
use crate::part::{Context, UsageMeter};
use crate::report::{Latency, Report, WorkTotals};
use crate::tally::{Goal, Tally};
use crate::threads;

/// How often to check whether a group is stable.
const STABLE_POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone)]
struct Plan {
    connect_config: ConnectConfig,
    settings: MemberSettings,
    groups: usize,
    members: usize,
    seconds: Duration,
    churn: f64,
    threads: usize,
    run_id: u64,
}

pub(super) fn run(args: &GroupsArgs, context: &Context) -> Result<Report, ClientError> {
    let assignments = threads::assign_partitions(&args.target)?;
    let partitions = assignments[0].topic.partitions.len();
    let threads = args.target.cluster.threads.min(args.groups);
    let plan = Plan {
        connect_config: args.target.cluster.connect_config()?,
        settings: MemberSettings {
            topic: args.target.topic.clone(),
            partitions,
            heartbeat_interval: Duration::from_millis(args.heartbeat_ms),
            session_timeout_ms: args.session_timeout_ms,
            timeout: args.target.timeout(),
        },
        groups: args.groups,
        members: args.members,
        seconds: Duration::from_secs_f64(args.seconds),
        churn: args.churn,
        threads,
        run_id: reactor::wall_clock_ms() as u64,
    };
    let meter = UsageMeter::start(context)?;
    context.link.begin(Goal { records: None, seconds: Some(args.seconds) });
    let thread_indexes = (0..threads).collect();
    let (results, totals) =
        threads::run(thread_indexes, &args.target.cluster.pin, &context.link, |thread, tally| {
            run_worker(thread, tally, plan)
        })?;

    let mut report = Report::new();
    report.put("topic", args.target.topic.as_str());
    report.put("partitions", partitions);
    report.put("threads", threads);
    report.put("groups", args.groups);
    report.put("members_each", args.members);
    report.put("rebalances", results.iter().sum::<u64>());
    report.put("requests", totals.requests);
    report.put("errors", totals.errors);
    let form = totals.latencies.get(FORM);
    let to = "the last member's assignment";
    report.put_latency(Latency { name: FORM, from: "the first member's joining", to, histogram: form });
    let join = totals.latencies.get(JOIN);
    report.put_latency(Latency { name: JOIN, from: "sending", to: "the first assignment", histogram: join });
    let rebalance = totals.latencies.get(REBALANCE);
    report.put_latency(Latency {
        name: REBALANCE,
        from: "a member's coming or going",
        to,
        histogram: rebalance,
    });
    meter.stop(&mut report, WorkTotals { requests: totals.requests, ..WorkTotals::default() })?;
    Ok(report)
}

/// Runs this thread's groups and returns their total number of rebalances.
async fn run_worker(thread: usize, tally: Rc<Tally>, plan: Plan) -> Result<u64, ClientError> {
    let cluster = Rc::new(Cluster::connect(&plan.connect_config).await?);
    let settings = Rc::new(plan.settings.clone());
    let groups: Vec<Task<Result<u64, ClientError>>> = (thread..plan.groups)
        .step_by(plan.threads)
        .map(|number| {
            let group = Group::new(format!("loadgen-{:x}-{number}", plan.run_id));
            let driver = GroupDriver {
                cluster: cluster.clone(),
                group,
                members: VecDeque::new(),
                settings: settings.clone(),
                tally: tally.clone(),
            };
            reactor::spawn(Priority::Latency, "group", driver.run(plan.clone()))
        })
        .collect();
    let mut rebalances = 0;
    for group in groups {
        rebalances += group.await?;
    }
    Ok(rebalances)
}

type MemberHandle = (Rc<LeaveSignal>, Task<Result<(), ClientError>>);

/// Drives the membership changes of one group. Members are kept oldest first.
struct GroupDriver {
    cluster: Rc<Cluster>,
    group: Rc<Group>,
    members: VecDeque<MemberHandle>,
    settings: Rc<MemberSettings>,
    tally: Rc<Tally>,
}

impl GroupDriver {
    async fn run(mut self, plan: Plan) -> Result<u64, ClientError> {
        self.group.begin_rebalance(plan.members);
        for _ in 0..plan.members {
            self.add_member();
        }
        self.wait_until_stable().await?;
        let started = reactor::now();
        let mut changes = 0_u64;
        while started.elapsed() < plan.seconds && !self.tally.is_stopping() {
            let next = if plan.churn > 0.0 {
                started + Duration::from_secs_f64((changes + 1) as f64 / plan.churn)
            } else {
                started + plan.seconds
            };
            self.tally.sleep_until(next.min(started + plan.seconds)).await;
            self.check_members().await?;
            if reactor::now() < next || plan.churn == 0.0 || self.tally.is_stopping() {
                continue;
            }
            changes += 1;
            // Remove one member and add another, waiting for the rebalance after each step.
            if plan.members > 1 {
                self.group.begin_rebalance(plan.members - 1);
                self.remove_member().await?;
                self.wait_until_stable().await?;
            } else {
                self.remove_member().await?;
            }
            self.group.begin_rebalance(plan.members);
            self.add_member();
            self.wait_until_stable().await?;
        }
        self.group.expected_members.set(0);
        while !self.members.is_empty() {
            self.remove_member().await?;
        }
        Ok(self.group.rebalances.get())
    }

    fn add_member(&mut self) {
        let leave_signal = Rc::new(LeaveSignal::default());
        let (settings, group, tally) = (self.settings.clone(), self.group.clone(), self.tally.clone());
        let member = Member::new(self.cluster.clone(), settings, group, tally).run(leave_signal.clone());
        self.members.push_back((leave_signal, reactor::spawn(Priority::Latency, "group-member", member)));
    }

    /// Makes the oldest member leave the group.
    async fn remove_member(&mut self) -> Result<(), ClientError> {
        let Some((leave_signal, task)) = self.members.pop_front() else { return Ok(()) };
        leave_signal.request();
        match task.await {
            // Errors while leaving are ignored if the run was interrupted.
            Err(_) if self.tally.is_stopping() => Ok(()),
            ended => ended,
        }
    }

    /// Waits until all members have an assignment of the same generation.
    async fn wait_until_stable(&mut self) -> Result<(), ClientError> {
        let started = reactor::now();
        while !self.group.is_stable() && !self.tally.is_stopping() {
            self.check_members().await?;
            let limit =
                self.settings.timeout + Duration::from_millis(self.settings.session_timeout_ms as u64);
            if started.elapsed() > limit {
                let context = format!("group {} did not become stable", self.group.name);
                return Err(ClientError::Timeout {
                    address: self.cluster.config().bootstrap.clone(),
                    context,
                });
            }
            reactor::sleep(STABLE_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns an error if any member's task has ended.
    async fn check_members(&mut self) -> Result<(), ClientError> {
        let ended = self.members.iter().position(|(_, task)| task.is_finished());
        let ended = ended.filter(|_| !self.tally.is_stopping());
        let Some((_, task)) = ended.and_then(|index| self.members.remove(index)) else { return Ok(()) };
        task.await?;
        Err(ClientError::Corrupt(format!("a member of group {} stopped unexpectedly", self.group.name)))
    }
}
