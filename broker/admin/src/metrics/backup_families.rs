//! The metrics of cluster backups. They come from the metadata, so all nodes report the same values.

use broker_metadata::records::backup::BackupState;
use reactor::metrics::{Metric, Section};

use super::families::{Family, Reader, Scrape, unlabeled};

pub(super) const BACKUP_FAMILIES: &[Family] = &[
    Family {
        metric: Metric {
            section: Section::Cluster,
            name: "corelane_backup_last_success_timestamp_seconds",
            help: "when the last successful cluster backup started, or 0 if there has been none",
            alert_hint: "older than your recovery point objective: run `corelane backup status`",
        },
        read: Reader::Integer(|scrape| unlabeled(state(scrape).last_success_ms as u64 / 1000)),
    },
    Family {
        metric: Metric {
            section: Section::Cluster,
            name: "corelane_backup_interval_seconds",
            help: "`backup.interval.ms` in seconds, or 0 if backups are not scheduled",
            alert_hint: "",
        },
        read: Reader::Integer(|scrape| {
            unlabeled((scrape.published.image.running().backup.interval_ms as u64).div_ceil(1000))
        }),
    },
    Family {
        metric: Metric {
            section: Section::Cluster,
            name: "corelane_backup_consecutive_failures",
            help: "cluster backups that have failed since the last successful one",
            alert_hint: "above 0: `corelane backup status` shows the reason",
        },
        read: Reader::Integer(|scrape| unlabeled(state(scrape).failures)),
    },
    Family {
        metric: Metric {
            section: Section::Cluster,
            name: "corelane_backup_remaining_bytes",
            help: "an estimate of what the running backup, check or restore still has to process",
            alert_hint: "",
        },
        read: Reader::Integer(|scrape| {
            let running = state(scrape).running.as_ref();
            unlabeled(running.map_or(0, |running| running.total_bytes.saturating_sub(running.done_bytes)))
        }),
    },
];

fn state(scrape: &Scrape) -> &BackupState {
    scrape.published.image.backups()
}
