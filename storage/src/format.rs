//! The version of the data format.
//!
//! It is the first line of the `format` file of a data directory, and of the `owner` file of a separate
//! commit log directory. Any change to the layout of stored data raises it. Version 7 is that of 0.1.0, which
//! every later build must read.

/// The version of the data format that this build reads and writes.
pub const FORMAT_VERSION: u32 = 7;

/// Takes the place of the version line while `corelane upgrade` installs its files, so that no build opens them.
pub const UPGRADE_MARK: &str = "corelane upgrade is unfinished";

const VERSION_PREFIX: &str = "corelane ";

/// Explains why data with a `version` other than [`FORMAT_VERSION`] is refused, and what to do. The text follows
/// the name of a file or of a backup.
pub fn explain_incompatible_format(version: u32) -> String {
    if version > FORMAT_VERSION {
        return format!(
            "has format {version} from a newer version of corelane, but this one reads only format \
             {FORMAT_VERSION}; use the newer version"
        );
    }
    let remedy = match version {
        // This is also the number in every cluster backup of format 2.
        1 => {
            "start and stop build b8b00ef0 on the data, after restoring it with that build if it is a backup, then \
              run `corelane upgrade --data DIR`"
        }
        2 => {
            "stop that build cleanly, copy the data, and run `corelane upgrade --data DIR`. For a cluster or a \
              backup, first read docs/operate/upgrade-format-2.md"
        }
        _ => {
            "run the old build on the data, and copy it to a new cluster with a link, then `corelane backup export` \
              and `import`, then `corelane amqp shovel`"
        }
    };
    format!(
        "has format {version} from a development build before 0.1.0, but this version reads only format \
         {FORMAT_VERSION}; {remedy}"
    )
}

/// Returns the first line of a versioned file.
pub(crate) fn version_line() -> String {
    format!("{VERSION_PREFIX}{FORMAT_VERSION}\n")
}

/// Returns the version in the first line of a file, if it has one.
pub(crate) fn parse_version(text: &str) -> Option<u32> {
    text.trim().lines().next()?.strip_prefix(VERSION_PREFIX)?.parse().ok()
}
