//! Links from Redpanda, for which a proxy in front of a broker stands in.
//!
//! The proxy has the API versions, topic settings and batch handling that Redpanda's source code shows.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use bytes::Bytes;
use testkit::links::{Pair, contents};
use testkit::{LONG_TIMEOUT, eventually_within};
use wire::kafka::api_versions::ApiVersionsResponse;
use wire::kafka::describe_acls::DescribeAclsResponse;
use wire::kafka::describe_configs::{DescribeConfigsResourceResult, DescribeConfigsResponse};
use wire::kafka::fetch::FetchResponse;
use wire::kafka::header::{RequestHeader, ResponseHeader};
use wire::kafka::metadata::MetadataResponse;
use wire::kafka::record_batch::{Batches, HEADER_LEN, set_crc};
use wire::kafka::{ApiKey, Message, Reader, Records, frame};

use super::committed;

/// The topic settings that all releases report, with their defaults.
const COMMON_SETTINGS: [(&str, &str); 9] = [
    ("compression.type", "producer"),
    ("cleanup.policy", "compact"),
    ("segment.bytes", "268435456"),
    ("segment.ms", "1209600000"),
    ("retention.ms", "604800000"),
    ("retention.bytes", "-1"),
    ("message.timestamp.type", "CreateTime"),
    ("max.message.bytes", "1048576"),
    ("redpanda.remote.delete", "true"),
];

struct Release {
    /// The highest versions of the APIs in which the releases differ.
    versions: [(ApiKey, i16); 4],
    settings: &'static [(&'static str, &'static str)],
}

#[derive(Clone)]
struct Proxy {
    release: &'static Release,
    port: u16,
    /// Whether compaction has compressed the batches again.
    has_compacted: Arc<AtomicBool>,
}

impl Proxy {
    fn start(release: &'static Release, broker: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy =
            Self { release, port: listener.local_addr().unwrap().port(), has_compacted: Arc::default() };
        let shared = proxy.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (proxy, broker) = (shared.clone(), broker.clone());
                thread::spawn(move || proxy.serve(&client, &broker));
            }
        });
        proxy
    }

    fn serve(&self, mut client: &TcpStream, broker: &str) -> io::Result<()> {
        let mut broker = &TcpStream::connect(broker)?;
        loop {
            let request = read_frame(client)?;
            let header =
                RequestHeader::decode(&mut Reader::new(request.slice(frame::LENGTH_BYTES..))).unwrap();
            let key = ApiKey::try_from(header.api_key).unwrap();
            if self.highest_version(key) < Some(header.api_version) {
                return Ok(());
            }
            broker.write_all(&request)?;
            client.write_all(&self.translate(key, header.api_version, read_frame(broker)?))?;
        }
    }

    fn highest_version(&self, key: ApiKey) -> Option<i16> {
        let common = [
            (ApiKey::ApiVersions, 3),
            (ApiKey::DescribeAcls, 2),
            (ApiKey::DescribeConfigs, 4),
            (ApiKey::DescribeGroups, 5),
            (ApiKey::OffsetFetch, 7),
        ];
        common.iter().chain(&self.release.versions).find(|api| api.0 == key).map(|api| api.1)
    }

    fn translate(&self, key: ApiKey, version: i16, response: Bytes) -> Bytes {
        match key {
            ApiKey::ApiVersions => edit(key, version, &response, |body: &mut ApiVersionsResponse| {
                body.api_keys.retain_mut(|api| {
                    let highest =
                        ApiKey::try_from(api.api_key).ok().and_then(|key| self.highest_version(key));
                    api.max_version = highest.unwrap_or(-1);
                    highest.is_some()
                });
            }),
            ApiKey::Metadata => edit(key, version, &response, |body: &mut MetadataResponse| {
                body.brokers[0].port = self.port.into();
            }),
            ApiKey::DescribeConfigs => edit(key, version, &response, |body: &mut DescribeConfigsResponse| {
                let entry = |&(name, value): &(&str, &str)| DescribeConfigsResourceResult {
                    name: name.to_owned().into(),
                    value: Some(value.to_owned().into()),
                    ..Default::default()
                };
                for result in &mut body.results {
                    result.configs = COMMON_SETTINGS.iter().chain(self.release.settings).map(entry).collect();
                }
            }),
            ApiKey::DescribeAcls => edit(key, version, &response, |body: &mut DescribeAclsResponse| {
                let acls = body.resources.iter_mut().flat_map(|resource| &mut resource.acls);
                acls.filter(|acl| acl.principal == "User:role")
                    .for_each(|acl| acl.principal = "RedpandaRole:a".into());
            }),
            ApiKey::Fetch => edit(key, version, &response, |body: &mut FetchResponse| {
                for partition in body.responses.iter_mut().flat_map(|topic| &mut topic.partitions) {
                    if let Records::Bytes(parts) = &mut partition.records {
                        *parts = self.translate_batches(parts.concat().into());
                    }
                }
            }),
            _ => response,
        }
    }

    /// Omits the batches that contain "fence". In Redpanda, the start of a transaction takes an offset in that way.
    fn translate_batches(&self, bytes: Bytes) -> Vec<Bytes> {
        let batches = Batches::new(bytes).map(|batch| batch.unwrap().bytes.to_vec());
        let visible = batches.filter(|batch| !batch.windows(5).any(|part| part == b"fence"));
        let recompress = |mut batch: Vec<u8>| {
            if self.has_compacted.load(Ordering::Relaxed) && batch[HEADER_LEN..].starts_with(&[0x1f, 0x8b]) {
                // This is the modification time in gzip's header, so the records stay the same.
                batch[HEADER_LEN + 4] ^= 1;
                set_crc(&mut batch);
            }
            Bytes::from(batch)
        };
        visible.map(recompress).collect()
    }
}

/// Reads a frame, and returns it with its length prefix.
fn read_frame(mut stream: &TcpStream) -> io::Result<Bytes> {
    let mut prefix = [0; frame::LENGTH_BYTES];
    stream.read_exact(&mut prefix)?;
    let mut body = vec![0; u32::from_be_bytes(prefix) as usize];
    stream.read_exact(&mut body)?;
    Ok([&prefix[..], &body].concat().into())
}

fn edit<M: Message>(key: ApiKey, version: i16, response: &Bytes, change: impl FnOnce(&mut M)) -> Bytes {
    let mut reader = Reader::new(response.slice(frame::LENGTH_BYTES..));
    let header = ResponseHeader::decode(&mut reader, key, version).unwrap();
    let mut body = M::decode(&mut reader, version).unwrap();
    change(&mut body);
    frame::response(key, version, header.correlation_id, &body).into_contiguous()
}

fn migrate_from(release: &'static Release) {
    let authorizer = ["authorizer.class.name=StandardAuthorizer", "super.users=User:ANONYMOUS"];
    let mut pair = Pair::start(&authorizer, &authorizer);
    for topic in ["_schemas", "_redpanda.audit_log", "_redpanda.transform_logs"] {
        pair.old.ok_with_input(&format!("produce {topic} --key k"), "internal");
    }
    for value in ["fence", "one", "fence"] {
        pair.old.ok_with_input("produce t --key k --compression none", value);
    }
    let long = "two".repeat(100);
    pair.old.ok_with_input("produce t --key k --compression gzip", &long);
    pair.old.ok("consume t --group billing --count 2");
    pair.old.ok("acl allow ann read --topic t --force");
    pair.old.ok("acl allow role read --group billing --force");
    let proxy = Proxy::start(release, pair.source.bootstrap());
    pair.new.ok(&format!("link create old --from 127.0.0.1:{} --acls", proxy.port));
    eventually_within(LONG_TIMEOUT, "the offset is copied", || committed(&pair.target, "billing").is_some());
    pair.catch_up();
    let topics = pair.new.ok("topic list");
    assert!(topics.contains("_schemas") && !topics.contains("_redpanda"), "{topics}");
    let settings = pair.new.ok("config get --topic t");
    let is_unlimited =
        |line: &str| line.contains("delete.retention.ms") && line.contains(&i64::MAX.to_string());
    assert!(settings.lines().any(is_unlimited), "{settings}");
    assert!(pair.new.ok("acl list").contains("ann"));

    // After a restart, the link compares its last batch with the source.
    proxy.has_compacted.store(true, Ordering::Relaxed);
    pair.target.kill_all();
    pair.old.ok_with_input("produce t --key k", "three");
    pair.target.restart_all();
    pair.catch_up();
    assert_eq!(contents(&pair.new, "t"), format!("1:one 3:{long} 4:three"));
    pair.new.ok("link promote old");
}

#[test]
fn topics_of_redpanda_23_are_migrated() {
    migrate_from(&Release {
        versions: [
            (ApiKey::Fetch, 11),
            (ApiKey::ListOffsets, 4),
            (ApiKey::Metadata, 7),
            (ApiKey::ListGroups, 3),
        ],
        settings: &[],
    });
}

#[test]
fn topics_of_redpanda_26_are_migrated() {
    migrate_from(&Release {
        versions: [
            (ApiKey::Fetch, 13),
            (ApiKey::ListOffsets, 6),
            (ApiKey::Metadata, 12),
            (ApiKey::ListGroups, 4),
        ],
        settings: &[
            ("delete.retention.ms", "-1"),
            ("min.cleanable.dirty.ratio", "0.5"),
            ("min.compaction.lag.ms", "0"),
            ("max.compaction.lag.ms", "9223372036854"),
            ("message.timestamp.before.max.ms", "9223372036854"),
            ("write.caching", "false"),
            ("flush.ms", "100"),
        ],
    });
}
