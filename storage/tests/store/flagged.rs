//! The range of flagged batches through restarts, truncations and retention.

use storage::types::{LeaderEpoch, Offset, Timestamp};
use storage::{LogConfig, LogSpec, Replicas};

use crate::support::*;

fn replica() -> LogSpec {
    let config = LogConfig {
        replicas: Replicas::Several,
        segment_bytes: 1,
        retention_ms: Some(1),
        ..LogConfig::default()
    };
    spec_with(1, config)
}

#[test]
fn range_survives_restarts_and_limits_retention() {
    let dir = temp_dir();
    let (first_options, second_options) = (options(dir.path()), options(dir.path()));
    run(move || async move {
        let (store, _) = open(first_options, &[replica()]).await;
        let log = store.create_log(replica()).unwrap();
        let (plain, hidden) = (batch_at(b"plain", 1), flagged(&batch_at(b"hidden", 1)));
        append(&store, &log, &plain).await;
        assert_eq!((log.flagged_offsets(), log.retention_limit()), (None, Offset::MAX));
        append(&store, &log, &hidden).await;
        store.checkpoint().await.unwrap();
        // These batches exist only in the commit log.
        for batch in [&plain, &hidden, &hidden, &plain] {
            append(&store, &log, batch).await;
        }
        log.set_retention_limit(Offset(6));
    });
    run(move || async move {
        let (store, _) = open(second_options, &[replica()]).await;
        let log = store.create_log(replica()).unwrap();
        assert_eq!((log.flagged_offsets(), log.retention_limit()), (Some(Offset(1)..Offset(5)), Offset(1)));
        log.truncate(Offset(4), LeaderEpoch(0)).await.unwrap();
        assert_eq!(log.flagged_offsets(), Some(Offset(1)..Offset(4)));
        log.advance_high_watermark(Offset(4));
        let retain = async || log.apply_retention(Timestamp(1_000)).await.unwrap().start;
        assert_eq!(retain().await, Offset(1));
        assert_eq!(log.pinned_bytes(), log.size_bytes());
        log.set_retention_limit(Offset(3));
        assert_eq!(retain().await, Offset(3));
        log.set_retention_limit(Offset(4));
        assert_eq!((retain().await, log.flagged_offsets(), log.pinned_bytes()), (Offset(4), None, 0));
    });
}
