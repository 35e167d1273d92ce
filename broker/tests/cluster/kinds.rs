//! Nodes that differ: in their programs, in how they listen, in whether they get replicas and vote, in their settings.

use rdkafka::admin::{NewTopic, TopicReplication};
use rdkafka::consumer::{BaseConsumer, Consumer as _};

use crate::changes::{done, filled, write};
use crate::support::Broker;
use crate::support::admin::{Admin, eventually};
use crate::support::records::{PATIENCE, assert_topic_holds, client_config};
use crate::{PARTITIONS, TOPIC, ask};

fn ready_with(settings: [&[&str]; 3]) -> [Broker; 3] {
    let nodes = Broker::launch_cluster(|node| settings[node].iter().map(|each| (*each).to_owned()).collect());
    nodes.iter().for_each(Broker::wait_ready);
    nodes
}

/// With `CORELANE_BEFORE` that program is the older one; else this one, held at the version before.
#[test]
fn programs_change_node_by_node_and_back_until_the_cluster_is_upgraded() {
    let before = std::env::var_os("CORELANE_BEFORE").map(std::path::PathBuf::from);
    let install = |node: &mut Broker, is_old| {
        node.stop();
        node.unset("cluster.version.max");
        node.set_program(before.clone().filter(|_| is_old));
        if is_old && before.is_none() {
            node.set("cluster.version.max=2");
        }
        node.try_restart()
    };
    let (mut nodes, mut sent) = (ready_with([&["cluster.version.max=2"]; 3]), Vec::new());
    let steps = [(0, true), (1, true), (2, true), (0, false), (1, false), (0, true), (2, false), (0, false)];
    for (step, (node, is_old)) in steps.into_iter().enumerate() {
        if step == 3 {
            sent = filled(&nodes[0]);
        }
        if step == 7 {
            let (code, said) = ask(&nodes[1], &["upgrade"]);
            assert!(code == 1 && said.contains("Node 1 knows no version above 2"), "{said}");
            assert!(ask(&nodes[1], &["vote", "3", "--stop"]).1.contains("corelane cluster upgrade"));
        }
        install(&mut nodes[node], is_old).unwrap();
        done(&nodes[node], &["wait"]);
        if step >= 3 {
            write(&nodes[node], TOPIC, (PARTITIONS, 12), &mut sent);
        }
    }
    let status = done(&nodes[0], &["status"]);
    assert!(
        status.contains("nodes, version 2") && status.matches("knows version 5").count() == 3,
        "{status}"
    );
    assert!(done(&nodes[2], &["upgrade"]).contains("has version 5"));
    assert!(done(&nodes[0], &["upgrade"]).contains("nothing to do"));
    let refusal = install(&mut nodes[1], true).unwrap_err();
    assert!(before.is_some() || refusal.contains("needs a newer program"), "{refusal}");
    let newcomer = Broker::launch_beside(&[&nodes[0]], &["cluster.version.max=2"]);
    nodes[0].await_said("needs a newer program");
    newcomer.await_said("needs a newer program");
    assert_topic_holds(nodes[0].bootstrap(), TOPIC, PARTITIONS, &sent);
}

#[test]
fn a_node_that_only_votes_gives_two_others_failover() {
    let [mut first, second, witness] = ready_with([&[], &[], &["replicas=none"]]);
    let mut sent = filled(&witness);
    assert!(done(&first, &["status"]).contains("leads 0, in sync in 0; gets no replicas"));
    assert!(done(&first, &["balance", "--dry-run"]).contains("0 partitions"));
    assert!(Admin::new(&first).try_create(&NewTopic::new("three", 1, TopicReplication::Fixed(3))).is_err());

    assert!(ask(&second, &["vote", "3", "--stop"]).1.contains("bear no failure"));
    done(&second, &["vote", "1"]);
    first.kill();
    write(&second, TOPIC, (PARTITIONS, 60), &mut sent);
    assert_topic_holds(witness.bootstrap(), TOPIC, PARTITIONS, &sent);
}

#[test]
fn shards_are_brokers_on_some_nodes_and_not_on_others() {
    let direct = &["listen=direct", "cores=2"][..];
    let [mut first, mut second, third] = ready_with([direct, &[], direct]);
    let brokers = |node: &Broker| {
        let asker: BaseConsumer = client_config(node.bootstrap(), &[]).create().unwrap();
        let mut all: Vec<i32> = asker
            .fetch_metadata(None, PATIENCE)
            .unwrap()
            .brokers()
            .iter()
            .map(rdkafka::metadata::MetadataBroker::id)
            .collect();
        all.sort_unstable();
        all
    };
    let mut sent = filled(&second);
    assert_eq!([brokers(&first), brokers(&second)], [[2, 1000, 1001, 3000, 3001]; 2]);
    assert_eq!(done(&third, &["status"]).matches("leads 2, in sync in 6").count(), 3);
    first.kill();
    write(&second, TOPIC, (PARTITIONS, 60), &mut sent);
    first.unset("listen");
    first.restart();
    done(&second, &["wait"]);
    second.stop();
    second.set("listen=direct");
    second.restart();
    done(&second, &["wait"]);
    done(&first, &["balance"]);
    assert_eq!(brokers(&third), [1, 2000, 3000, 3001]);
    write(&first, TOPIC, (PARTITIONS, 60), &mut sent);
    assert_topic_holds(third.bootstrap(), TOPIC, PARTITIONS, &sent);
}

#[test]
fn a_follower_deletes_nothing_by_a_setting_of_its_own() {
    let eager = &["log.retention.ms=1", "log.retention.check.interval.ms=50"][..];
    let [mut first, second, third] = ready_with([&[], &[], eager]);
    Admin::new(&first)
        .try_create(&NewTopic::new(TOPIC, 1, TopicReplication::Variable(&[&[1, 3, 2]])))
        .unwrap();
    Admin::new(&first).try_create(&NewTopic::new("own", 1, TopicReplication::Variable(&[&[3]]))).unwrap();
    let mut sent = Vec::new();
    write(&first, TOPIC, (1, 10), &mut sent);
    write(&first, "own", (1, 1), &mut Vec::new());
    eventually("it deletes where it leads", || third.said().contains("retention has deleted records"));
    done(&first, &["wait"]);
    // The last of the list follows it.
    first.stop();
    assert_topic_holds(second.bootstrap(), TOPIC, 1, &sent);
}

#[test]
fn voters_are_chosen_by_hand_and_never_too_few() {
    let nodes: [Broker; 4] = crate::ready(&[]);
    let observers = || {
        let status = ask(&nodes[1], &["status"]).1;
        status
            .lines()
            .filter(|line| line.contains("observer"))
            .map(|line| line.trim()[..1].to_owned())
            .collect::<String>()
    };
    done(&nodes[1], &["vote", "4"]);
    done(&nodes[1], &["vote", "1", "--stop"]);
    eventually("the first has no vote", || observers() == "1");
    assert!(ask(&nodes[1], &["vote", "2", "--stop"]).1.contains("bear no failure"));
    done(&nodes[1], &["remove", "3"]);
    eventually("it is needed again", || observers().is_empty());
}

#[test]
fn a_node_that_may_not_serve_leads_nothing() {
    let mut nodes = ready_with([&["cluster.version.max=2"]; 3]);
    let mut sent = filled(&nodes[0]);
    nodes.iter_mut().for_each(Broker::kill);
    for node in &mut nodes {
        node.unset("cluster.version.max");
    }
    nodes[2].set("listen=direct");
    for node in &mut nodes {
        node.relaunch(std::time::Duration::ZERO);
    }
    nodes[..2].iter().for_each(Broker::wait_ready);
    write(&nodes[0], TOPIC, (PARTITIONS, 60), &mut sent);
    assert_topic_holds(nodes[0].bootstrap(), TOPIC, PARTITIONS, &sent);
}
