//! The differences between cloud stores, as far as a mock can show them.

use std::thread;
use std::time::Duration;

use broker_bucket::limits::LIST_KEYS_MAX;
use broker_bucket::{Bucket, BucketError, BucketOptions};
use testkit::tiering::{FAST, TIERED, produce, wait_for};
use testkit::{Cluster, LONG_TIMEOUT, eventually_within};

use super::mock::MockStore;
use super::wait;

fn open(store: &MockStore, url: &str, timeout: Duration) -> Bucket {
    let options = BucketOptions { properties: store.properties(&url[..2]), timeout, ..Default::default() };
    broker_bucket_stores::open(url, &options).unwrap()
}

#[test]
fn delete_needs_no_bulk_request() {
    let store = MockStore::start();
    for url in ["s3://bucket", "gs://bucket"] {
        store.state().objects.insert("a/b".to_owned(), Vec::new());
        wait(open(&store, url, LONG_TIMEOUT).delete("a/b")).unwrap();
        assert!(store.state().objects.is_empty(), "{url}");
    }
}

#[test]
fn directory_bucket_is_listed_in_key_order() {
    let store = MockStore::start();
    let keys: Vec<_> = (0..LIST_KEYS_MAX + 5).map(|index| format!("a/{index:05}")).collect();
    store.state().objects.extend(keys.iter().map(|key| (key.clone(), Vec::new())));
    let bucket = open(&store, "s3://bucket--use1-az4--x-s3", LONG_TIMEOUT);
    let list =
        |after| wait(bucket.list("a", after)).unwrap().into_iter().map(|found| found.key).collect::<Vec<_>>();
    assert_eq!(list(None), keys[..LIST_KEYS_MAX]);
    assert_eq!(list(Some(&keys[LIST_KEYS_MAX - 1])), keys[LIST_KEYS_MAX..]);
}

#[test]
fn copy_on_azure_succeeds_only_once_it_is_complete() {
    let store = MockStore::start();
    store.state().objects.insert("original".to_owned(), b"contents".to_vec());
    let copy = |timeout| wait(open(&store, "az://container", timeout).copy("original", "copy"));
    assert!(matches!(copy(Duration::from_secs(2)), Err(BucketError::Unavailable(_))));
    assert!(store.state().pending_copies.contains("copy"));
    // A second attempt meets the pending copy of the first.
    thread::scope(|scope| {
        let second = scope.spawn(|| copy(LONG_TIMEOUT));
        thread::sleep(Duration::from_millis(500));
        assert!(!second.is_finished());
        store.state().objects.insert("copy".to_owned(), b"contents".to_vec());
        second.join().unwrap().unwrap();
    });
}

#[test]
fn claims_are_pruned_after_failures_without_listing_all_delete_markers() {
    let store = MockStore::start();
    let properties =
        store.properties("s3").into_iter().map(|(name, value)| format!("rsm.config.{name}={value}"));
    let properties: Vec<_> = properties.collect();
    let mut settings = vec!["remote.log.storage.system.enable=true", "remote.log.storage.url=s3://bucket"];
    settings.extend(FAST);
    settings.extend(properties.iter().map(String::as_str));
    store.state().denies_deletes = true;
    let cluster = Cluster::start(1, &settings);
    let (cli, mut end) = (cluster.cli(), 0);
    cli.ok(&format!("topic create t {TIERED}"));
    let claims = || store.state().objects.keys().filter(|key| key.contains("/claims/")).count();
    let mut produce_until = |description, condition: &dyn Fn() -> bool| {
        eventually_within(LONG_TIMEOUT, description, || {
            produce(&cli, "t", end..end + 10);
            end += 10;
            condition()
        });
    };
    produce_until("claims have accumulated", &|| claims() >= 35);
    cluster.nodes[0].await_log("failed to delete old claims");
    store.state().denies_deletes = false;
    produce_until("the old claims are gone", &|| claims() <= 9);
    store.state().skipped_markers_max = 0;
    produce(&cli, "t", end..end + 10);
    wait_for(&cli, "t", "local_start", end + 10);
    cli.ok("remote adopt --yes");
    assert!(store.state().skipped_markers_max <= 10, "{}", store.state().skipped_markers_max);
}
