//! Checks with `strace` that a directory bucket makes its objects durable.

use std::process::Command;

use broker_bucket::BucketOptions;

/// The next test traces this one.
#[test]
fn directory_accepts_create_and_put() {
    let directory = testkit::Bucket::new();
    let bucket = broker_bucket_stores::open(&directory.url(), &BucketOptions::default()).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(bucket.create("claims/1", "first".into())).unwrap();
    runtime.block_on(bucket.put("objects/1", "other".into())).unwrap();
}

#[test]
fn directory_syncs_file_before_it_gets_its_name_and_parent_afterwards() {
    let output = Command::new("strace")
        .args(["-f", "-y", "-e", "trace=/sync|^link|rename"])
        .arg(std::env::current_exe().unwrap())
        .arg("directory_accepts_create_and_put")
        .output();
    let trace = String::from_utf8(output.unwrap().stderr).unwrap();
    for (dir, publish) in [("claims", "link"), ("objects", "rename")] {
        let mut calls = trace.lines();
        let (file, parent) = (format!("/{dir}/1#"), format!("/{dir}>"));
        for (call, path) in [("sync(", &file), (publish, &file), ("sync(", &parent)] {
            assert!(
                calls.any(|line| line.contains(call) && line.contains(path)),
                "no {call} {path}: {trace}"
            );
        }
    }
}
