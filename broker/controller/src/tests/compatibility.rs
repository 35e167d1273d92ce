//! Tests which admin requests are accepted because they are harmless, and which are rejected because they
//! could never take effect.

use broker_metadata::records::acl::{Access, Pattern, Permission, Resource};
use broker_metadata::version::{NEWEST, NEXT, NEXT_TOPIC};
use bytes::Bytes;
use wire::kafka::create_acls::AclCreation;

use super::*;
use crate::command::Command;
use crate::commands::alter_acls::CreateAcl;
use crate::commands::alter_client_quotas::AlterClientQuotas;
use crate::commands::alter_user::{AlterUser, SaltedPassword};

fn submit<C: Command<Response = ()>>(control: &RunningControl, command: C) -> Result<(), ErrorCode> {
    wait(control.client().propose(vec![command], Mode::Apply)).unwrap().remove(0).map_err(|error| error.code)
}

fn deny_read() -> AclCreation {
    AclCreation {
        resource_type: Resource::Topic as i8,
        resource_name: "orders".into(),
        resource_pattern_type: Pattern::Literal as i8,
        principal: "User:ann".into(),
        host: "*".into(),
        operation: Access::Read as i8,
        permission_type: Permission::Deny as i8,
    }
}

#[test]
fn acl_that_can_never_apply_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let (group, cluster) = (Resource::Group as i8, Resource::Cluster as i8);
    let write_group = || AclCreation { resource_type: group, operation: Access::Write as i8, ..deny_read() };
    for acl in [
        AclCreation { host: "client.example".into(), ..deny_read() },
        AclCreation { host: "10.0.0.0/33".into(), ..deny_read() },
        AclCreation { principal: "Group:staff".into(), ..deny_read() },
        AclCreation { principal: "user:ann".into(), ..deny_read() },
        AclCreation { principal: "User:".into(), ..deny_read() },
        AclCreation { resource_name: "orders-*".into(), ..deny_read() },
        AclCreation {
            resource_name: "*".into(),
            resource_pattern_type: Pattern::Prefixed as i8,
            ..deny_read()
        },
        write_group(),
    ] {
        assert_eq!(submit(&control, CreateAcl(acl.clone())), Err(ErrorCode::InvalidRequest), "{acl:?}");
    }
    for acl in [
        AclCreation { resource_name: "*".into(), ..deny_read() },
        AclCreation { resource_type: group, resource_name: "any * name".into(), ..deny_read() },
        AclCreation { permission_type: Permission::Allow as i8, ..write_group() },
        AclCreation {
            resource_type: cluster,
            resource_name: "kafka-cluster".into(),
            operation: Access::Delete as i8,
            ..deny_read()
        },
    ] {
        assert_eq!(submit(&control, CreateAcl(acl.clone())), Ok(()), "{acl:?}");
    }
    control.stop();
}

#[test]
fn standalone_node_adopts_its_supported_version_and_only_then_allows_gated_changes() {
    let (dir, next) = (tempfile::tempdir().unwrap(), NEXT.to_string());
    for (settings, version) in [(&[][..], NEWEST), (&[("cluster.version.max", next.as_str())], NEXT)] {
        let control = start(dir.path(), 1, settings);
        let error = create(&control, topic(NEXT_TOPIC, 1, 1)).err().map(|error| error.code);
        assert_eq!(error, (version < NEXT).then_some(ErrorCode::UnsupportedVersion));
        control.stop();
        let reopened = LoadedMetadata::open(&options(dir.path(), 1, settings)).unwrap();
        assert_eq!((reopened.image().cluster_version(), reopened.startup_records.len()), (version, 0));
    }
}

#[test]
fn scram_credential_may_have_any_salted_password_length() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let set = |salt_bytes: usize, salted_bytes: usize| {
        let [salt, salted] = [salt_bytes, salted_bytes].map(|length| Bytes::from(vec![7; length]));
        let password = Some(SaltedPassword { salt, iterations: 4096, salted });
        submit(&control, AlterUser { name: "ann".into(), mechanism: 1, password })
    };
    assert_eq!([set(16, 32), set(16, 5), set(16, 200), set(0, 32), set(256, 32)], [Ok(()); 5]);
    assert_eq!([set(16, 0), set(2000, 32)], [Err(ErrorCode::UnacceptableCredential); 2]);
    control.stop();
}

#[test]
fn removing_a_quota_that_is_not_set_succeeds() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let alter = |kind: &str, quotas: &[(&str, Option<f64>)]| {
        let operations = quotas.iter().map(|(name, value)| ((*name).into(), *value)).collect();
        submit(
            &control,
            AlterClientQuotas { entity: vec![(kind.into(), Some("10.0.0.1".into()))], operations },
        )
    };
    assert_eq!(alter("user", &[("producer_byte_rate", Some(1e6)), ("request_percentage", None)]), Ok(()));
    assert_eq!(alter("ip", &[("connection_creation_rate", None)]), Ok(()));
    assert_eq!(alter("ip", &[("connection_creation_rate", Some(1.0))]), Err(ErrorCode::InvalidRequest));
    control.stop();
}

#[test]
fn broker_config_change_succeeds_if_it_is_harmless() {
    const JAAS: &str = "PlainLoginModule required;";
    let dir = tempfile::tempdir().unwrap();
    let settings = [("max.connections", "100"), ("sasl.jaas.config", JAAS)];
    let control = start(dir.path(), 1, &settings);
    let set = |name, value| alter(&control, 4, "1", &[(name, 0, Some(value))]).map_err(|error| error.code);
    assert_eq!([set("max.connections", "100"), set("num.replica.fetchers", "4")], [Ok(()); 2]);
    for (name, value) in
        [("max.connections", "99"), ("num.replica.fetchers", "0"), ("sasl.jaas.config", JAAS)]
    {
        assert_eq!(set(name, value), Err(ErrorCode::InvalidRequest), "{name}");
    }
    for (name, value) in [("config.providers", "env"), ("log.retention.ms", "${env:HOME}")] {
        assert_eq!(set(name, value), Err(ErrorCode::InvalidConfig), "{name}");
    }
    for (kind, resource) in [(8, "1"), (16, "subscription")] {
        alter(&control, kind, resource, &[("name", 1, None)]).unwrap();
        alter(&control, kind, resource, &[("name", 0, Some("DEBUG"))]).unwrap_err();
    }
    control.stop();
    let reopened = LoadedMetadata::open(&options(dir.path(), 1, &settings)).unwrap();
    let dynamic = broker_metadata::describe::broker(reopened.image(), Some(NodeId(1)));
    let dynamic: Vec<_> =
        dynamic.iter().filter(|entry| entry.source as i8 == 2).map(|entry| entry.name).collect();
    assert_eq!(dynamic, ["num.replica.fetchers"]);
}
