//! Converts Avro's binary encoding to JSON.
//!
//! The output is meant for people and for `jq`, so it is not Avro's own JSON encoding: a union is just its value,
//! bytes are Base64, and logical types are strings.
//!
//! `serde_avro_fast` reads the payload, while a visitor tracks the current schema node to format logical types. The
//! library does not report which branch of a union it has decoded. The library is therefore given a copy of the schema
//! in which each branch is wrapped in a record, whose only field has the branch's node index as its name. A record adds
//! no bytes to the encoding.

use std::collections::BTreeSet;
use std::fmt;
use std::io::BufRead as _;

use jiff::SignedDuration;
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_avro_fast::Schema;
use serde_avro_fast::de::read::SliceRead;
use serde_avro_fast::de::{DeserializerConfig, DeserializerState};
use serde_avro_fast::schema::{LogicalType, Name, Record, RecordField, RegularType, SchemaKey, SchemaMut};
use serde_json::Value;

use crate::error::{Error, undecodable};
use crate::json::{self, JsonWriter};
use crate::limits::AVRO_DEPTH_MAX;
use crate::registry::Source;

const NANOS_PER_DAY: i128 = 86_400_000_000_000;

/// A parsed Avro schema.
pub(crate) struct AvroSchema {
    declared: SchemaMut,
    /// The schema with tagged union branches and without logical types.
    tagged: Schema,
}

impl AvroSchema {
    pub(crate) fn parse(source: &Source) -> Result<Self, Error> {
        let main = normalized(&source.text)?;
        let references: BTreeSet<_> =
            source.references.values().map(|text| normalized(text)).collect::<Result<_, _>>()?;
        // Some clients register a schema that both references and repeats a definition.
        let declared = main.parse::<SchemaMut>().or_else(|_| SchemaMut::from_schemata(&main, &references));
        let declared = declared.map_err(undecodable)?;
        Ok(Self { tagged: tag_unions(&declared).freeze().map_err(undecodable)?, declared })
    }

    pub(crate) fn to_json(&self, payload: &[u8]) -> Result<String, Error> {
        let mut out = JsonWriter::for_payload(payload);
        let root = self.declared.root();
        if matches!(root.type_, RegularType::Bytes) && root.logical_type.is_none() {
            // Confluent's serializers omit the length if the whole schema is `bytes`.
            out.bytes(payload)?;
            return out.finish();
        }
        let mut config = DeserializerConfig::new(&self.tagged);
        config.allowed_depth = AVRO_DEPTH_MAX;
        let mut state = DeserializerState::with_config(SliceRead::new(payload), config);
        let datum = Datum { schema: &self.declared, node: SchemaKey::root(), out: &mut out };
        datum.deserialize(state.deserializer()).map_err(undecodable)?;
        if !state.into_reader().fill_buf().map_err(undecodable)?.is_empty() {
            return Err(undecodable("the payload continues after the end of the value"));
        }
        out.finish()
    }
}

fn normalized(text: &str) -> Result<String, Error> {
    let mut schema = serde_json::from_str(text).map_err(undecodable)?;
    normalize(&mut schema);
    Ok(schema.to_string())
}

/// Rewrites schema syntax that the Java Avro parser accepts and `serde_avro_fast` rejects.
fn normalize(schema: &mut Value) {
    if let Value::Array(branches) = schema {
        branches.iter_mut().for_each(normalize);
    }
    if !schema.is_object() {
        return;
    }
    if schema["logicalType"] == "decimal" {
        for name in ["scale", "precision"] {
            schema[name] = schema[name].as_u64().unwrap_or(0).into();
        }
    }
    match schema["type"].as_str().unwrap_or_default() {
        "record" | "error" => {
            schema["type"] = "record".into();
            let fields = schema["fields"].as_array_mut().into_iter().flatten();
            fields.filter_map(|field| field.get_mut("type")).for_each(normalize);
            return;
        }
        "enum" | "fixed" => return,
        "array" => normalize(&mut schema["items"]),
        "map" => normalize(&mut schema["values"]),
        "null" | "boolean" | "int" | "long" | "float" | "double" | "bytes" | "string" => {}
        _ => {
            *schema = schema["type"].take();
            return normalize(schema);
        }
    }
    // On an unnamed type, `name` is only an annotation, and need not be unique.
    if let Value::Object(attributes) = schema {
        attributes.remove("name");
    }
}

fn tag_unions(declared: &SchemaMut) -> SchemaMut {
    let (mut nodes, mut wrappers) = (declared.nodes().to_vec(), Vec::new());
    for node in &mut nodes {
        node.logical_type = None;
        let RegularType::Union(union) = &mut node.type_ else { continue };
        for branch in &mut union.variants {
            let index = declared.nodes().len() + wrappers.len();
            let name = Name::from_fully_qualified_name(format!("corelane.Branch{index}"));
            wrappers
                .push(Record::new(name, vec![RecordField::new(branch.idx().to_string(), *branch)]).into());
            *branch = SchemaKey::from_idx(index);
        }
    }
    nodes.append(&mut wrappers);
    SchemaMut::from_nodes(nodes)
}

/// Writes one value, whose type is `node`.
struct Datum<'a> {
    schema: &'a SchemaMut,
    node: SchemaKey,
    out: &'a mut JsonWriter,
}

impl Datum<'_> {
    fn child(&mut self, node: SchemaKey) -> Datum<'_> {
        Datum { schema: self.schema, node, out: self.out }
    }

    fn logical_type(&self) -> Option<&LogicalType> {
        self.schema[self.node].logical_type.as_ref()
    }
}

impl<'de> DeserializeSeed<'de> for Datum<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Datum<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value of the declared type")
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        self.out.value(()).map_err(E::custom)
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<(), E> {
        self.out.value(value).map_err(E::custom)
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<(), E> {
        match self.logical_type().and_then(|logical| format_time(logical.as_str(), value)) {
            Some(text) => self.out.value(text).map_err(E::custom),
            None => self.out.value(value).map_err(E::custom),
        }
    }

    fn visit_f32<E: de::Error>(self, value: f32) -> Result<(), E> {
        self.out.float(value).map_err(E::custom)
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<(), E> {
        self.out.float(value).map_err(E::custom)
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<(), E> {
        self.out.value(value).map_err(E::custom)
    }

    fn visit_bytes<E: de::Error>(self, value: &[u8]) -> Result<(), E> {
        match self.logical_type().and_then(|logical| format_bytes(logical, value)) {
            Some(text) => self.out.value(text).map_err(E::custom),
            None => self.out.bytes(value).map_err(E::custom),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<(), A::Error> {
        let schema = self.schema;
        let RegularType::Array(array) = &schema[self.node].type_ else {
            return Err(de::Error::invalid_type(de::Unexpected::Seq, &self));
        };
        self.out.open(b'[').map_err(de::Error::custom)?;
        while items.next_element_seed(self.child(array.items))?.is_some() {}
        self.out.close(b']').map_err(de::Error::custom)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<(), A::Error> {
        let schema = self.schema;
        match &schema[self.node].type_ {
            RegularType::Union(_) => {
                let branch = entries.next_key::<String>()?.unwrap_or_default();
                let branch = SchemaKey::from_idx(branch.parse().map_err(de::Error::custom)?);
                return entries.next_value_seed(self.child(branch));
            }
            RegularType::Record(record) => {
                self.out.open(b'{').map_err(de::Error::custom)?;
                for field in &record.fields {
                    entries.next_key::<IgnoredAny>()?;
                    self.out.key(&field.name).map_err(de::Error::custom)?;
                    entries.next_value_seed(self.child(field.type_))?;
                }
            }
            RegularType::Map(map) => {
                self.out.open(b'{').map_err(de::Error::custom)?;
                while let Some(key) = entries.next_key::<String>()? {
                    self.out.key(&key).map_err(de::Error::custom)?;
                    entries.next_value_seed(self.child(map.values))?;
                }
            }
            _ => return Err(de::Error::invalid_type(de::Unexpected::Map, &self)),
        }
        self.out.close(b'}').map_err(de::Error::custom)
    }
}

/// Formats a date or time in ISO 8601. Returns `None` for other logical types and for values that are out of range.
fn format_time(logical_type: &str, value: i64) -> Option<String> {
    let (kind, unit_nanos) = match logical_type.rsplit_once('-') {
        Some((kind, "millis")) => (kind, 1_000_000),
        Some((kind, "micros")) => (kind, 1000),
        Some((kind, "nanos")) => (kind, 1),
        None if logical_type == "date" => ("date", NANOS_PER_DAY),
        _ => return None,
    };
    let nanos = i128::from(value) * unit_nanos;
    let epoch = jiff::civil::datetime(1970, 1, 1, 0, 0, 0, 0);
    let time = epoch.checked_add(SignedDuration::try_from_nanos_i128(nanos)?).ok()?;
    match kind {
        "date" => Some(time.date().to_string()),
        "time" if (0..NANOS_PER_DAY).contains(&nanos) => Some(time.time().to_string()),
        "timestamp" => Some(format!("{time}Z")),
        "local-timestamp" => Some(time.to_string()),
        _ => None,
    }
}

/// Formats a logical type that is based on `bytes` or `fixed`. Returns `None` if the type is unknown or does not fit.
fn format_bytes(logical_type: &LogicalType, bytes: &[u8]) -> Option<String> {
    match logical_type {
        LogicalType::Decimal(decimal) => json::decimal(bytes, decimal.scale.into()),
        LogicalType::Uuid => Some(json::uuid(bytes.try_into().ok()?)),
        LogicalType::Duration => {
            let (&[months, days, ms], []) = bytes.as_chunks::<4>() else { return None };
            let [months, days, ms] = [months, days, ms].map(u32::from_le_bytes);
            Some(format!("P{months}M{days}DT{}.{:03}S", ms / 1000, ms % 1000))
        }
        _ => None,
    }
}
