//! Tests of the `broker-bucket` crate: the directory backend, the stored formats, and the handling of credentials.

mod mock;
mod services;

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use broker_bucket::limits::{LIST_KEYS_MAX, PAGE_OBJECTS_MAX};
use broker_bucket::{Bucket, BucketError, BucketOptions, Manifest, Object, ObjectBuilder};
use bytes::Bytes;
use testkit::share::{build_batch, new_record};
use testkit::{Bucket as Directory, Cluster, PASSWORD, run_to_exit, serve_command};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::set_base_offset;

fn wait<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

fn open() -> (Directory, Bucket) {
    let directory = Directory::new();
    let bucket = broker_bucket_stores::open(&directory.url(), &BucketOptions::default()).unwrap();
    (directory, bucket)
}

fn batch(offset: i64, value: &[u8]) -> Vec<u8> {
    let mut batch = build_batch(Codec::None, &[new_record(value)]).to_vec();
    set_base_offset(&mut batch, offset);
    batch
}

fn object(offset: i64, value: &[u8]) -> Object {
    let mut builder = ObjectBuilder::new(offset);
    builder.push(batch(offset, value).into(), i64::MAX).unwrap();
    builder.finish(format!("objects/{offset}"))
}

/// Returns an S3 bucket whose endpoint is `server`.
fn s3_at(server: &TcpListener, timeout: Duration) -> Bucket {
    let endpoint = format!("http://{}", server.local_addr().unwrap());
    let secrets = ["access_key_id", "secret_access_key", "session_token"].map(|name| (name, PASSWORD));
    let properties = [("endpoint", endpoint.as_str()), ("allow_http", "true")];
    let properties =
        properties.into_iter().chain(secrets).map(|(name, value)| (name.into(), value.into())).collect();
    broker_bucket_stores::open(
        "s3://bucket/prefix",
        &BucketOptions { properties, timeout, ..Default::default() },
    )
    .unwrap()
}

#[test]
fn second_create_fails_and_keeps_first_contents() {
    let (_directory, bucket) = open();
    wait(bucket.create("claims/1", "first".into())).unwrap();
    assert!(matches!(wait(bucket.create("claims/1", "second".into())), Err(BucketError::AlreadyExists(_))));
    assert_eq!(wait(bucket.get("claims/1")).unwrap(), "first");
    wait(bucket.put("objects/1", "other".into())).unwrap();
    assert!(matches!(wait(bucket.get("claims/2")), Err(BucketError::NotFound(_))));
    assert!(matches!(wait(bucket.put("../outside", Bytes::new())), Err(BucketError::Config(_))));
}

#[test]
fn unmounted_directory_is_unavailable_and_stays_empty() {
    let (directory, data) = (Directory::new(), tempfile::tempdir().unwrap());
    let options = BucketOptions { state_file: Some(data.path().join("state")), ..Default::default() };
    let open = |url: String| broker_bucket_stores::open(&url, &options).unwrap();
    let running = open(directory.url());
    wait(running.put("a/b", "contents".into())).unwrap();
    let elsewhere = directory.path().with_file_name("unmounted");
    fs::rename(directory.path(), &elsewhere).unwrap();
    fs::create_dir(directory.path()).unwrap();
    let (restarted, missing) = (open(directory.url()), open(directory.url() + "/missing"));
    for bucket in [&running, &restarted, &missing] {
        assert!(matches!(wait(bucket.put("a/c", Bytes::new())), Err(BucketError::Unavailable(_))));
        assert!(matches!(wait(bucket.get("a/b")), Err(BucketError::Unavailable(_))));
        assert!(matches!(wait(bucket.list("a", None)), Err(BucketError::Unavailable(_))));
    }
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    fs::rename(elsewhere, directory.path()).unwrap();
    assert_eq!(wait(restarted.get("a/b")).unwrap(), "contents");
}

#[test]
fn other_users_cannot_reach_objects_in_a_directory() {
    let (directory, bucket) = open();
    for _ in 0..2 {
        wait(bucket.put("a/b/c/d", "secret".into())).unwrap();
        assert_eq!(fs::metadata(directory.path().join("a")).unwrap().permissions().mode() & 0o077, 0);
        wait(bucket.delete("a/b/c/d")).unwrap();
        assert!(wait(bucket.list_directories("a")).unwrap().is_empty());
    }
}

#[test]
fn copy_survives_damage_to_its_original() {
    let (directory, bucket) = open();
    wait(bucket.put("a/original", "intact".into())).unwrap();
    wait(bucket.copy("a/original", "b/copy")).unwrap();
    fs::write(directory.path().join("a/original"), "damaged").unwrap();
    assert_eq!(wait(bucket.get("b/copy")).unwrap(), "intact");
}

#[test]
fn listing_is_sorted_and_continues_after_a_key() {
    let (directory, bucket) = open();
    let keys: Vec<_> = (0..LIST_KEYS_MAX + 5).map(|index| format!("a/{index:05}")).collect();
    fs::create_dir(directory.path().join("a")).unwrap();
    for key in &keys {
        fs::write(directory.path().join(key), "").unwrap();
    }
    let list =
        |after| wait(bucket.list("", after)).unwrap().into_iter().map(|found| found.key).collect::<Vec<_>>();
    assert_eq!(list(None), keys[..LIST_KEYS_MAX]);
    assert_eq!(list(Some(&keys[LIST_KEYS_MAX - 1])), keys[LIST_KEYS_MAX..]);
    assert_eq!(wait(bucket.list_directories("")).unwrap(), ["a"]);
}

#[test]
fn any_changed_byte_truncation_or_replacement_of_an_object_is_detected() {
    let ((directory, bucket), original) = (open(), object(7, b"one"));
    wait(bucket.put_object(&original)).unwrap();
    let verify = || wait(bucket.verify_object(&original.entry));
    verify().unwrap();
    let path = directory.path().join(&original.entry.key);
    let intact = fs::read(&path).unwrap();
    for position in 0..intact.len() {
        let mut changed = intact.clone();
        changed[position] ^= 1;
        for contents in [&changed[..], &intact[..position]] {
            fs::write(&path, contents).unwrap();
            assert!(verify().is_err(), "position {position}");
        }
    }
    wait(bucket.put_object(&object(7, b"two"))).unwrap();
    assert!(matches!(verify(), Err(BucketError::Corrupt { .. })));
}

#[test]
fn corrupt_or_repeated_batch_is_not_uploaded() {
    let (mut builder, mut corrupt) = (ObjectBuilder::new(0), batch(1, b"value"));
    builder.push(batch(0, b"value").into(), i64::MAX).unwrap();
    *corrupt.last_mut().unwrap() ^= 1;
    for invalid in [corrupt, batch(0, b"value")] {
        assert_eq!(builder.push(invalid.into(), i64::MAX).unwrap_err().offset, 1);
    }
}

#[test]
fn overlapping_object_is_reported_as_corruption() {
    let (mut manifest, entry) = (Manifest::default(), object(7, b"value").entry);
    manifest.push(entry.clone(), &[]).unwrap();
    assert!(matches!(manifest.push(entry, &[]), Err(BucketError::Corrupt { .. })));
    assert_eq!(manifest.object_count(), 1);
}

#[test]
fn manifest_drops_objects_across_pages() {
    let ((_directory, bucket), mut manifest) = (open(), Manifest::default());
    let count = 2 * PAGE_OBJECTS_MAX + 9;
    let entries: Vec<_> = (0..count).map(|offset| object(offset as i64, b"value").entry).collect();
    for entry in &entries {
        manifest.push(entry.clone(), &[]).unwrap();
    }
    for (start, pages) in [(0, 2), (3, 2), (PAGE_OBJECTS_MAX + 1, 1), (count - 2, 0), (count, 0)] {
        wait(manifest.drop_while(&bucket, |oldest, _| oldest.end <= start as i64)).unwrap();
        let key = wait(manifest.store(&bucket, "partition", start as u64, 1)).unwrap();
        manifest = wait(Manifest::load(&bucket, &key)).unwrap();
        assert_eq!(wait(manifest.entries(&bucket)).unwrap(), entries[start..]);
        assert_eq!(wait(manifest.keys(&bucket)).unwrap().len(), count - start + pages);
        assert_eq!(manifest.bytes(), (count - start) as u64 * entries[0].bytes);
    }
}

#[test]
fn transfers_stay_within_their_rates() {
    let (directory, object) = (Directory::new(), object(0, &[0; 10_000]));
    let options =
        BucketOptions { copy_bytes_per_second: 20_000, fetch_bytes_per_second: 20_000, ..Default::default() };
    let (bucket, started) = (broker_bucket_stores::open(&directory.url(), &options).unwrap(), Instant::now());
    (0..2).for_each(|_| wait(bucket.put_object(&object)).unwrap());
    (0..2).for_each(|_| wait(bucket.verify_object(&object.entry)).unwrap());
    assert!(started.elapsed() >= Duration::from_secs(1));
}

#[test]
fn call_to_hung_server_times_out() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let error = wait(s3_at(&server, Duration::from_millis(200)).get("key")).unwrap_err();
    assert!(error.to_string().contains("timed out"), "{error}");
}

#[test]
fn error_omits_request_that_server_repeats() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let bucket = s3_at(&server, Duration::from_secs(30));
    let serving = std::thread::spawn(move || {
        let (mut stream, mut request) = (server.accept().unwrap().0, [0; 4096]);
        let bytes = stream.read(&mut request).unwrap();
        let body =
            String::from_utf8_lossy(&request[..bytes]).replace("\r\n", " ") + "<Code>AccessDenied</Code>";
        write!(stream, "HTTP/1.1 403 Forbidden\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
        body
    });
    let error = wait(bucket.get("key")).unwrap_err().to_string();
    assert!(error.ends_with("403 Forbidden: AccessDenied") && !error.contains(PASSWORD), "{error}");
    assert!(serving.join().unwrap().contains(PASSWORD));
}

#[test]
fn credentials_reach_neither_log_nor_describe_configs() {
    let secrets = ["access_key_id", "secret.access.key"].map(|name| format!("rsm.config.{name}={PASSWORD}"));
    let (url, endpoint) = ("remote.log.storage.url=s3://bucket", "rsm.config.endpoint=https://127.0.0.1:1");
    let cluster = Cluster::start(1, &[url, endpoint, &secrets[0], &secrets[1]]);
    let cli = cluster.cli();
    let shown = cli.ok("config get --broker 1") + &cli.fails("backup list") + &cluster.logs();
    assert!(shown.contains("s3://bucket") && shown.contains("Connection refused"), "{shown}");
    assert!(!shown.contains(PASSWORD), "{shown}");
}

#[test]
fn unusable_setting_stops_start_without_showing_its_value() {
    let data = tempfile::tempdir().unwrap();
    for (settings, reason) in [
        (format!("s3://user:{PASSWORD}@bucket"), "must not contain a user"),
        (format!("az://container?sig={PASSWORD}"), "must not contain a user"),
        (format!("s3://bucket rsm.config.encrypt={PASSWORD}"), "rsm.config.encrypt is not a setting"),
        (format!("file:///bucket rsm.config.sse_kms_key_id={PASSWORD}"), "do not apply"),
        ("file://relative/path".to_owned(), "the URL must be"),
    ] {
        let settings = format!("remote.log.storage.url={settings}");
        let output = run_to_exit(&mut serve_command(data.path(), &settings.split(' ').collect::<Vec<_>>()));
        assert!(!output.status.success());
        let error = String::from_utf8([output.stderr, output.stdout].concat()).unwrap();
        assert!(error.contains(reason) && !error.contains(PASSWORD), "{error}");
    }
}
