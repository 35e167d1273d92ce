//! Named bounds of this crate.

/// Iterations of a SCRAM password hash that a broker may ask of a client; beyond that it would only waste its time.
pub const SCRAM_ITERATIONS_MAX: u32 = 1_000_000;
/// A client's message of SCRAM.
pub const SCRAM_MESSAGE_BYTES_MAX: usize = 2 << 10;

/// Heap that the arrays of one decoded message may take, in bytes.
///
/// An array's count is already bounded by the bytes that are left in the frame; this bounds the product of a large
/// frame and a large element (a 100 MiB frame of one-byte strings would otherwise become gigabytes of handles).
pub const MESSAGE_HEAP_BYTES_MAX: usize = 64 << 20;

/// What each tagged field of a message counts for among its arrays: a frame may be nothing but empty ones, which take their time to
/// be passed over.
pub const TAGGED_FIELD_BYTES: usize = 64;

/// Bytes of one string. A Kafka string's length is an int16, and its compact form keeps the same bound.
pub const STRING_BYTES_MAX: usize = i16::MAX as usize;

/// A field of bytes from this size on is woven into what is sent; a smaller one costs less when it is copied.
pub const WOVEN_BYTES_MIN: usize = 4096;

/// Bytes of the smallest record: its size, attributes, both deltas, the lengths of a key and a value that are null, no headers.
pub const RECORD_BYTES_MIN: usize = 7;

/// Records that a compressed byte is believed to hold. zstd gets two of the smallest into one.
pub const COMPRESSED_RECORDS_A_BYTE_MAX: usize = 64;

/// Faulty records of one batch that are told one by one; Kafka tells all of them.
pub const RECORD_ERRORS_MAX: usize = 100;

/// Bytes of output produced at a time by the codecs that have no blocks (gzip, zstd).
pub const DECOMPRESSED_PIECE_BYTES: usize = 16 * 1024;

/// Bytes of input that these get at a time: it may be long until something comes out.
pub const INPUT_PIECE_BYTES: usize = 4 * 1024;

/// Bytes of output that a byte of input counts for at least, when a walk is told how far to go. Honest input gives more, or is quick;
/// blocks of gzip and zstd that are nothing but tables take 40 times as long as output does.
pub const INPUT_BYTE_WORK: usize = 4;

/// The most that a block of zstd gives (RFC 8878).
pub const ZSTD_BLOCK_BYTES_MAX: usize = 128 * 1024;

/// A block of snappy or LZ4 that may become larger than this is decompressed in pieces, others in one go. Clients write blocks of
/// 32 or 64 KiB, but for those that write one block a batch.
pub const BLOCK_AT_ONCE_BYTES: usize = 256 * 1024;

/// Bytes of output of one such piece.
pub const BLOCK_PIECE_BYTES: usize = 64 * 1024;

/// The largest window of a zstd frame that is accepted, as a power of two: that of `--ultra -22`, and of Java's default.
pub const ZSTD_WINDOW_LOG_MAX: u32 = 27;

/// A zstd context that grew beyond this, for a frame of a large window, is not kept by its thread. Java's level 3 needs 2 MiB.
pub const ZSTD_CONTEXT_BYTES_KEPT_MAX: usize = 4 << 20;

/// Of a larger one so much is filled at most, for it is given back in one go: that takes the kernel 0.15 ms a MiB. Whoever lets few
/// go on beyond some bytes of output has as few [wide frames](ZSTD_WIDE_BYTES_MAX) open, if his bound is below this.
pub const ZSTD_FILLED_BYTES_MAX: usize = 2 << 20;

/// A frame that gives more has all of its output in memory instead, if it may give no more than this: the largest window.
pub const ZSTD_WIDE_BYTES_MAX: usize = 1 << ZSTD_WINDOW_LOG_MAX;

/// The highest level of gzip that is used. At 9 a few KiB of two letters by chance hold a core for tens of milliseconds.
pub const GZIP_LEVEL_MAX: u32 = 6;

/// The level from which on zstd may take milliseconds for a block and dozens of MiB for its tables, when nobody stops it,
pub const ZSTD_SLOW_LEVEL: i32 = 4;

/// and the highest that is used: 19 holds a core for 8 ms a block, and takes 19 times as long for 2 % less.
pub const ZSTD_LEVEL_MAX: i32 = 12;

/// Bytes of a block at these levels; else they have up to 128 KiB.
pub const ZSTD_SLOW_BLOCK_BYTES: usize = 16 << 10;

/// Window of these levels, as a power of two: as large as a usual batch.
pub const ZSTD_SLOW_WINDOW_LOG: u32 = 20;

/// Their tables, twice 1 MiB at most, which are cleared for each batch. By themselves they have up to 0.7 GiB.
pub const ZSTD_TABLE_LOG_MAX: u32 = 18;

/// What a record, or a field of one that is taken apart, counts for at least when a walk is told how far to go: small ones take
/// longer than their bytes.
pub const RECORD_WORK_BYTES: usize = 64;

/// Headers of a record that are gone through in one go.
pub const HEADERS_AT_ONCE: u32 = 1024;

/// Bytes of records that a batch which is written anew gives its codec in one step: gzip takes up to 0.2 ms for them.
pub const REWRITE_COMPRESSED_STEP_BYTES: usize = 4 << 10;

/// Bytes of a block of zstd there: one of 128 KiB takes a millisecond.
pub const REWRITE_ZSTD_BLOCK_BYTES: usize = 32 << 10;

/// Entries of each of its two tables, as a power of two: they are new memory for each batch, cleared in one go.
pub const REWRITE_ZSTD_TABLE_LOG: u32 = 15;

/// Bytes of its records that are gathered before the codec gets any: of a batch that has no more, it is told the length.
pub const REWRITE_HELD_BYTES: usize = 256 << 10;

/// Certificates behind the own one of the other end. Every order of them may be tried.
pub const INTERMEDIATES_MAX: usize = 5;
