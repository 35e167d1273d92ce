//! Links under long throttles and the loss of nodes, and the promotion of topics with timers.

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
    pair.old.ok("group reset g --force -t t --to end --yes");
    pair.new.ok("link promote old");
    pair.assert_identical("t", 300);
    pair.new.ok_with_input("produce t", "new");
    assert_eq!(pair.new.ok("consume t --group g --exit"), "new\n");
}

#[test]
fn promotion_carries_over_timers_and_half_messages_while_the_source_keeps_delivering() {
    const TIMERS: usize = 250;
    let mut pair = Pair::of(Cluster::start(1, &QUICK), Cluster::start(3, &QUICK));
    pair.old.ok("topic create t -c delay.enable=true -c half.check.after.ms=1 -c half.check.interval.ms=1");
    pair.old.ok_with_input("produce t --half shop", "parked");
    pair.source.nodes[0].await_log("parked half messages");
    pair.old.ok("topic alter t -c half.check.interval.ms=600000");
    pair.old.ok_with_input("produce t --half shop", "undecided");
    pair.old.ok_with_input("produce t --delay 1d", "canceled before\ncanceled after");
    pair.link("--topics t");
    pair.catch_up();
    pair.old.ok("timers cancel t-0-4");
    let timer = |number| format!(r#"{{"value": "{number}", "headers": {{"x-delay": "{}"}}}}"#, 100 * number);
    pair.old.ok_with_input("produce t --json-lines", &(1..=TIMERS).map(timer).collect::<Vec<_>>().join("\n"));
    pair.target.kill_all();
    pair.target.restart_all();
    pair.new.ok("cluster wait");
    assert_eq!(pair.new.ok("half checks shop"), "", "a mirror must not act on its timers");

    pair.new.ok("link promote old");
    assert!(
        pair.old.json("timers t")["pending"].as_u64() > Some(1),
        "the promotion has waited for the timers"
    );
    pair.new.ok("timers cancel t-0-5");
    eventually_within(LONG_TIMEOUT, "the half message is checked", || {
        pair.new.ok("half checks shop").contains("t-0-3@")
    });
    pair.new.ok("half commit t-0-3");
    eventually_within(LONG_TIMEOUT, "all timers have fired", || pair.new.json("timers t")["pending"] == 0);
    let delivered = pair.new.ok("consume t --exit");
    let (halves, timers): (Vec<_>, Vec<_>) = delivered.lines().partition(|value| *value == "undecided");
    assert_eq!(timers, (1..=TIMERS).map(|number| number.to_string()).collect::<Vec<_>>());
    assert_eq!((halves.len(), pair.new.ok("search t-half-parked -f %o:%v").as_str()), (1, "0:parked"));

    assert!(!pair.target.logs().contains("written to after the promotion"));
    pair.old.ok_with_input("produce t --delay 1d", "stray");
    pair.await_status(|status| status["topics"][0]["reason"].is_string());
}

#[test]
fn promotion_waits_for_pending_records_that_the_link_was_not_allowed_to_copy() {
    let directory = tempfile::tempdir().unwrap();
    let setting = format!("link.config.dir={}", directory.path().display());
    let pair =
        Pair::of(Cluster::secure(1, &QUICK), Cluster::start(1, &[&QUICK[..], &[setting.as_str()]].concat()));
    std::fs::write(directory.path().join("bob"), pair.source.client_properties("bob", "PLAIN")).unwrap();
    pair.old.ok("topic create t -c delay.enable=true");
    pair.old.ok_with_input("produce t --delay 1d", "missed");
    let allow_topic = || pair.old.ok("acl allow bob read,describe-configs --topic t");
    allow_topic();
    pair.new.ok(&format!("link create old --from {} --config bob", pair.source.secure_bootstrap()));
    let await_remark =
        |field: &str| pair.await_status(|status| status["topics"][0][field].to_string().contains("Describe"));
    await_remark("note");
    pair.catch_up();
    assert_eq!(pair.new.json("timers t")["pending"], 0);
    assert!(pair.new.fails("link promote old --wait 0").contains("Describe"));

    // After a pause, the link compares its last batch with one that now has its hidden record.
    pair.new.ok("link pause old");
    pair.old.ok("acl allow bob describe --cluster");
    pair.new.ok("link resume old");
    pair.old.ok_with_input("produce t --delay 1d", "copied");
    eventually_within(LONG_TIMEOUT, "the promotion names the missing record", || {
        pair.new.fails("link promote old --wait 0").contains("without some pending")
    });

    pair.old.ok("acl delete bob");
    allow_topic();
    await_remark("reason");
    pair.old.ok("timers cancel t-0-0");
    pair.old.ok("acl allow bob describe --cluster");
    pair.new.ok("link promote old");
    assert_eq!(pair.new.json("timers t")["records"][0]["value"], "copied");
}
