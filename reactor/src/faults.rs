//! Disk fault injection for tests, driven by a rules file.
//!
//! It requires the `faults` feature; without it, [`check`] compiles to nothing. The environment variable
//! `REACTOR_FAULTS` names a file with one rule per line. The file is read on the first operation and again
//! whenever it changes, so a disk can fail and recover in the middle of a test:
//!
//! ```text
//! # operation  path      errno         optional: let the first N pass, fail at most M
//! sync         */ring-*  EIO           after=3 times=1
//! write        *.log     ENOSPC
//! write        */ring-*  BUSY=5        times=1
//! ```
//!
//! The operations are `open`, `read`, `write`, `sync`, `allocate`, `rename` and `unlink`. In a path, `*`
//! matches any characters, including `/`. The first matching rule applies.
//!
//! A failed write writes nothing. The write before a failed sync does take place, as on a disk that fails to
//! flush its cache. `BUSY=N` spins for N milliseconds, like a loop that never yields, and `HELD=N` sleeps for
//! N milliseconds; the operation then succeeds. Injected errors are logged to stderr.

use std::io;
use std::path::Path;

/// A kind of file operation that a rule can fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileOp {
    /// Opening or creating a file, or creating a directory.
    Open,
    /// Reading or sending from a file.
    Read,
    /// Writing to a file or changing its length.
    Write,
    /// Syncing a file or directory, or writing out dirty pages.
    Sync,
    /// Preallocating disk space.
    Allocate,
    /// Renaming a file or directory.
    Rename,
    /// Removing a file.
    Unlink,
}

/// Applies the fault rule that matches an operation. This is a no-op without the `faults` feature.
///
/// # Errors
/// Never fails in this build.
#[cfg(not(feature = "faults"))]
#[inline]
#[allow(clippy::unnecessary_wraps)] // same signature as with the feature
pub fn check(_operation: FileOp, _path: &Path) -> io::Result<()> {
    Ok(())
}

#[cfg(feature = "faults")]
pub use rules::check;

/// The path of an open file, stored only with the `faults` feature to match rules against.
#[derive(Clone, Debug)]
pub(crate) struct FaultTag {
    #[cfg(feature = "faults")]
    path: std::sync::Arc<Path>,
}

impl FaultTag {
    #[cfg_attr(not(feature = "faults"), allow(unused_variables))]
    pub(crate) fn new(path: &Path) -> Self {
        Self {
            #[cfg(feature = "faults")]
            path: path.into(),
        }
    }

    #[cfg(feature = "faults")]
    pub(crate) fn check(&self, operation: FileOp) -> io::Result<()> {
        check(operation, &self.path)
    }

    #[cfg(not(feature = "faults"))]
    #[inline]
    #[allow(clippy::unused_self, clippy::unnecessary_wraps)] // same signature as with the feature
    pub(crate) fn check(&self, _operation: FileOp) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(feature = "faults")]
mod rules {
    use std::io;
    use std::os::unix::fs::MetadataExt as _;
    use std::path::{Path, PathBuf};
    use std::sync::{Mutex, OnceLock, PoisonError};
    use std::time::Duration;

    use super::FileOp;
    use crate::sys;

    /// The environment variable that names the rules file.
    const RULES_FILE_ENV: &str = "REACTOR_FAULTS";

    #[derive(Debug, PartialEq, Eq)]
    struct Rule {
        operation: FileOp,
        path: String,
        effect: Effect,
        /// Matching operations still to let pass. `times` is the number still to fail after that.
        after: u64,
        times: u64,
    }

    /// The effect of a rule on a matching operation.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum Effect {
        /// The operation fails with this errno.
        Fail(i32),
        /// The operation succeeds after the calling thread has spun for this long.
        Busy(Duration),
        /// The operation succeeds after the calling thread has slept for this long.
        Sleep(Duration),
    }

    /// The inode, length and modification time of the rules file, used to detect changes.
    type Version = (u64, u64, i64, i64);

    #[derive(Default)]
    struct Rules {
        version: Option<Version>,
        rules: Vec<Rule>,
    }

    /// Applies the fault rule that matches an operation, if any.
    ///
    /// # Errors
    /// Returns the error that the rule injects.
    ///
    /// # Panics
    /// Panics if the rules file is malformed, so that a test cannot pass by accident.
    pub fn check(operation: FileOp, path: &Path) -> io::Result<()> {
        static FILE: OnceLock<Option<PathBuf>> = OnceLock::new();
        static RULES: Mutex<Rules> = Mutex::new(Rules { version: None, rules: Vec::new() });
        let Some(file) = FILE.get_or_init(|| std::env::var_os(RULES_FILE_ENV).map(PathBuf::from)) else {
            return Ok(());
        };
        let mut rules = RULES.lock().unwrap_or_else(PoisonError::into_inner);
        rules.refresh(file);
        match rules.fault(operation, &path.to_string_lossy()) {
            None => Ok(()),
            Some(Effect::Busy(time)) => {
                drop(rules);
                let begin = sys::thread_cpu_ns();
                while u128::from(sys::thread_cpu_ns() - begin) < time.as_nanos() {}
                Ok(())
            }
            Some(Effect::Sleep(time)) => {
                drop(rules);
                std::thread::sleep(time);
                Ok(())
            }
            Some(Effect::Fail(errno)) => {
                let error = io::Error::from_raw_os_error(errno);
                eprintln!("fault injected: {operation:?} {}: {error}", path.display());
                Err(error)
            }
        }
    }

    impl Rules {
        fn refresh(&mut self, file: &Path) {
            let version = std::fs::metadata(file)
                .ok()
                .map(|status| (status.ino(), status.len(), status.mtime(), status.mtime_nsec()));
            if version == self.version {
                return;
            }
            self.version = version;
            let text = std::fs::read_to_string(file).unwrap_or_default();
            self.rules = text.lines().filter_map(parse).collect();
            eprintln!("fault rules of {}: {}", file.display(), self.rules.len());
        }

        fn fault(&mut self, operation: FileOp, path: &str) -> Option<Effect> {
            let applies = |rule: &&mut Rule| {
                rule.operation == operation
                    && rule.times > 0
                    && matches(rule.path.as_bytes(), path.as_bytes())
            };
            let rule = self.rules.iter_mut().find(applies)?;
            if rule.after > 0 {
                rule.after -= 1;
                return None;
            }
            rule.times -= 1;
            Some(rule.effect)
        }
    }

    /// Parses one line. Returns `None` for a blank line or a comment.
    fn parse(line: &str) -> Option<Rule> {
        let line = line.split('#').next().unwrap_or_default();
        let mut words = line.split_whitespace();
        let operation = match words.next()? {
            "open" => FileOp::Open,
            "read" => FileOp::Read,
            "write" => FileOp::Write,
            "sync" => FileOp::Sync,
            "allocate" => FileOp::Allocate,
            "rename" => FileOp::Rename,
            "unlink" => FileOp::Unlink,
            other => panic!("unknown operation in fault rule: {other}"),
        };
        let (Some(path), Some(effect)) = (words.next(), words.next()) else {
            panic!("fault rule needs an operation, a path and an errno: {line}");
        };
        let effect = match effect.split_once('=').map(|(kind, ms)| (kind, ms.parse())) {
            Some(("BUSY", Ok(ms))) => Effect::Busy(Duration::from_millis(ms)),
            Some(("HELD", Ok(ms))) => Effect::Sleep(Duration::from_millis(ms)),
            Some(_) => panic!("invalid effect in fault rule, expected BUSY=<ms> or HELD=<ms>: {effect}"),
            None => Effect::Fail(parse_errno(effect)),
        };
        let mut rule = Rule { operation, path: path.to_owned(), effect, after: 0, times: u64::MAX };
        for word in words {
            match word.split_once('=').map(|(key, value)| (key, value.parse())) {
                Some(("after", Ok(count))) => rule.after = count,
                Some(("times", Ok(count))) => rule.times = count,
                _ => panic!("invalid option in fault rule: {word}"),
            }
        }
        Some(rule)
    }

    fn parse_errno(errno: &str) -> i32 {
        match errno {
            "EIO" => libc::EIO,
            "ENOSPC" => libc::ENOSPC,
            "EDQUOT" => libc::EDQUOT,
            "EROFS" => libc::EROFS,
            "EACCES" => libc::EACCES,
            "EOPNOTSUPP" => libc::EOPNOTSUPP,
            "EMFILE" => libc::EMFILE,
            other => panic!("unknown errno in fault rule: {other}"),
        }
    }

    /// Returns `true` if `path` matches a glob in which `*` matches any characters and `?` matches one.
    fn matches(pattern: &[u8], path: &[u8]) -> bool {
        match (pattern.split_first(), path.split_first()) {
            (None, None) => true,
            (Some((b'*', rest)), _) => (0..=path.len()).any(|skipped| matches(rest, &path[skipped..])),
            (Some((b'?', pattern)), Some((_, path))) => matches(pattern, path),
            (Some((expected, pattern)), Some((actual, path))) => expected == actual && matches(pattern, path),
            _ => false,
        }
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn rule_honors_after_and_times() {
            let rules = ["", "# nothing", "sync */ring-*.log EIO after=1 times=2"];
            let mut rules = Rules { version: None, rules: rules.into_iter().filter_map(parse).collect() };
            let mut sync = |path| rules.fault(FileOp::Sync, path);
            assert_eq!(sync("/d/shard-0/ring-0.log"), None, "first match passes");
            assert_eq!(sync("/d/shard-0/checkpoint-0"), None, "different file");
            assert_eq!(sync("/d/shard-1/ring-7.log"), Some(Effect::Fail(libc::EIO)));
            assert_eq!(sync("/d/shard-0/ring-0.log"), Some(Effect::Fail(libc::EIO)));
            assert_eq!(sync("/d/shard-0/ring-0.log"), None, "rule is exhausted");
            assert_eq!(rules.fault(FileOp::Write, "/d/shard-0/ring-0.log"), None, "different operation");
        }

        #[test]
        fn glob_star_matches_across_directories() {
            assert!(matches(b"*/topics/t-?-*/*.log", b"/a/b/topics/t-0-00ff/0.log"));
            assert!(!matches(b"*/topics/t-?-*/*.log", b"/a/b/topics/t-10-00ff/0.log"));
            assert!(!matches(b"*.log", b"/a/0.index"));
        }

        #[test]
        #[should_panic(expected = "unknown errno")]
        fn malformed_rule_panics() {
            parse("write * EWHATEVER");
        }
    }
}
