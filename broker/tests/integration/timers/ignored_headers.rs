//! Delay headers on topics without `delay.enable`, which reject them unless they have `delay.headers.ignore`.

use testkit::links::{Pair, contents};
use testkit::{Cli, eventually};

use super::*;

const IGNORED: (&str, &str) = ("delay.headers.ignore", "true");

fn now_ms() -> u128 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_millis()
}

/// Returns whether a topic accepts a record with a delay.
fn accepts_delay(cli: &Cli, topic: &str) -> bool {
    let output = cli.run(&["produce", topic, "-H", NEXT_HOUR], "value");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() || error.contains("delay.headers.ignore=true"), "{error}");
    output.status.success()
}

#[test]
fn topic_without_delays_rejects_records_that_must_wait() {
    let broker = Broker::spawn(&[]);
    let future = format!("x-deliver-at={}", now_ms() + 3_600_000);
    let resent = format!("{future} x-origin-offset=1");
    let invalid = ["x-delay=soon", "x-delay=-1", "x-delay=99999999999999999999", "x-delay-level=19"];
    for configs in [&[][..], &[("durability", "memory")], &[("durability", "async")]] {
        let topic = Topic::create(&broker, configs);
        for headers in
            [NEXT_HOUR, "x-delay=1", "x-delay-level=17", &future, &resent].into_iter().chain(invalid)
        {
            let message = topic.rejection(&["plain", &format!("early {headers}")]);
            assert!(
                message.contains("delay.enable=true") && message.contains("delay.headers.ignore=true"),
                "{message}"
            );
        }
        let forwarded = format!("forwarded x-deliver-at={} x-origin-offset=1", now_ms() + 900);
        topic.send(&["zero x-delay=0 x-delay-level=0", "past x-deliver-at=5", &forwarded]);
        assert_eq!(topic.values(3), ["zero", "past", "forwarded"]);
    }
}

#[test]
fn topic_or_broker_can_make_the_delay_headers_ordinary() {
    let mut broker = Broker::spawn(&[]);
    let (ignoring, plain) = (Topic::create(&broker, &[IGNORED]), Topic::create(&broker, &[]));
    ignoring.send(&[&format!("now {NEXT_HOUR}"), "own x-delay=soon"]);
    assert_eq!(ignoring.values(2), ["now", "own"]);
    assert!(ignoring.rejection(&["half x-half=g"]).contains("delay.enable"));
    ignoring.configure(&[DELAY_ENABLED]);
    ignoring.send(&[&format!("later {NEXT_HOUR}"), "last"]);
    assert_eq!(ignoring.values(3), ["now", "own", "last"]);

    broker.stop();
    broker.set("delay.headers.ignore=true");
    broker.restart();
    assert!(accepts_delay(&broker.cli(), &plain.name));
    plain.configure(&[(IGNORED.0, "false")]);
    assert!(!accepts_delay(&broker.cli(), &plain.name));
}

#[test]
fn upgrade_of_a_standalone_node_stores_the_setting_on_existing_topics() {
    let mut broker = Broker::spawn(&["cluster.version.max=27"]);
    let cli = broker.cli();
    cli.ok("topic create old");
    cli.ok("topic create delays -c delay.enable=true");
    cli.ok("topic create view -c view.source=old -c view.filter=tag='a'");
    assert!(accepts_delay(&cli, "old"));
    broker.unset("cluster.version.max");
    for round in 0..2 {
        broker.stop();
        broker.restart();
        if round == 0 {
            cli.ok("topic create new");
        }
        assert_eq!(["old", "new"].map(|topic| accepts_delay(&cli, topic)), [true, false]);
        assert_eq!(cli.ok("backup export").matches(IGNORED.0).count(), 1);
    }
}

#[test]
fn upgrade_of_a_cluster_stores_the_setting_on_existing_topics() {
    let mut nodes = Broker::launch_cluster::<3>(|_| vec!["cluster.version.max=27".to_owned()]);
    nodes.iter().for_each(Broker::wait_ready);
    let cli = nodes[0].cli();
    cli.ok("topic create old -p 3 -r 3");
    for node in &mut nodes {
        node.kill();
        node.unset("cluster.version.max");
        node.relaunch(Duration::ZERO);
    }
    nodes.iter().for_each(Broker::wait_ready);
    assert!(accepts_delay(&cli, "old"));
    eventually("the upgrade", || cli.attempt("cluster upgrade").is_ok());
    cli.ok("topic create new -r 3");
    assert!(!accepts_delay(&cli, "new"));
    for partition in ["0", "1", "2"] {
        cli.ok_with_input(&format!("produce old -p {partition} -H {NEXT_HOUR}"), "value");
    }
    assert_eq!(cli.ok("consume old --exit").lines().count(), 4);
}

#[test]
fn link_copies_records_with_delay_headers_and_the_setting() {
    let pair = Pair::start(&[], &[]);
    for topic in ["ignoring", "strict"] {
        pair.old.ok(&format!("topic create {topic} -c delay.headers.ignore=true"));
        assert!(accepts_delay(&pair.old, topic));
    }
    pair.old.ok("topic alter strict -c delay.headers.ignore=false");
    pair.link("");
    for topic in ["ignoring", "strict"] {
        eventually("the record is copied", || {
            pair.new.attempt(&format!("topic describe {topic}")).is_ok()
                && contents(&pair.new, topic) == "0:value"
        });
    }
    pair.new.ok("link failover old -y");
    assert_eq!(["ignoring", "strict"].map(|topic| accepts_delay(&pair.new, topic)), [true, false]);
}

#[test]
fn produce_sends_no_delay_unless_it_can_check_the_topic() {
    let cluster = testkit::Cluster::secure(1, &[]);
    cluster.cli().ok("topic create t -c delay.headers.ignore=true");
    cluster.cli().ok("acl allow alice write --topic t");
    for (cli, advice) in [(cluster.cli_as("alice"), "describe-configs"), (cluster.cli(), "delay.enable=true")]
    {
        let output = cli.run(&["produce", "t", "--delay", "1h"], "early");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(advice), "{error}");
    }
    assert_eq!(contents(&cluster.cli(), "t"), "");
}
