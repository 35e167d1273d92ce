//! Converts Protobuf messages to JSON.
//!
//! `protox` compiles the schema, and `prost-reflect` parses the payload. The output follows Protobuf's JSON mapping,
//! with the declared field names and with default values. The library's serializer is used only for well-known types,
//! because it fails on an `Any` of an unknown type, and recurses without a limit on nested ones.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost_reflect::bytes::Bytes;
use prost_reflect::prost::Message as _;
use prost_reflect::prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::prost_types::FileDescriptorProto;
use prost_reflect::{
    DynamicMessage, FileDescriptor, Kind, MapKey, MessageDescriptor, ReflectMessage as _, Value,
};
use protox::Compiler;
use protox::file::{File, FileResolver, GoogleFileResolver};

use crate::error::{Error, undecodable};
use crate::implicit_imports;
use crate::json::{self, JsonWriter};
use crate::limits::{PROTOBUF_DEPTH_MAX, PROTOBUF_MEMORY_BYTES_MAX};
use crate::registry::Source;

/// The file name under which a registered schema is compiled.
const MAIN_FILE: &str = "registered-schema.proto";
/// The files in `google/protobuf/` whose types have a JSON form of their own, apart from `Any`.
const WELL_KNOWN_FILES: [&str; 5] =
    ["duration.proto", "field_mask.proto", "struct.proto", "timestamp.proto", "wrappers.proto"];
/// The estimated memory of a parsed message without its fields, which is mostly one B-tree node.
const MESSAGE_BYTES: usize = 768;
/// The estimated memory of a parsed field without its contents.
const FIELD_BYTES: usize = 256;

/// A compiled `.proto` file.
pub(crate) struct ProtobufSchema {
    file: FileDescriptor,
    /// Whether the schema spells out the entry types of its maps, as one that was generated from a descriptor does.
    declares_map_entries: bool,
}

impl ProtobufSchema {
    pub(crate) fn parse(source: Source) -> Result<Self, Error> {
        let declares_map_entries =
            source.text.contains("option map_entry") || BASE64_STANDARD.decode(&source.text).is_ok();
        let mut files = source.references;
        files.insert(MAIN_FILE.to_owned(), source.text);
        let mut compiler = Compiler::with_file_resolver(Resolver(files));
        compiler.open_file(MAIN_FILE).map_err(undecodable)?;
        let file = compiler.descriptor_pool().get_file_by_name(MAIN_FILE);
        file.map(|file| Self { file, declares_map_entries })
            .ok_or_else(|| undecodable("the schema was not compiled"))
    }

    /// Consumes the message indexes at the start of `bytes`, and returns the message type that they select. They are
    /// zigzag varints: a count, and then a position at each level of nesting. A count of 0 selects the first message.
    pub(crate) fn select(&self, bytes: &mut &[u8]) -> Result<MessageDescriptor, Error> {
        let mut next = || decode_varint(bytes).ok().filter(|n| n.is_multiple_of(2)).map(|n| (n / 2) as usize);
        let selected = next().and_then(|count| {
            let outermost = self.file.messages().nth(if count == 0 { 0 } else { next()? })?;
            // Serializers that work from a descriptor count the entry types of maps, and the others do not.
            (1..count).try_fold(outermost, |outer, _| {
                let index = next()?;
                let is_declared =
                    |child: &MessageDescriptor| self.declares_map_entries || !child.is_map_entry();
                let declared = outer.child_messages().filter(is_declared).nth(index);
                declared.or_else(|| outer.child_messages().nth(index))
            })
        });
        selected.ok_or_else(|| undecodable("the message indexes select no message of the schema"))
    }
}

/// Converts a serialized message to JSON.
pub(crate) fn to_json(descriptor: MessageDescriptor, payload: &[u8]) -> Result<String, Error> {
    let mut converter = Converter { out: JsonWriter::for_payload(payload), memory_bytes: 0 };
    let message = converter.parse(descriptor, Bytes::copy_from_slice(payload), 0)?;
    converter.write_message(&message, 0)?;
    converter.out.finish()
}

/// Supplies imports from a schema's references and the built-in files, and never from the file system.
struct Resolver(BTreeMap<String, String>);

impl FileResolver for Resolver {
    fn open_file(&self, name: &str) -> Result<File, protox::Error> {
        if let Ok(file) = GoogleFileResolver::new().open_file(name) {
            return Ok(file);
        }
        let text = self.0.get(name).cloned().or_else(|| implicit_imports::source(name));
        let text = text.ok_or_else(|| protox::Error::file_not_found(name))?;
        // Some clients register a serialized descriptor, which some registries return unchanged.
        let Ok(serialized) = BASE64_STANDARD.decode(&text) else { return File::from_source(name, &text) };
        let file = FileDescriptorProto::decode(&serialized[..]).map_err(protox::Error::new)?;
        Ok(FileDescriptorProto { name: Some(name.to_owned()), ..file }.into())
    }
}

struct Converter {
    out: JsonWriter,
    /// The estimated memory of all messages that were parsed for this payload.
    memory_bytes: usize,
}

impl Converter {
    fn parse(
        &mut self,
        descriptor: MessageDescriptor,
        bytes: Bytes,
        depth: usize,
    ) -> Result<DynamicMessage, Error> {
        self.measure(Some(&descriptor), &mut &bytes[..], depth)?;
        DynamicMessage::decode(descriptor, bytes).map_err(undecodable)
    }

    /// Consumes a message or a group, and fails if parsing it would exceed a limit. A parsed message can be several
    /// hundred times as large as its encoding.
    fn measure(
        &mut self,
        descriptor: Option<&MessageDescriptor>,
        bytes: &mut &[u8],
        depth: usize,
    ) -> Result<(), Error> {
        if depth >= PROTOBUF_DEPTH_MAX {
            return Err(undecodable(format!("messages are nested more than {PROTOBUF_DEPTH_MAX} deep")));
        }
        self.memory_bytes += MESSAGE_BYTES;
        while !bytes.is_empty() {
            let (number, wire_type) = decode_key(bytes).map_err(undecodable)?;
            let kind = descriptor.and_then(|message| match message.get_field(number) {
                Some(field) => Some(field.kind()),
                None => message.get_extension(number).map(|extension| extension.kind()),
            });
            let length = match wire_type {
                WireType::Varint => decode_varint(bytes).map(|_| 0).map_err(undecodable)?,
                WireType::ThirtyTwoBit => 4,
                WireType::SixtyFourBit => 8,
                WireType::LengthDelimited => decode_varint(bytes).map_err(undecodable)? as usize,
                WireType::StartGroup => {
                    self.measure(kind.as_ref().and_then(Kind::as_message), bytes, depth + 1)?;
                    0
                }
                WireType::EndGroup => return Ok(()),
            };
            let mut contents =
                bytes.split_off(..length).ok_or_else(|| undecodable("the message is truncated"))?;
            match kind.filter(|_| wire_type == WireType::LengthDelimited) {
                Some(Kind::Message(nested)) => self.measure(Some(&nested), &mut contents, depth + 1)?,
                None | Some(Kind::String | Kind::Bytes) => self.memory_bytes += length,
                Some(_packed) => self.memory_bytes += length * size_of::<Value>(),
            }
            self.memory_bytes += FIELD_BYTES;
            if self.memory_bytes > PROTOBUF_MEMORY_BYTES_MAX {
                return Err(undecodable("the message has too many fields to decode"));
            }
        }
        Ok(())
    }

    fn write_message(&mut self, message: &DynamicMessage, depth: usize) -> Result<(), Error> {
        let descriptor = message.descriptor();
        if is_well_known(&descriptor) {
            return self.out.value(message);
        }
        if let Some(text) = confluent_decimal(message) {
            return self.out.value(text);
        }
        self.out.open(b'{')?;
        if is_any(&descriptor) {
            self.write_any(message, depth)?;
        } else {
            self.write_fields(message, depth)?;
        }
        self.out.close(b'}')
    }

    fn write_fields(&mut self, message: &DynamicMessage, depth: usize) -> Result<(), Error> {
        for field in message.descriptor().fields() {
            if !field.supports_presence() || message.has_field(&field) {
                self.out.key(field.name())?;
                self.write_value(&message.get_field(&field), &field.kind(), depth)?;
            }
        }
        message.extensions().try_for_each(|(extension, value)| {
            self.out.key(extension.json_name())?;
            self.write_value(value, &extension.kind(), depth)
        })
    }

    /// Writes the fields of an `Any`. If the schema lacks its type, the contents stay in Base64.
    fn write_any(&mut self, any: &DynamicMessage, depth: usize) -> Result<(), Error> {
        let (url, bytes) = (any.get_field_by_name("type_url"), any.get_field_by_name("value"));
        let url = url.as_deref().and_then(Value::as_str).unwrap_or_default();
        let bytes = bytes.as_deref().and_then(Value::as_bytes).cloned().unwrap_or_default();
        self.out.key("@type")?;
        self.out.value(url)?;
        let name = url.rsplit('/').next().unwrap_or_default();
        let Some(descriptor) = any.descriptor().parent_pool().get_message_by_name(name) else {
            self.out.key("value")?;
            return self.out.bytes(&bytes);
        };
        let contents = self.parse(descriptor.clone(), bytes, depth + 1)?;
        if is_well_known(&descriptor) || is_any(&descriptor) {
            self.out.key("value")?;
            return self.write_message(&contents, depth + 1);
        }
        self.write_fields(&contents, depth + 1)
    }

    fn write_value(&mut self, value: &Value, kind: &Kind, depth: usize) -> Result<(), Error> {
        match value {
            Value::Bool(value) => self.out.value(value),
            Value::I32(value) => self.out.value(value),
            Value::U32(value) => self.out.value(value),
            Value::I64(value) => self.out.value(value.to_string()),
            Value::U64(value) => self.out.value(value.to_string()),
            Value::F32(value) => self.out.float(*value),
            Value::F64(value) => self.out.float(*value),
            Value::String(value) => self.out.value(value),
            Value::Bytes(value) => self.out.bytes(value),
            Value::EnumNumber(number) => match kind.as_enum().and_then(|values| values.get_value(*number)) {
                Some(known) => self.out.value(known.name()),
                None => self.out.value(number),
            },
            Value::Message(message) => self.write_message(message, depth + 1),
            Value::List(items) => {
                self.out.open(b'[')?;
                items.iter().try_for_each(|item| self.write_value(item, kind, depth))?;
                self.out.close(b']')
            }
            Value::Map(entries) => {
                let field = kind.as_message().and_then(|entry| entry.get_field_by_name("value"));
                let kind = field.ok_or_else(|| undecodable("a map has no value type"))?.kind();
                self.out.open(b'{')?;
                for (key, value) in entries.iter().collect::<BTreeMap<_, _>>() {
                    self.out.key(&key_text(key))?;
                    self.write_value(value, &kind, depth)?;
                }
                self.out.close(b'}')
            }
        }
    }
}

fn is_well_known(descriptor: &MessageDescriptor) -> bool {
    let file = descriptor.parent_file();
    file.name().strip_prefix("google/protobuf/").is_some_and(|name| WELL_KNOWN_FILES.contains(&name))
}

fn is_any(descriptor: &MessageDescriptor) -> bool {
    descriptor.full_name() == "google.protobuf.Any"
}

/// Formats a `confluent.type.Decimal`, the type that Kafka Connect uses for decimals. Returns `None` for other messages
/// and for decimals that exceed the limits.
fn confluent_decimal(message: &DynamicMessage) -> Option<String> {
    if message.descriptor().full_name() != "confluent.type.Decimal" {
        return None;
    }
    let scale = message.get_field_by_name("scale")?.as_i32()?;
    json::decimal(message.get_field_by_name("value")?.as_bytes()?, scale.into())
}

fn key_text(key: &MapKey) -> String {
    match key {
        MapKey::Bool(key) => key.to_string(),
        MapKey::I32(key) => key.to_string(),
        MapKey::I64(key) => key.to_string(),
        MapKey::U32(key) => key.to_string(),
        MapKey::U64(key) => key.to_string(),
        MapKey::String(key) => key.clone(),
    }
}
