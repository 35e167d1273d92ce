//! The RocketMQ metrics of a shard. Messages and bytes are counted with the traffic of the other protocols.

use reactor::metrics::{Counter, Gauge};

reactor::metrics! {
    /// The RocketMQ metrics of one shard.
    #[derive(Debug, Default)]
    pub(crate) struct Metrics {
        connections: Gauge => Connections Summed "corelane_rocketmq_connections"
            "open RocketMQ connections" "";
        requests: Counter => Requests Summed "corelane_rocketmq_requests_total"
            "completed RocketMQ requests" "";
        failed_requests: Counter => Requests Summed "corelane_rocketmq_failed_requests_total"
            "RocketMQ requests that failed, except lookups that found nothing"
            "keeps increasing: search the log for `RocketMQ request failed`";
        failed_oneway_requests: Counter => Requests Summed "corelane_rocketmq_failed_oneway_requests_total"
            "failed RocketMQ requests whose clients expect no response"
            "increases: one-way sends, offset commits or transaction decisions are failing unnoticed";
        unsupported_requests: Counter => Requests Summed "corelane_rocketmq_unsupported_requests_total"
            "failed RocketMQ requests that need an unsupported feature"
            "increases: the log names the client and the request";
        waiting_pulls: Gauge => Requests Summed "corelane_rocketmq_waiting_pulls"
            "RocketMQ pulls and pops that are reading or waiting for messages" "";
        pops: Counter => Requests Summed "corelane_rocketmq_pops_total"
            "RocketMQ POP requests" "";
        pop_acks: Counter => Requests Summed "corelane_rocketmq_pop_acks_total"
            "messages that RocketMQ POP consumers have acknowledged" "";
        pop_changes: Counter => Requests Summed "corelane_rocketmq_pop_changes_total"
            "changes of an invisible time, with which RocketMQ POP consumers renew locks and delay retries" "";
        pop_stale_handles: Counter => Requests Summed "corelane_rocketmq_pop_stale_handles_total"
            "RocketMQ requests that failed because of a stale receipt handle"
            "keeps increasing: consumers take longer than their invisible time, so messages are repeated";
        undelivered_checks: Counter => Timers Summed "corelane_rocketmq_undelivered_checks_total"
            "transaction check-backs that reached no RocketMQ producer"
            "keeps increasing: start a producer of the group before its half messages are parked";
        late_commits: Counter => Timers Summed "corelane_rocketmq_late_commits_total"
            "commits of RocketMQ producers that came after their half messages were rolled back or parked"
            "increases: search the log for `commit of a half message came too late`";
    }
    also {}
    /// A point-in-time copy of the RocketMQ metrics of one shard.
    #[derive(Debug, Default)]
    pub struct RocketMqSnapshot of (metrics: &Metrics) counted in *metrics, {}
}
