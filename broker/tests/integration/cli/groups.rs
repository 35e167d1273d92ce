//! The rows of `corelane group list`.

use serde_json::json;
use testkit::client::Client;
use testkit::{Broker, eventually};
use wire::kafka::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;

#[test]
fn group_with_members_is_listed_only_to_those_who_may_see_its_topics() {
    let broker = Broker::spawn(&[
        "offsets.topic.num.partitions=1",
        "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found=true",
    ]);
    let cli = broker.cli();
    cli.ok("topic create orders --partitions 2");
    cli.ok("group reset idle --force --topic orders --to-earliest --yes");
    for member in ["a", "b"] {
        let heartbeat = ConsumerGroupHeartbeatRequest {
            group_id: "busy".into(),
            member_id: member.into(),
            rebalance_timeout_ms: 60_000,
            subscribed_topic_names: Some(vec!["orders".into()]),
            topic_partitions: Some(Vec::new()),
            ..Default::default()
        };
        eventually("the join", || Client::connect(broker.bootstrap()).call(1, &heartbeat).error_code == 0);
    }
    let rows = cli.json("group list");
    for (index, name, members) in [(0, "busy", 2), (1, "idle", 0)] {
        let (row, described) = (&rows[index], cli.json(&format!("group describe {name}")));
        assert_eq!((&row["members"], &row["topics"]), (&json!(members), &json!(["orders"])));
        for key in ["group", "state", "protocol", "lag", "committed_at_ms"] {
            assert_eq!(row[key], described[key], "{key} of {name}");
        }
    }

    // Once a resource has an ACL, it allows only the operations that are listed.
    cli.ok("acl allow * alter,describe --cluster");
    cli.ok("acl allow other describe --topic orders --force");
    eventually("the group is hidden", || cli.json("group list")[0]["group"] == "idle");
}
