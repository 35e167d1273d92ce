//! The named limits of this crate.

/// The maximum SCRAM iteration count that a client accepts from a broker, to bound its CPU time.
pub const SCRAM_ITERATIONS_MAX: u32 = 1_000_000;
/// The maximum size of a SCRAM message from a client.
pub const SCRAM_MESSAGE_BYTES_MAX: usize = 2 << 10;

/// The maximum heap memory for the arrays of one decoded message.
///
/// The remaining frame bytes already bound an array's length. This limit also bounds the amplification by
/// large elements: a 100 MiB frame of one-byte strings would otherwise become gigabytes of string handles.
pub const MESSAGE_HEAP_BYTES_MAX: usize = 64 << 20;

/// The amount charged to the heap limit for each tagged field. Without it, a frame of empty tagged fields
/// could take a long time to skip.
pub const TAGGED_FIELD_BYTES: usize = 64;

/// The maximum length of a string. Kafka encodes it as an int16, and the compact encoding has the same limit.
pub const STRING_BYTES_MAX: usize = i16::MAX as usize;

/// The size from which a bytes field is sent by reference. Smaller fields are cheaper to copy.
pub const ZERO_COPY_BYTES_MIN: usize = 4096;

/// The size of the smallest record: length, attributes, both deltas, a null key, a null value and no headers.
pub const RECORD_BYTES_MIN: usize = 7;

/// The maximum plausible number of records per compressed byte. zstd fits about two minimal records into a
/// byte.
pub const RECORDS_PER_COMPRESSED_BYTE_MAX: usize = 64;

/// The maximum number of invalid records reported per batch. Kafka reports all of them.
pub const RECORD_ERRORS_MAX: usize = 100;

/// The output bytes produced per step by the streaming codecs (gzip and zstd).
pub const OUTPUT_CHUNK_BYTES: usize = 16 * 1024;

/// The input bytes given to a streaming codec per step. This bounds a step that produces no output.
pub const INPUT_CHUNK_BYTES: usize = 4 * 1024;

/// The minimum work charged per compressed input byte, in units of output bytes.
///
/// Normal input either expands more than this or decodes quickly. Crafted gzip and zstd blocks that contain
/// only tables take 40 times as long per byte as output does.
pub const WORK_PER_INPUT_BYTE: usize = 4;

/// The maximum decompressed size of a zstd block (RFC 8878).
pub const ZSTD_BLOCK_BYTES_MAX: usize = 128 * 1024;

/// The largest snappy or LZ4 block that is decompressed in one call. Larger blocks are decompressed
/// incrementally.
///
/// Clients write blocks of 32 or 64 KiB, except those that write one block per batch.
pub const ONE_SHOT_BLOCK_BYTES_MAX: usize = 256 * 1024;

/// The output bytes produced per step when a block is decompressed incrementally.
pub const BLOCK_CHUNK_BYTES: usize = 64 * 1024;

/// The base-2 logarithm of the largest accepted zstd window. It matches `--ultra -22` and Java's default
/// limit.
pub const ZSTD_WINDOW_LOG_MAX: u32 = 27;

/// The largest zstd context that a thread caches for reuse. Java's level 3 needs 2 MiB.
pub const ZSTD_CACHED_CONTEXT_BYTES_MAX: usize = 4 << 20;

/// How much of a large zstd context may be filled. The context is freed in one call, which costs the kernel
/// 0.15 ms per MiB.
///
/// A caller that limits how many streams may exceed some output size below this value thereby also limits the
/// number of open [large-window frames](ZSTD_LARGE_WINDOW_OUTPUT_BYTES_MAX).
pub const ZSTD_WINDOW_FILL_BYTES_MAX: usize = 2 << 20;

/// The largest output limit for which a large-window zstd frame is decompressed into a single buffer. It
/// equals the largest window.
pub const ZSTD_LARGE_WINDOW_OUTPUT_BYTES_MAX: usize = 1 << ZSTD_WINDOW_LOG_MAX;

/// The highest gzip level used. At level 9, a few KiB of random two-symbol data stall a core for tens of
/// milliseconds.
pub const GZIP_LEVEL_MAX: u32 = 6;

/// The lowest zstd level that, without limits, may take milliseconds per block and tens of MiB for its
/// tables.
pub const ZSTD_SLOW_LEVEL: i32 = 4;

/// The highest zstd level used. Level 19 stalls a core for 8 ms per block and takes 19 times as long for 2%
/// smaller output.
pub const ZSTD_LEVEL_MAX: i32 = 12;

/// The zstd block size from [`ZSTD_SLOW_LEVEL`] upward. Lower levels use blocks of up to 128 KiB.
pub const ZSTD_SLOW_BLOCK_BYTES: usize = 16 << 10;

/// The base-2 logarithm of the zstd window from [`ZSTD_SLOW_LEVEL`] upward. It covers a typical batch.
pub const ZSTD_SLOW_WINDOW_LOG: u32 = 20;

/// The base-2 logarithm of the zstd table size from [`ZSTD_SLOW_LEVEL`] upward. This gives two tables of at
/// most 1 MiB, which are cleared for each batch. The defaults reach 0.7 GiB.
pub const ZSTD_TABLE_LOG_MAX: u32 = 18;

/// The minimum work charged for a record, or for a field that is parsed separately. Small records cost more
/// than their size suggests.
pub const RECORD_WORK_BYTES: usize = 64;

/// The maximum number of record headers parsed in one step.
pub const HEADERS_PER_STEP_MAX: u32 = 1024;

/// The record bytes compressed per step when a batch is rewritten. gzip takes up to 0.2 ms for this much.
pub const REWRITE_COMPRESSED_STEP_BYTES: usize = 4 << 10;

/// The zstd block size when a batch is rewritten. A 128 KiB block would take a millisecond.
pub const REWRITE_ZSTD_BLOCK_BYTES: usize = 32 << 10;

/// The base-2 logarithm of the size of zstd's two tables when a batch is rewritten. They are allocated and
/// cleared in one step for each batch.
pub const REWRITE_ZSTD_TABLE_LOG: u32 = 15;

/// The record bytes buffered before a rewrite starts compressing. For a smaller batch, the codec learns the
/// total size in advance.
pub const REWRITE_BUFFER_BYTES: usize = 256 << 10;
