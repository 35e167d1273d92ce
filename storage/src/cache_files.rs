//! Recognizes the files that the broker derives from a log and keeps in its directory: the timers and the key index.
//!
//! The storage layer neither reads nor writes them. It only removes them together with the directory.

use crate::shard_state::handle::Log;

/// The prefixes of the file names.
const CACHES: [&str; 2] = ["timers", "keys"];

/// Returns whether `name` is that of a file in a log's directory that the broker rebuilds from the log if it is
/// missing: `<cache>.snapshot`, `<cache>.snapshot.new` or `<cache>-<id>.run`.
pub fn is_cache_file_name(name: &str) -> bool {
    let is_id = |id: &str| id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    CACHES.iter().filter_map(|cache| name.strip_prefix(cache)).any(|rest| {
        matches!(rest, ".snapshot" | ".snapshot.new")
            || rest.strip_prefix('-').and_then(|rest| rest.strip_suffix(".run")).is_some_and(is_id)
    })
}

impl Log {
    /// Returns whether a cache file of `bytes` bytes can be written without using the disk's reserve. This is `false`
    /// as long as the log has no directory.
    pub fn has_space_for_cache_file(&self, bytes: u64) -> bool {
        self.store.has_space_for(&self.dir(), bytes.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_of_the_caches_are_recognized() {
        for name in ["timers.snapshot", "keys.snapshot.new", "keys-00000000000000ff.run"] {
            assert!(is_cache_file_name(name), "{name}");
        }
        for name in ["keys", "keys.txt", "keys-ff.run", "notes.snapshot", "00000000000000000000.log"] {
            assert!(!is_cache_file_name(name), "{name}");
        }
    }
}
