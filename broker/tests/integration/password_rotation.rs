//! The states of a password rotation. `users/test_rotation.py` runs one with the clients of every protocol.

use testkit::Cluster;

#[test]
fn old_password_is_valid_until_it_is_discarded_or_replaced() {
    let mut cluster = Cluster::secure(1, &[]);
    let (admin, dir) = (cluster.cli_as("admin"), tempfile::tempdir().unwrap());
    let files = ["first", "second", "third"].map(|password| {
        std::fs::write(dir.path().join(password), password).unwrap();
        dir.path().join(password)
    });
    let set = |index: usize, option: &str| {
        format!("user password ann {option} --password-file {}", files[index].display())
    };
    let assert_valid = |cluster: &Cluster, expected: [bool; 3]| {
        for mechanism in ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"] {
            let valid = files.each_ref().map(|file| {
                let ann = cluster.cli_as("ann").env("CORELANE_SASL_MECHANISM", mechanism);
                ann.env("CORELANE_SASL_PASSWORD_FILE", file).attempt("topic list").is_ok()
            });
            assert_eq!(valid, expected, "{mechanism}");
        }
    };
    admin.ok(&format!("user create ann --password-file {}", files[0].display()));
    assert!(cluster.cli_as("bob").fails(&set(1, "--keep-old")).contains("authoriz"));
    // A repeated command must not displace the old password, and neither may a third one.
    admin.ok(&set(1, "--keep-old"));
    admin.ok(&set(1, "--keep-old"));
    assert!(admin.fails(&set(2, "--keep-old")).contains("already has two passwords"));
    assert!(cluster.logs().contains("kept the old password of user ann"));
    cluster.restart_all();
    assert_valid(&cluster, [true, true, false]);
    assert!(cluster.metric("corelane_old_password_logins_total") >= 3.0);
    assert_eq!(admin.json("user describe ann")["has_old_password"], true);

    admin.ok("user password ann --discard-old");
    assert_valid(&cluster, [false, true, false]);
    admin.ok(&set(0, "--keep-old"));
    admin.ok(&set(2, ""));
    assert_valid(&cluster, [false, false, true]);
}
