//! Tokens as passwords, and their scopes in every protocol that accepts them.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::json;
use tempfile::NamedTempFile;

use testkit::{Cli, eventually};
use wire::amqp::method::{
    BasicConsume, BasicGet, BasicPublish, ConnectionUpdateSecret, ExchangeDeclare, Method, QueueBind,
};
use wire::amqp::properties::Properties;
use wire::amqp::{Table, Value};

use super::{Channel, Node, expiring_into};

const EVERYTHING: &str = "configure:*/* write:*/* read:*/*";

fn key_pair() -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[1; 32]).unwrap()
}

fn key_set() -> serde_json::Value {
    json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": URL_SAFE_NO_PAD.encode(key_pair().public_key())}]})
}

/// Starts a provider with the keys at `/keys`, and returns its URL. Its other paths serve a discovery document, which
/// names the issuer `shop` if the path starts with that.
fn start_provider() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let keys_url = format!("{url}/keys");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head = lines.take_while(|line| !line.is_empty()).collect::<String>();
            let issuer = head.starts_with("GET /shop/").then_some("shop");
            let discovery = json!({"issuer": issuer, "jwks_uri": keys_url});
            let body = if head.starts_with("GET /keys ") { key_set() } else { discovery }.to_string();
            let _ = write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        }
    });
    url
}

/// Starts a node that trusts [`key_pair`], and returns it with the file of that key.
fn start(settings: &[&str]) -> (Node, NamedTempFile) {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(file.path(), key_set().to_string()).unwrap();
    let url = format!("sasl.oauthbearer.jwks.endpoint.url=file:{}", file.path().display());
    let defaults = [url.as_str(), "amqp.jwt.enable=true", "sasl.oauthbearer.expected.audience=rabbitmq"];
    (Node::start(&[&defaults, settings].concat()), file)
}

fn token(user: &str, scopes: &str, lifetime_s: i64) -> String {
    let scopes: Vec<_> = scopes.split(' ').map(|scope| format!("rabbitmq.{scope}")).collect();
    sign(json!({"sub": user, "scope": scopes}), lifetime_s)
}

fn sign(mut claims: serde_json::Value, lifetime_s: i64) -> String {
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64;
    claims["aud"] = json!("rabbitmq");
    claims["exp"] = json!(now_s + lifetime_s);
    let signed =
        [json!({"alg": "EdDSA"}), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(key_pair().sign(signed.as_bytes())))
}

fn log_in(node: &Node, scopes: &str) -> Channel {
    node.log_in("", &token("ann", scopes, 600)).unwrap()
}

fn refresh(channel: &mut Channel, token: String) -> Result<(), u16> {
    channel.call(ConnectionUpdateSecret { new_secret: token.into(), reason: "test".into() }).map(drop)
}

fn bind(channel: &mut Channel, queue: &str, exchange: &str, key: &str) -> Result<(), u16> {
    let (queue, exchange, routing_key) = (queue.into(), exchange.into(), key.into());
    channel.call(QueueBind { queue, exchange, routing_key, ..Default::default() }).map(drop)
}

#[test]
fn invalid_token_is_refused_and_audited() {
    let (node, _keys) = start(&["super.users=User:root"]);
    let valid = token("ann", EVERYTHING, 600);
    let other = token("bob", EVERYTHING, 600);
    let forged = format!("{}.{}", valid.rsplit_once('.').unwrap().0, other.rsplit_once('.').unwrap().1);
    for refused in [forged, token("ann", EVERYTHING, -600), token("root", EVERYTHING, 600)] {
        assert_eq!(node.log_in("ann", &refused).err(), Some(403));
    }
    node.broker.await_log("a valid token (token signature does not match");
    assert_eq!(node.log_in("", &token("ann", "read:other/*", 600)).err(), Some(530));
}

#[test]
fn token_of_another_tenant_is_refused() {
    let provider = start_provider();
    let discovery = "shop/.well-known/openid-configuration?appid=1";
    for (path, setting, accepted, log) in [
        (discovery, None, [true, false, false], Some("token issuer (iss) 'bank' is not 'shop'")),
        (discovery, Some("expected.issuer=bank"), [false, true, false], None),
        ("keys", Some("expected.issuer=shop"), [true, false, false], None),
        ("keys", Some("allow.unverified.issuer=true"), [true; 3], None),
        (
            ".well-known/openid-configuration",
            None,
            [false; 3],
            Some("the discovery document names no issuer"),
        ),
    ] {
        let url = format!("sasl.oauthbearer.jwks.endpoint.url={provider}/{path}");
        let setting = setting.map(|setting| format!("sasl.oauthbearer.{setting}"));
        let settings: Vec<_> = [url.as_str()].into_iter().chain(setting.as_deref()).collect();
        let (node, _keys) = start(&settings);
        let is_accepted = |issuer| {
            let claims = json!({"iss": issuer, "sub": "ann", "scope": "rabbitmq.read:*/*"});
            node.log_in("", &sign(claims, 600)).is_ok()
        };
        assert_eq!([Some("shop"), Some("bank"), None].map(is_accepted), accepted, "{path} {setting:?}");
        if let Some(log) = log {
            node.broker.await_log(log);
        }
    }
}

#[test]
fn remote_keys_without_an_issuer_fail_the_check_of_the_configuration() {
    let directory = tempfile::tempdir().unwrap();
    for (listener, setting) in [
        ("SASL_PLAINTEXT", "sasl.enabled.mechanisms=OAUTHBEARER"),
        ("AMQP", "amqp.jwt.enable=true"),
        ("MQTT", "mqtt.jwt.enable=true"),
    ] {
        for path in ["keys", ".well-known/jwks.json", ".well-known/openid-configuration/jwks"] {
            let listeners = format!("listeners=PLAINTEXT://127.0.0.1:1,{listener}://127.0.0.1:2");
            let url = format!("sasl.oauthbearer.jwks.endpoint.url=https://127.0.0.1:3/{path}");
            let settings = [&listeners, setting, &url, "unrestricted.access=loopback"];
            let output = testkit::serve_command(directory.path(), &settings).arg("--check").output().unwrap();
            let error = String::from_utf8_lossy(&output.stderr);
            assert!(
                !output.status.success() && error.contains("set sasl.oauthbearer.expected.issuer"),
                "{error}"
            );
        }
    }
}

#[test]
fn token_without_scopes_is_logged() {
    let (node, _keys) = start(&[]);
    let claims = json!({"sub": "ann", "scope": "openid", "roles": "rabbitmq.read:*/*"});
    assert_eq!(node.log_in("", &sign(claims, 600)).err(), Some(530));
    node.broker.await_log("token has no scope for this broker");
}

#[test]
fn large_token_logs_in_and_is_refreshed() {
    let (node, _keys) = start(&[]);
    let scopes = "rabbitmq.read:*/* rabbitmq.tag:monitoring";
    let padded = |bytes| sign(json!({"sub": "ann", "scope": scopes, "groups": "g".repeat(bytes)}), 600);
    let token = padded(47_780);
    assert!((63_900..=64_000).contains(&token.len()), "{}", token.len());
    refresh(&mut node.log_in("", &token).unwrap(), token.clone()).unwrap();
    assert!(node.device(Some(("any", &token))).is_some());
    assert!(node.stomp(&format!("CONNECT\npasscode:{token}\n\n\0"), 1)[0].starts_with("CONNECTED"));
    for authorization in
        [format!("Bearer {token}"), format!("Basic {}", STANDARD.encode(format!(":{token}")))]
    {
        assert_eq!(node.request(&authorization, "overview", None).0, 200);
    }
}

#[test]
fn scopes_replace_the_stored_permissions_of_the_name() {
    let (node, _keys) = start(&["amqp.default.user.name=ann", "amqp.default.user.password=secret"]);
    let mut channel = log_in(&node, "configure:%2F/{sub}-*");
    assert_eq!(
        ["ann-jobs", "bob-jobs"].map(|name| channel.declare(name, Table::default())),
        [Ok(()), Err(403)]
    );
    node.log_in("ann", "secret").unwrap().declare("bob-jobs", Table::default()).unwrap();

    let status = |scopes, path| node.request(&format!("Bearer {}", token("ann", scopes, 600)), path, None).0;
    assert_eq!(status(EVERYTHING, "overview"), 401);
    assert_eq!([status("tag:monitoring", "overview"), status("tag:monitoring", "users")], [200, 401]);
}

#[test]
fn required_token_shuts_out_passwords() {
    let (node, _keys) =
        start(&["amqp.jwt.required=true", "amqp.default.user.name=ann", "amqp.default.user.password=secret"]);
    log_in(&node, EVERYTHING);
    assert_eq!(node.log_in("ann", "secret").err(), Some(403));
}

#[test]
fn routing_key_scopes_hold_on_every_topic_exchange_and_in_every_protocol() {
    let (node, _keys) = start(&[]);
    let scopes = "configure:*/* write:*/*/eu.* read:*/*/eu.*";
    let mut channel = log_in(&node, scopes);
    channel
        .call(ExchangeDeclare { exchange: "events".into(), kind: "topic".into(), ..Default::default() })
        .unwrap();
    channel.declare("jobs", Table::default()).unwrap();
    for exchange in ["events", "amq.topic"] {
        let mut channel = log_in(&node, scopes);
        assert_eq!(["eu.#", "#"].map(|key| bind(&mut channel, "jobs", exchange, key)), [Ok(()), Err(403)]);
        let mut channel = log_in(&node, scopes);
        assert_eq!(["eu.1", "us.1"].map(|key| channel.publish(exchange, key, b"")), [Ok(()), Err(403)]);
    }
    channel.publish("amq.direct", "us.1", b"").unwrap();

    let token = token("ann", scopes, 600);
    let mut device = node.device(Some(("any", &token))).unwrap();
    assert!(!device.subscribe("#") && device.subscribe("eu/+"));
    channel.publish("amq.topic", "eu.2", b"news").unwrap();
    assert_eq!(device.receive().payload(), "news");
    for (key, response) in [("eu.3", "RECEIPT"), ("us.3", "ERROR")] {
        let frames =
            format!("CONNECT\npasscode:{token}\n\n\0SEND\ndestination:/topic/{key}\nreceipt:1\n\n\0");
        assert!(node.stomp(&frames, 2)[1].starts_with(response), "{key}");
    }
}

#[test]
fn expired_token_closes_the_connection_unless_it_is_refreshed() {
    let (node, _keys) = start(&[]);
    let [mut refreshed, mut expiring] =
        [3, 4].map(|seconds| node.log_in("", &token("ann", EVERYTHING, seconds)).unwrap());
    refresh(&mut refreshed, token("ann", EVERYTHING, 600)).unwrap();
    assert_eq!(expiring.receive().err(), Some(320));
    refreshed.publish("", "none", b"").unwrap();
    assert_eq!(refresh(&mut refreshed, token("bob", EVERYTHING, 600)), Err(530));
}

#[test]
fn blocked_publisher_outlives_its_token_without_deliveries_until_its_refresh_is_read() {
    let (node, _keys) = start(&[]);
    let cli = Cli::new(node.broker.bootstrap());
    let log_in = |seconds| node.log_in_to("acme", "", &token("ann", EVERYTHING, seconds)).unwrap();
    cli.ok("namespace create acme --storage 1KB");
    let mut holder = log_in(600);
    holder.declare("jobs", Table::default()).unwrap();
    holder.publish("", "jobs", &[7; 5_000]).unwrap();
    holder.call(BasicGet { queue: "jobs".into(), ..Default::default() }).unwrap();
    eventually("the namespace is full", || cli.ok("namespace describe acme").contains("full"));

    let mut blocked = log_in(5);
    blocked.call(BasicConsume { queue: "jobs".into(), no_ack: true, ..Default::default() }).unwrap();
    let publish = BasicPublish { routing_key: "jobs".into(), ..Default::default() };
    blocked.session.publish(publish, &[0, 0], b"waited");
    let new_secret = token("ann", EVERYTHING, 600).into();
    blocked.session.send(&ConnectionUpdateSecret { new_secret, reason: "test".into() }.into());
    blocked.stream.write_all(&blocked.session.take_output()).unwrap();
    std::thread::sleep(Duration::from_secs(6));
    drop(holder);
    let mut other = log_in(600);
    eventually("the requeued message is left for another client", || other.get("jobs").is_some());

    cli.ok("namespace alter acme --storage 1GB");
    let mut incoming = std::iter::repeat_with(|| blocked.receive().unwrap());
    let delivery = incoming.find(|incoming| matches!(incoming.method, Method::BasicDeliver(_)));
    assert_eq!(delivery.unwrap().body, b"waited");
}

#[test]
fn narrower_token_applies_to_open_publishers_and_consumers() {
    let (node, _keys) = start(&[]);
    let [mut publisher, mut consumer] = [(); 2].map(|()| log_in(&node, EVERYTHING));
    consumer.declare("jobs", Table::default()).unwrap();
    consumer.call(BasicConsume { queue: "jobs".into(), ..Default::default() }).unwrap();
    refresh(&mut consumer, token("ann", "write:*/*", 600)).unwrap();
    publisher.publish("", "jobs", b"secret").unwrap();
    assert_eq!(consumer.receive().err(), Some(403));
    refresh(&mut publisher, token("ann", "read:*/*", 600)).unwrap();
    assert_eq!(publisher.publish("", "jobs", b""), Err(403));
}

#[test]
fn dead_letters_and_delays_of_a_token_user_run_without_a_stored_user() {
    let (node, _keys) = start(&[]);
    let mut channel = log_in(&node, EVERYTHING);
    channel.declare("jobs", Table::default()).unwrap();
    channel.declare("retries", expiring_into("jobs")).unwrap();
    let (exchange, kind) = ("later".into(), "x-delayed-message".into());
    let arguments = Table::default().with("x-delayed-type", "direct");
    channel.call(ExchangeDeclare { exchange, kind, durable: true, arguments, ..Default::default() }).unwrap();
    bind(&mut channel, "retries", "later", "key").unwrap();
    let headers = Table::default().with("x-delay", Value::Long(50)).to_bytes();
    let properties = Properties { headers: Some(&headers), ..Default::default() };
    channel.publish_with("later", "key", &properties, b"job").unwrap();
    eventually("the message has passed both forwards", || channel.get("jobs").is_some());
    assert_eq!(log_in(&node, "configure:*/* read:*/*").declare("other", expiring_into("jobs")), Err(403));
}

#[test]
fn policy_that_forwards_needs_scopes_for_all_later_queues() {
    let (node, _keys) = start(&[]);
    let put = |scopes: &str, definition| {
        let bearer = format!("Bearer {}", token("ann", &format!("tag:policymaker {scopes}"), 600));
        let policy = json!({"pattern": "^later", "apply-to": "queues", "definition": definition});
        node.request(&bearer, "policies/%2F/p", Some(&policy)).0 < 300
    };
    let (narrow, forwarding) = ("read:*/my* write:*/my*", json!({"dead-letter-exchange": "mine"}));
    assert!(put(narrow, json!({"message-ttl": 5})) && !put(narrow, forwarding.clone()));
    assert!(put(EVERYTHING, forwarding));
}

#[test]
fn token_binds_its_keys_although_mqtt_topics_are_restricted() {
    let (node, _keys) = start(&[]);
    node.broker.cli().ok("user create device");
    node.broker.cli().ok("user grant device write --mqtt-topic sensors/+");
    let mut channel = log_in(&node, "configure:*/* write:*/* read:*/*/eu.*");
    channel.declare("jobs", Table::default()).unwrap();
    assert_eq!(["eu.#", "#"].map(|key| bind(&mut channel, "jobs", "amq.topic", key)), [Ok(()), Err(403)]);
}

#[test]
fn scopes_give_no_access_to_kafka_topics() {
    let (node, _keys) = start(&["authorizer.class.name=StandardAuthorizer", "super.users=User:ANONYMOUS"]);
    node.broker.cli().ok("topic create payments -p 1");
    let mut channel = log_in(&node, &format!("{EVERYTHING} tag:administrator"));
    assert_eq!(channel.declare("spy", Table::default().with("x-source", "payments")), Err(403));
}
