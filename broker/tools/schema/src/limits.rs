//! The limits on decoding. A record that exceeds one is reported as undecodable.

use std::time::Duration;

/// The maximum size of the JSON text of one key or value.
pub(crate) const JSON_BYTES_MAX: usize = 8 << 20;
/// The size of the JSON text that even an empty payload may produce.
pub(crate) const JSON_BYTES_BASE: usize = 64 << 10;
/// The further bytes of JSON that each payload byte may produce. A few bytes of Avro can encode billions of nulls.
pub(crate) const JSON_BYTES_PER_PAYLOAD_BYTE: usize = 256;
/// The maximum nesting of Protobuf messages, which is also the default of Google's libraries.
pub(crate) const PROTOBUF_DEPTH_MAX: usize = 100;
/// The maximum estimated memory of a parsed Protobuf message.
pub(crate) const PROTOBUF_MEMORY_BYTES_MAX: usize = 96 << 20;
/// The maximum nesting of an Avro value. A union counts as two levels.
pub(crate) const AVRO_DEPTH_MAX: usize = 300;
/// The maximum size of a decimal's unscaled value. Formatting it takes quadratic time.
pub(crate) const DECIMAL_BYTES_MAX: usize = 128;
/// The maximum magnitude of a decimal's scale.
pub(crate) const DECIMAL_SCALE_MAX: u64 = 1000;
/// The maximum size of a schema together with all schemas that it references.
pub(crate) const SCHEMA_BYTES_MAX: usize = 4 << 20;
/// The maximum number of direct and indirect references of a schema.
pub(crate) const REFERENCES_MAX: usize = 256;
/// The number of cached schemas and failed lookups at which the cache is emptied.
pub(crate) const CACHED_SCHEMAS_MAX: usize = 512;
/// The total source size of the cached schemas at which the cache is emptied.
pub(crate) const CACHED_BYTES_MAX: usize = 8 << 20;
/// How long the lookup of a missing or invalid schema is cached. The entry expires because the registry node that
/// responded may have been lagging behind the others.
pub(crate) const FAILED_LOOKUP_LIFETIME: Duration = Duration::from_secs(10);
