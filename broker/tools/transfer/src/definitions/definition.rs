//! One definition, and the conversions between its form in a file and the form that brokers and backups use.
//!
//! A file has units, readable AMQP tables and defaults, and separates namespaces from plain virtual hosts.

use std::fmt::Write as _;

use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use broker_client::units::{convert_setting, convert_unit, parse_rate};
use broker_config::{group_config, topic_config};
use broker_metadata::messaging::arguments::{QUEUE_TYPE, SOURCE};
use serde_json::{Map, Value, json};
use wire::amqp::{self, Table};
use wire_client::amqp_json;

use super::{schema, yaml};

/// The kinds, each with the fields that identify a definition. A definition may depend on those of earlier kinds.
const KINDS: [(&str, &[&str]); 18] = [
    ("broker_config", &["name"]),
    ("cluster_name", &[]),
    ("global_parameter", &["name"]),
    ("namespace", &["name"]),
    ("user", &["name"]),
    ("quota", &["name", "entity"]),
    ("topic", &["name"]),
    ("view", &["name"]),
    ("policy", &["name", "vhost"]),
    ("topic_permissions", &["user", "vhost"]),
    ("permissions", &["user", "vhost"]),
    ("exchange", &["name", "vhost"]),
    ("queue", &["name", "vhost"]),
    ("binding", &["source", "destination", "routing_key", "to_queue", "arguments", "vhost"]),
    ("mqtt_rule", &["name", "vhost"]),
    ("group_config", &["name"]),
    ("acl", &["principal", "permission", "operation", "resource", "name", "pattern", "host"]),
    ("grant", &["user", "kind", "name", "vhost"]),
];
/// The fields that hold an AMQP table.
const TABLES: [&str; 2] = ["arguments", "definition"];
/// The fields of a user that hold password hashes.
pub(super) const HASHES: [&str; 2] = ["scram", "password_hash"];
/// The setting that makes a virtual host a namespace.
const NAMESPACE_MARKER: &str = "namespace";
/// The fields of a namespace in a file, each with the prefix of the settings that it holds.
const NAMESPACE_SECTIONS: [(&str, &str); 2] =
    [("quotas", "namespace.quota."), ("defaults", "namespace.default.")];

/// Identifies a definition. Keys are ordered by dependency.
pub(super) type Key = (usize, String);

/// A definition as a broker has it, but with readable tables, and without the fields that its file leaves open.
#[derive(Clone)]
pub(super) struct Definition {
    /// The position in [`KINDS`].
    rank: usize,
    pub(super) fields: Map<String, Value>,
    /// The line in the file, or 0 for a definition of the cluster.
    pub(super) line: usize,
}

impl Definition {
    /// Converts a definition that a broker has exported. Returns `None` for an unknown kind.
    pub(super) fn from_broker(definition: Value) -> Option<Self> {
        let (kind, fields) = split(definition)?;
        let mut definition = Self { rank: rank_of(&kind)?, fields, line: 0 };
        definition.decode_tables();
        if let Some(rate) = definition.fields.get("value").and_then(Value::as_f64) {
            definition.fields.insert("value".to_owned(), number(rate));
        }
        Some(definition)
    }

    /// Converts a definition that conforms to the schema. In format 1, `*` is not the default entity of a quota, and a
    /// namespace without its marker is a virtual host.
    pub(super) fn from_file(definition: Value, format: u64, line: usize) -> Result<Self, String> {
        let (kind, fields) = split(definition).unwrap_or_default();
        let rank = rank_of(if kind == "vhost" { "namespace" } else { &kind });
        let mut it = Self { rank: rank.ok_or("the kind is unknown")?, fields, line };
        it.decode_tables();
        match it.kind() {
            "topic" | "view" => convert_settings(it.fields.get_mut("configs"), topic_config::find),
            "group_config" => convert_settings(it.fields.get_mut("configs"), group_config::find),
            "broker_config" => {
                let value = setting(it.text("name"), it.text("value"), broker_config::find);
                it.fields.insert("value".to_owned(), value);
            }
            "global_parameter" if serde_json::from_str::<Value>(it.text("value")).is_err() => {
                return Err("the value must be JSON text".to_owned());
            }
            "namespace" => it.merge_sections(kind == "namespace" && format > 1)?,
            "quota" => it.convert_quota(format)?,
            "grant" if ["queue", "exchange", "mqtt-topic"].contains(&it.text("kind")) => {
                it.fields.entry("vhost").or_insert_with(|| "/".into());
            }
            "grant" if it.fields.contains_key("vhost") => {
                return Err(format!("a {} has no vhost", it.text("kind")));
            }
            "queue" | "policy" => it.convert_limits()?,
            _ => {}
        }
        for members in TABLES.iter().filter_map(|name| it.field(name).as_object()) {
            amqp_json::from_json(members)?;
        }
        Ok(it)
    }

    pub(super) fn kind(&self) -> &'static str {
        KINDS[self.rank].0
    }

    pub(super) fn identity(&self) -> &'static [&'static str] {
        KINDS[self.rank].1
    }

    pub(super) fn field(&self, name: &str) -> &Value {
        self.fields.get(name).unwrap_or(&Value::Null)
    }

    pub(super) fn text(&self, name: &str) -> &str {
        self.field(name).as_str().unwrap_or_default()
    }

    pub(super) fn key(&self) -> Key {
        // A DENY is created before the rights that it narrows, and deleted after them.
        let rank = if self.field("permission") == "Deny" { 0 } else { self.rank };
        key(rank, &mut self.identity().iter().map(|name| self.field(name)))
    }

    /// Returns the keys of the definitions whose deletion would delete this one too.
    pub(super) fn dependencies(&self) -> Vec<Key> {
        let key =
            |kind, values: &[&Value]| key(rank_of(kind).unwrap_or_default(), &mut values.iter().copied());
        let vhost = self.field("vhost");
        let principal =
            self.text("principal").strip_prefix("User:").filter(|_| self.field("permission") == "Allow");
        let destination = if self.field("to_queue") == true { "queue" } else { "exchange" };
        vec![
            key("namespace", &[vhost]),
            key("user", &[self.field("user")]),
            key("user", &[&self.field("entity")["user"]]),
            key("user", &[&Value::from(principal)]),
            key("topic", &[&self.field("arguments")[SOURCE]]),
            key("exchange", &[self.field("source"), vhost]),
            key(destination, &[self.field("destination"), vhost]),
        ]
    }

    /// Names the definition in a message, as in `queue mail vhost=acme`.
    pub(super) fn label(&self) -> String {
        let (kind, fields) = self.to_file();
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), yaml::scalar);
        let parts = self.identity().iter().enumerate().filter_map(|(index, name)| {
            let value = text(fields.get(*name)?);
            Some(if index == 0 { value } else { format!("{name}={value}") })
        });
        [kind.to_owned()].into_iter().chain(parts).collect::<Vec<_>>().join(" ")
    }

    /// Returns the form for a request. Placeholders stand for the fields that are left open.
    pub(super) fn to_broker(&self) -> Result<Value, String> {
        let mut fields = self.fields.clone();
        for name in TABLES {
            if let Some(Value::Object(members)) = self.fields.get(name) {
                let encoded = amqp_json::from_json(members)?.to_bytes();
                fields.insert(name.to_owned(), BASE64.encode(encoded).into());
            }
        }
        let placeholders = match self.kind() {
            "topic" => vec![("partitions", json!(-1)), ("replication_factor", json!(-1))],
            "queue" => vec![("kind", json!(""))],
            "namespace" => vec![("prefix", json!(""))],
            _ => Vec::new(),
        };
        for (name, placeholder) in placeholders {
            fields.entry(name).or_insert(placeholder);
        }
        fields.remove("password");
        Ok(Value::from_iter([(self.kind(), fields)]))
    }

    /// Returns the kind and the fields in a file. Fields with their default value are omitted.
    pub(super) fn to_file(&self) -> (&'static str, Map<String, Value>) {
        let (mut kind, mut fields) = (self.kind(), self.fields.clone());
        fields.retain(|_, value| !value.is_null());
        if let Some(Value::Object(entity)) = fields.get_mut("entity") {
            for name in entity.values_mut() {
                if name.is_null() || *name == "*" {
                    *name = if name.is_null() { "*" } else { r"\*" }.into();
                }
            }
        }
        if let Some(Value::Object(mut settings)) = fields.remove("settings") {
            if settings.remove(NAMESPACE_MARKER).is_none() {
                kind = "vhost";
            }
            for (section, prefix) in NAMESPACE_SECTIONS {
                let members =
                    settings.iter().filter_map(|(name, it)| Some((name.strip_prefix(prefix)?, it.clone())));
                let members: Value = members.collect();
                settings.retain(|name, _| !name.starts_with(prefix));
                fields.extend((members != json!({})).then(|| (section.to_owned(), members)));
            }
            fields.insert("settings".to_owned(), settings.into());
        }
        schema::remove_defaults(kind, &mut fields);
        (kind, fields)
    }

    /// Replaces each table in base64 by an object, unless that would change its meaning.
    fn decode_tables(&mut self) {
        for name in TABLES {
            let encoded = self.field(name).as_str().and_then(|text| BASE64.decode(text).ok());
            if let Some(table) = encoded.and_then(|bytes| Table::decode(&bytes).ok()).filter(fits_json) {
                self.fields.insert(name.to_owned(), amqp_json::to_json(&table));
            }
        }
    }

    /// Moves the quotas and defaults of a namespace to its settings.
    fn merge_sections(&mut self, is_namespace: bool) -> Result<(), String> {
        convert_settings(self.fields.get_mut("defaults"), topic_config::find);
        let mut merged = Map::from_iter(is_namespace.then(|| (NAMESPACE_MARKER.to_owned(), "true".into())));
        for (section, prefix) in [("settings", "")].into_iter().chain(NAMESPACE_SECTIONS) {
            let Some(Value::Object(members)) = self.fields.remove(section) else { continue };
            for (name, value) in members {
                let text = value.as_str().unwrap_or_default();
                let value = match section {
                    "quotas" if text == "unlimited" => continue,
                    "settings" if text.is_empty() => continue,
                    "quotas" if name == "max_partitions" => {
                        let count = text.parse::<u64>().ok().filter(|count| *count > 0);
                        count.ok_or("max_partitions must be a positive number")?.to_string().into()
                    }
                    "quotas" => match parse_rate(text) {
                        Ok(bytes) => text.parse().unwrap_or(bytes as u64).to_string().into(),
                        Err(_) => {
                            return Err(format!("{name} must be an amount such as 500000, 10MB or 1GiB"));
                        }
                    },
                    _ => value,
                };
                merged.insert(format!("{prefix}{name}"), value);
            }
        }
        self.fields.insert("settings".to_owned(), merged.into());
        Ok(())
    }

    fn convert_quota(&mut self, format: u64) -> Result<(), String> {
        let rate = if self.text("name").ends_with("_byte_rate") {
            parse_rate(self.text("value"))?
        } else {
            self.text("value").parse().map_err(|_| "the value must be a number")?
        };
        if !rate.is_finite() {
            return Err("the value must be finite".to_owned());
        }
        self.fields.insert("value".to_owned(), number(rate));
        for name in members_mut(self.fields.get_mut("entity")).map(|(_, name)| name).filter(|_| format > 1) {
            if *name == "*" || *name == r"\*" {
                *name = if *name == "*" { Value::Null } else { "*".into() };
            }
        }
        Ok(())
    }

    /// Converts the units of the durations and sizes in a queue's arguments or a policy's definition.
    fn convert_limits(&mut self) -> Result<(), String> {
        if let Some(kind) = self.field("arguments").get(QUEUE_TYPE).filter(|kind| *kind != "undefined")
            && self.fields.get("kind").is_some_and(|stated| stated != kind)
        {
            return Err(format!("kind contradicts the argument {QUEUE_TYPE}"));
        }
        let table = if self.kind() == "queue" { "arguments" } else { "definition" };
        for (name, value) in members_mut(self.fields.get_mut(table)) {
            let unit = match name.rsplit('-').next() {
                Some("ttl" | "expires" | "timeout" | "delay") => "ms",
                Some("bytes") => "bytes",
                _ => continue,
            };
            let with_unit = value.as_str().filter(|text| text.ends_with(char::is_alphabetic));
            if let Some(number) = with_unit.and_then(|text| convert_unit(unit, text)) {
                *value = number.into();
            }
        }
        Ok(())
    }
}

type FindSetting = fn(&str) -> Option<&'static broker_config::definition::Definition>;

/// Returns the value of a setting as a broker stores it.
fn setting(name: &str, value: &str, find: FindSetting) -> Value {
    let value = convert_setting(name, value);
    find(name).map(|setting| setting.canonical(&value)).unwrap_or(value).into()
}

fn convert_settings(settings: Option<&mut Value>, find: FindSetting) {
    for (name, value) in members_mut(settings) {
        *value = setting(name, value.as_str().unwrap_or_default(), find);
    }
}

fn members_mut(object: Option<&mut Value>) -> impl Iterator<Item = (&String, &mut Value)> {
    object.and_then(Value::as_object_mut).into_iter().flatten()
}

/// Joins the values with a character that is below all those of JSON text, so that keys are ordered value by value.
fn key(rank: usize, values: &mut dyn Iterator<Item = &Value>) -> Key {
    let mut text = String::new();
    for value in values {
        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "{value}");
    }
    (rank, text)
}

fn rank_of(kind: &str) -> Option<usize> {
    KINDS.iter().position(|(name, _)| *name == kind)
}

/// Splits `{"kind": {fields}}`.
fn split(definition: Value) -> Option<(String, Map<String, Value>)> {
    let Value::Object(outer) = definition else { return None };
    let (kind, Value::Object(fields)) = outer.into_iter().next()? else { return None };
    Some((kind, fields))
}

fn number(value: f64) -> Value {
    if value.fract() == 0.0 && value.abs() < i64::MAX as f64 { (value as i64).into() } else { value.into() }
}

/// Returns whether JSON preserves a table, except for the order of its entries and the width of its integers.
fn fits_json(table: &Table) -> bool {
    fn fits(value: &amqp::Value) -> bool {
        use amqp::Value as V;
        match value {
            V::Float(_) | V::Decimal(..) | V::Bytes(_) | V::Timestamp(_) => false,
            V::Double(number) => number.is_finite(),
            V::String(_) => value.as_str().is_some(),
            V::Array(values) => values.iter().all(fits),
            V::Table(table) => fits_json(table),
            _ => true,
        }
    }
    let names: std::collections::BTreeSet<_> = table.0.iter().map(|(name, _)| name).collect();
    names.len() == table.0.len() && table.0.iter().all(|(_, value)| fits(value))
}
