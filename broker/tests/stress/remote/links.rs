//! Links under long throttles and the loss of nodes.

use testkit::links::{Pair, QUICK, dump};
use testkit::records::{self, Record};
use testkit::{Cluster, LONG_TIMEOUT, eventually_within};

#[test]
fn link_outwaits_a_long_throttle() {
    let pair = Pair::start(&[], &[]);
    pair.old.ok("namespace create acme --consume 20KiB/s");
    pair.old.ok("topic create acme.t");
    pair.link("");
    for _ in 0..2 {
        records::send_all(&pair.source.bootstrap(), "acme.t", &[], &mut [Record::new(0, vec![7; 900_000])]);
        eventually_within(LONG_TIMEOUT, "the record is copied", || {
            pair.new.json("link status old")["lag"] == 0
        });
    }
    assert_eq!(dump(&pair.target, "acme.t", "read_committed").len(), 2);
}

#[test]
fn link_between_clusters_survives_the_loss_of_any_node() {
    let mut pair = Pair::of(Cluster::start(3, &QUICK), Cluster::start(3, &QUICK));
    pair.old.ok("topic create t -p 3 -r 3");
    pair.link("");
    pair.catch_up();
    for node in 0..3 {
        pair.source.nodes[node].kill();
        pair.target.nodes[node].kill();
        for partition in 0..3 {
            pair.old.ok_with_input(&format!("produce t -p {partition}"), &"value\n".repeat(100));
        }
        pair.catch_up();
        pair.source.nodes[node].restart();
        pair.target.nodes[node].restart();
        pair.old.ok("cluster wait");
        pair.new.ok("cluster wait");
    }
    pair.old.ok("group reset g -t t --to end --yes");
    pair.new.ok("link promote old");
    pair.assert_identical("t", 300);
    pair.new.ok_with_input("produce t", "new");
    assert_eq!(pair.new.ok("consume t --group g --exit"), "new\n");
}
