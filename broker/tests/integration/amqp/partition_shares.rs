//! One user or namespace cannot take all partitions or stored queues.

use testkit::{Cli, Cluster};

use super::*;

/// Creates topics with one partition until a share stops that, and returns their number.
fn fill(cli: &Cli, prefix: &str, holder: &str) -> usize {
    let rejected =
        |number| Some((number, cli.attempt(&format!("topic create {prefix}{number} -p 1")).err()?));
    let (count, error) = (0..).find_map(rejected).unwrap();
    assert!(error.contains(holder) && error.contains("as many as remain free"), "{error}");
    count
}

fn check_topics(nodes: usize) {
    let mut cluster = Cluster::secure(nodes, &["cores=1", &format!("shard.partitions.max={}", 24 / nodes)]);
    let [admin, alice, bob] = ["admin", "alice", "bob"].map(|user| cluster.cli_as(user));
    admin.ok("user grant alice read,write,manage --prefix --topic a-");
    admin.ok("user grant bob read,write,manage --prefix --topic b-");
    admin.ok("topic create a-given -p 2");
    assert_eq!(fill(&alice, "a-", "This user"), 11);
    for line in ["topic add-partitions a-0 1", "topic add-partitions a-given 1"] {
        assert!(alice.fails(line).contains("remain free"), "{line}");
    }
    cluster.kill_all();
    cluster.restart_all();
    assert_eq!(fill(&alice, "a-more-", "This user"), 0);
    alice.ok("topic delete a-0 --yes");
    assert_eq!(fill(&alice, "a-more-", "This user"), 1);
    // More than half of the limit is in use, and automatic creation still works for others.
    bob.ok_with_input("produce b-automatic", "value");
    assert!(fill(&bob, "b-", "This user") > 0);
    let rejected = |number| admin.attempt(&format!("topic create rest-{number} -p 1")).err();
    assert!((0..).find_map(rejected).unwrap().contains("has 24 partitions, and the limit is 24"));
}

#[test]
fn user_leaves_partitions_for_others_on_one_node() {
    check_topics(1);
}

#[test]
fn user_leaves_partitions_for_others_on_three_nodes() {
    check_topics(3);
}

#[test]
fn namespace_has_one_share_unless_it_has_a_quota() {
    let cluster = Cluster::secure(1, &["cores=1", "shard.partitions.max=12"]);
    let [admin, alice, bob] = ["admin", "alice", "bob"].map(|user| cluster.cli_as(user));
    admin.ok("namespace create acme");
    admin.ok("user grant alice --namespace acme --role admin");
    admin.ok("user grant bob --namespace acme --role admin");
    assert_eq!(fill(&alice, "acme.a", "Namespace 'acme'"), 6);
    assert_eq!(fill(&bob, "acme.b", "Namespace 'acme'"), 0);
    admin.ok("namespace alter acme --partitions 11");
    alice.ok("topic create acme.large -p 5");
}

#[test]
fn application_that_declares_ever_new_queues_leaves_room_for_others() {
    // Both settings leave room for 204 queues, the first besides the 50 partitions of `__share_group_state`.
    for setting in ["shard.partitions.max=254", "queues.bytes=1048576"] {
        let node = Node::start(&["cores=1", setting]);
        let (cli, password) = (node.broker.cli(), tempfile::NamedTempFile::new().unwrap());
        std::fs::write(&password, "secret").unwrap();
        for user in ["faulty", "healthy"] {
            cli.ok(&format!("user create {user} --password-file {}", password.path().display()));
            cli.ok(&format!("user grant {user} read,write,manage --all"));
        }
        let fill = |user: &str| {
            let mut channel = node.log_in(user, "secret").unwrap();
            let declare = |number| channel.declare(&format!("{user}-{number}"), Table::default());
            (0..1_000).map(declare).position(|result| result.is_err_and(|code| code == 406)).unwrap()
        };
        assert_eq!([fill("faulty"), fill("healthy")], [102, 51], "{setting}");
        node.log_in("faulty", "secret").unwrap().declare("faulty-0", Table::default()).unwrap();
        cli.ok("queue create by-operator --type classic");
    }
}
