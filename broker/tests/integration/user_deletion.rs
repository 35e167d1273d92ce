//! What the next user with the name of a deleted one inherits. `users/test_commands.py` has the other ways to delete a user.

use testkit::{Cli, Cluster};

#[track_caller]
fn may_read(admin: &Cli, user: &str, topic: &str) -> bool {
    !admin.ok(&format!("user can {user} read --topic {topic} --protocol kafka")).contains("not allowed")
}

#[test]
fn next_user_inherits_only_denials() {
    let cluster = Cluster::secure(1, &[]);
    let admin = cluster.cli_as("admin");
    admin.ok("namespace create acme");
    for user in ["ann", "anna"] {
        for line in [
            "user create USER",
            "acl allow USER read --topic payroll",
            "acl allow USER read --topic hr- --prefix",
            "acl deny USER write --topic payroll",
            "user grant USER read --topic orders",
            "user grant USER --tag monitoring",
            "user grant USER --namespace acme --role admin",
            "quota set --user USER --produce 1MB/s --consume 1MB/s",
            "quota set --user USER --client-id till --produce 2MB/s",
        ] {
            admin.ok(&line.replace("USER", user));
        }
    }
    assert!(admin.ok("user delete ann").contains("DENY ACLs of ann remain"));
    admin.ok("user create ann");

    for topic in ["payroll", "hr-files", "orders", "acme.orders"] {
        assert_eq!(["ann", "anna"].map(|user| may_read(&admin, user, topic)), [false, true], "{topic}");
    }
    let rights = admin.json("user describe ann")["rights"].take();
    assert_eq!(rights.as_array().unwrap().iter().map(|it| &it["effect"]).collect::<Vec<_>>(), ["deny"]);
    let quotas = admin.json("quota list");
    assert_eq!(quotas.as_array().unwrap().iter().map(|it| &it["user"]).collect::<Vec<_>>(), ["anna", "anna"]);
}

#[test]
fn acls_of_all_users_outlive_a_user_named_like_their_wildcard() {
    let cluster = Cluster::secure(1, &[]);
    let admin = cluster.cli_as("admin");
    // Only an import or an earlier release creates such a user.
    let user = serde_json::json!({ "name": "*", "password_hash": "A".repeat(48), "tags": [] });
    admin.ok_with_input("amqp definitions import", &serde_json::json!({ "users": [user] }).to_string());
    for line in ["user password *", "acl allow * read --topic news", "user delete *"] {
        admin.ok(line);
    }
    assert!(may_read(&admin, "bob", "news"));
}

#[test]
fn deletion_does_not_open_a_topic_to_everyone() {
    let cluster = Cluster::secure(1, &["allow.everyone.if.no.acl.found=true"]);
    let admin = cluster.cli_as("admin");
    for line in [
        "user create ann",
        "acl allow ann read --topic hr- --prefix",
        "acl allow alice read --topic hr- --force",
    ] {
        admin.ok(line);
    }
    assert!(admin.fails("user delete ann").contains("allow.everyone.if.no.acl.found"));
    admin.ok("acl allow alice read --topic hr --prefix");
    admin.ok("user delete ann");
    assert!(!may_read(&admin, "bob", "hr-files"));
}

#[test]
fn paused_forwards_do_not_resume_for_the_next_user() {
    let cluster = Cluster::secure(1, &[]);
    let admin = cluster.cli_as("admin");
    let create_ann = || {
        admin.ok("user create ann");
        admin.ok("user grant ann read,write --topic payroll --mqtt-topic #");
    };
    let states = || {
        let mut forwards = admin.json("forward list");
        forwards.as_array_mut().unwrap().iter_mut().map(|it| it["state"].take()).collect::<Vec<_>>()
    };
    admin.ok("topic create payroll -p 1");
    create_ann();
    admin.ok("topic create bonuses --view-of payroll --filter TRUE");
    admin.ok("forward transfer view:bonuses --to ann");
    admin.ok("mqtt rule to-kafka hours hours/# payroll --owner ann");
    admin.ok("user delete ann --force");
    create_ann();
    assert_eq!(states(), ["paused", "paused"]);
    admin.ok("forward transfer --from ann --to ann");
    assert_eq!(states(), ["running", "running"]);
}
