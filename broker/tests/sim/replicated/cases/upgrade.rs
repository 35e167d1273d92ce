//! A rolling upgrade to the cluster version that exists only in tests.

use broker_metadata::version::{NEWEST, NEXT, NEXT_TOPIC};
use reactor::sleep;
use wire::kafka::ErrorCode;
use wire::kafka::create_topics::{CreatableTopic, CreateTopicsRequest};

use super::{SECOND, TestCluster, client_for, inspect, run_case};

async fn restart(cluster: &mut TestCluster, node: usize, is_upgraded: bool) {
    cluster.stop(node).await;
    cluster.options.is_upgraded = is_upgraded;
    cluster.start(node).await;
    sleep(8 * SECOND).await;
}

async fn create_gated_topic() -> ErrorCode {
    let topic = CreatableTopic {
        name: NEXT_TOPIC.into(),
        num_partitions: 1,
        replication_factor: 1,
        ..Default::default()
    };
    let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 5_000, ..Default::default() };
    ErrorCode::from_code(client_for(0).call(7, &request).await.unwrap().topics[0].error_code).unwrap()
}

/// Returns the cluster version and the number of live nodes.
fn state() -> (u8, usize) {
    let image = inspect::newest_image().unwrap();
    (image.cluster_version(), image.nodes().filter(|node| !node.is_fenced).count())
}

#[test]
fn gate_opens_once_all_nodes_are_upgraded_and_then_excludes_older_ones() {
    run_case(None, &[], async |mut cluster| {
        for node in 0..3 {
            assert_eq!((state(), create_gated_topic().await), ((NEWEST, 3), ErrorCode::UnsupportedVersion));
            restart(&mut cluster, node, true).await;
        }
        assert_eq!((state(), create_gated_topic().await), ((NEXT, 3), ErrorCode::None));

        restart(&mut cluster, 2, false).await;
        assert_eq!(state(), (NEXT, 2));
        restart(&mut cluster, 2, true).await;
        assert_eq!(state(), (NEXT, 3));
    });
}
