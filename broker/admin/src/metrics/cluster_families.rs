//! The metrics for the health of the whole cluster, and those with a `topic` label.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::time::{SystemTime, UNIX_EPOCH};

use broker_metadata::image::MetadataImage;
use broker_metrics::activity::{ClusterReport, Traffic};
use broker_metrics::attention::Finding;
use broker_metrics::health::{NodeState, PartitionTallies, ProblemKind, Tally, Verdict};
use reactor::metrics::{Metric, Section};
use wire::kafka::{Str, Uuid};

use super::families::{Family, Reader, Scrape, Series, escape, unlabeled};
use crate::observer::{ShardView, cluster_report};

/// The topics that have their own series.
#[derive(Debug, Default)]
pub(super) struct TopicSeries {
    /// The name of each topic, its traffic since startup and its size in bytes.
    largest: Vec<(Str, Traffic, u64)>,
    omitted: u64,
}

pub(super) const CLUSTER_FAMILIES: &[Family] = &[
    Family {
        metric: Metric {
            section: Section::Cluster,
            name: "corelane_cluster_health",
            help: "the health of the cluster as this node sees it: 0 healthy, 1 degraded, 2 unavailable. It is also \
             2 while this node cannot tell, for example during startup",
            alert_hint: "2 on all nodes: page the on-call engineer. 1 for longer than a restart takes: run `corelane \
             status`",
        },
        read: Reader::Integer(|scrape| {
            let report = cluster_report(&scrape.shards);
            unlabeled(report.map_or(Verdict::Unavailable, |report| report.health.verdict()) as u64)
        }),
    },
    Family {
        metric: Metric {
            section: Section::Cluster,
            name: "corelane_cluster_problems",
            help: "problems that make the cluster degraded or unavailable, by `reason`",
            alert_hint: "above 0: see [the reasons](health.md#verdicts-and-their-reasons)",
        },
        read: Reader::Integer(|scrape| {
            from_report(scrape, |report| {
                let count =
                    |kind| report.health.problems.iter().filter(|problem| problem.kind == kind).count();
                ProblemKind::ALL
                    .map(|kind| (vec![("reason", kind.name().to_owned())], count(kind) as u64))
                    .into()
            })
        }),
    },
    Family {
        metric: Metric {
            section: Section::Cluster,
            name: "corelane_attention_seconds",
            help: "how long each entry of the list of what needs attention has lasted, by `symptom`, `kind`, `vhost` and \
             `name`; the last two are empty with `metrics.lag.series.max=0`",
            alert_hint: "exists: `corelane status` names the client and the next command",
        },
        read: Reader::Integer(attention),
    },
    Family {
        metric: Metric {
            section: Section::Cluster,
            name: "corelane_node_down",
            help: "1 if the `node` is down: this node does not hear from it, and it is fenced or there is no \
             controller",
            alert_hint: "1 for longer than a restart takes: start or replace that node",
        },
        read: Reader::Integer(|scrape| {
            from_report(scrape, |report| {
                let nodes = report.facts.nodes.iter();
                nodes
                    .map(|node| (vec![("node", node.id.to_string())], (node.state == NodeState::Down).into()))
                    .collect()
            })
        }),
    },
    Family {
        metric: Metric {
            section: Section::Cluster,
            name: "corelane_config_drift",
            help: "1 for each `setting` that affects security or durability and differs between nodes",
            alert_hint: "present for longer than a rolling restart takes: `corelane status` shows the values",
        },
        read: Reader::Integer(|scrape| {
            from_report(scrape, |report| {
                let drift = report.facts.drift();
                drift
                    .iter()
                    .map(|drift| (vec![("setting", drift.setting.escape_default().to_string())], 1))
                    .collect()
            })
        }),
    },
    Family {
        metric: Metric {
            section: Section::Cluster,
            name: "corelane_partitions_under_replicated",
            help: "partitions in the cluster with a replica that is down or out of sync; all partitions while this \
             node has no controller",
            alert_hint: "above 0 while no node is down or has just returned: a disk or the network is slow",
        },
        read: Reader::Integer(|scrape| partitions(scrape, |tallies| &tallies.under_replicated)),
    },
    Family {
        metric: Metric {
            section: Section::Cluster,
            name: "corelane_partitions_leaderless",
            help: "partitions in the cluster without a live leader; all partitions while this node has no \
             controller, because no leader can be confirmed",
            alert_hint: "above 0 on all nodes for ten seconds: page the on-call engineer and start the nodes that \
             are down",
        },
        read: Reader::Integer(|scrape| partitions(scrape, |tallies| &tallies.leaderless)),
    },
    Family {
        metric: Metric {
            section: Section::Cluster,
            name: "corelane_loss_reports",
            help: "possible losses of acknowledged records, in the whole cluster, that no operator \
             has cleared",
            alert_hint: "above 0: run `corelane cluster losses`",
        },
        read: Reader::Integer(|scrape| from_report(scrape, |report| unlabeled(report.facts.loss_reports))),
    },
    Family {
        metric: Metric {
            section: Section::Topics,
            name: "corelane_topic_appended_bytes_total",
            help: "bytes that clients have appended to the `topic` on this node",
            alert_hint: "",
        },
        read: Reader::Integer(|scrape| by_topic(scrape, |traffic, _| traffic.bytes_in)),
    },
    Family {
        metric: Metric {
            section: Section::Topics,
            name: "corelane_topic_appended_records_total",
            help: "records that clients have appended to the `topic` on this node",
            alert_hint: "",
        },
        read: Reader::Integer(|scrape| by_topic(scrape, |traffic, _| traffic.records_in)),
    },
    Family {
        metric: Metric {
            section: Section::Topics,
            name: "corelane_topic_fetched_bytes_total",
            help: "bytes that clients have fetched from the `topic` on this node",
            alert_hint: "",
        },
        read: Reader::Integer(|scrape| by_topic(scrape, |traffic, _| traffic.bytes_out)),
    },
    Family {
        metric: Metric {
            section: Section::Topics,
            name: "corelane_topic_size_bytes",
            help: "size of the replicas of the `topic` on this node",
            alert_hint: "keeps growing: check the topic's retention",
        },
        read: Reader::Integer(|scrape| by_topic(scrape, |_, size_bytes| size_bytes)),
    },
    Family {
        metric: Metric {
            section: Section::Topics,
            name: "corelane_topic_series_omitted",
            help: "topics on this node that have no series because of `metrics.topic.series.max`",
            alert_hint: "",
        },
        read: Reader::Integer(|scrape| unlabeled(scrape.topics.omitted)),
    },
];

impl TopicSeries {
    /// Selects the `limit` topics with the most bytes produced, fetched and stored. These are totals rather
    /// than rates, so that the selection rarely changes between scrapes.
    pub(super) fn select(shards: &[ShardView], image: &MetadataImage, limit: usize) -> Self {
        let mut totals = HashMap::<Uuid, (Traffic, u64)>::new();
        for scan in shards.iter().map(|shard| &shard.last.partition_scan) {
            for (topic, size_bytes) in &scan.sizes {
                totals.entry(*topic).or_default().1 += size_bytes;
            }
            for (topic, traffic) in &scan.traffic {
                totals.entry(*topic).or_default().0 += *traffic;
            }
        }
        let mut totals = Vec::from_iter(totals);
        let omitted = totals.len().saturating_sub(limit);
        if omitted > 0 {
            totals.select_nth_unstable_by_key(limit, |(id, (traffic, size_bytes))| {
                (Reverse(size_bytes.saturating_add(traffic.bytes_in).saturating_add(traffic.bytes_out)), *id)
            });
        }
        let named = totals.into_iter().take(limit).filter_map(|(id, (traffic, size_bytes))| {
            Some((image.topic_by_id(&id)?.name.clone(), traffic, size_bytes))
        });
        let mut largest: Vec<_> = named.collect();
        largest.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        Self { largest, omitted: omitted as u64 }
    }
}

fn attention(scrape: &Scrape) -> Series<u64> {
    let has_names = scrape.published.config.operation.lag_series_max > 0;
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64;
    from_report(scrape, |report| {
        // The entries of several clients share a series.
        let mut longest = BTreeMap::<_, u64>::new();
        for Finding { symptom, subject, since_ms, .. } in &report.attention.report.findings {
            let named = |name: &str| if has_names { escape(name) } else { String::new() };
            let labels = vec![
                ("symptom", symptom.name().to_owned()),
                ("kind", subject.kind.name().to_owned()),
                ("vhost", named(subject.vhost.as_deref().unwrap_or_default())),
                ("name", named(&subject.name)),
            ];
            let lasted_us = longest.entry(labels).or_default();
            *lasted_us = (*lasted_us).max((now_ms - since_ms).max(0) as u64 * 1_000);
        }
        longest.into_iter().collect()
    })
}

/// Reads series from the cluster report. There are none while this node has no current report.
fn from_report(scrape: &Scrape, read: impl Fn(&ClusterReport) -> Series<u64>) -> Series<u64> {
    cluster_report(&scrape.shards).map(read).unwrap_or_default()
}

fn partitions(scrape: &Scrape, tally: fn(&PartitionTallies) -> &Tally) -> Series<u64> {
    from_report(scrape, |report| unlabeled(tally(&report.facts.partitions).count))
}

fn by_topic(scrape: &Scrape, value: fn(&Traffic, u64) -> u64) -> Series<u64> {
    let topics = scrape.topics.largest.iter();
    topics
        .map(|(name, traffic, size_bytes)| (vec![("topic", name.to_string())], value(traffic, *size_bytes)))
        .collect()
}
