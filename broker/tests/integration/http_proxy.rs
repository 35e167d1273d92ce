//! A round trip through the HTTP proxy. `broker/tests/e2e/http/` covers formats, security and faults.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use testkit::{Cluster, KillOnDrop, program};

#[test]
fn kafka_consumer_resumes_where_http_consumer_committed() {
    let cluster = Cluster::start(1, &["group.initial.rebalance.delay.ms=0"]);
    let arguments = ["http", "--listen", "127.0.0.1:0", "--server", &cluster.bootstrap()];
    let mut proxy =
        KillOnDrop(Command::new(program()).args(arguments).stderr(Stdio::piped()).spawn().unwrap());
    let ready = BufReader::new(proxy.0.stderr.as_mut().unwrap()).lines().next().unwrap().unwrap();
    let url = ready.split_once("is ready on ").unwrap().1;
    let http = ureq::Agent::config_builder().proxy(None).build().new_agent();

    cluster.cli().ok("topic create orders --partitions 3");
    let produce = || http.post(format!("{url}/topics/orders?format=lines"));
    let cross_site = produce().header("origin", "http://evil.example").send("forged");
    assert!(matches!(cross_site, Err(ureq::Error::StatusCode(403))), "{cross_site:?}");
    produce().send("a\nb\nc\n").unwrap();

    let mut page = http.get(format!("{url}/topics/orders/records?format=lines&limit=2")).call().unwrap();
    assert_eq!(page.body_mut().read_to_string().unwrap(), "a\nb\n");
    let cursor = page.headers()["corelane-cursor"].to_str().unwrap();
    http.put(format!("{url}/groups/billing/offsets?topic=orders&cursor={cursor}")).send_empty().unwrap();
    assert_eq!(cluster.cli().ok("consume orders --group billing --exit").trim(), "c");
}
