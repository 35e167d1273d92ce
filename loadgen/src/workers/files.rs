//! Carries the files that a part's options name, such as certificates and passwords, to the workers.
//!
//! A worker keeps them in anonymous memory, so that they are gone however it ends.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustix::fs::{MemfdFlags, memfd_create};
use serde_derive::{Deserialize, Serialize};

use crate::args::file_options;
use crate::client::ClientError;

/// Maximum size of a file that is sent to workers.
const SENT_FILE_BYTES_MAX: u64 = 32 << 20;

/// A part's command line. Each word is text, followed by the content of a file in place of its path.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PackedArguments(Vec<(String, Option<String>)>);

impl PackedArguments {
    /// Reads the files of a command line whose options have the form `--NAME=VALUE`.
    pub(super) fn pack(argv: &[String]) -> Result<Self, ClientError> {
        let mut prefixes: Vec<String> = file_options().iter().map(|name| format!("--{name}=")).collect();
        prefixes.extend(["--arrivals=replay:", "--arrivals=poisson:replay:"].map(str::to_owned));
        let pack = |word: &String| {
            let Some(prefix) = prefixes.iter().find(|prefix| word.starts_with(*prefix)) else {
                return Ok((word.clone(), None));
            };
            let path = &word[prefix.len()..];
            let content = read(path)
                .map_err(|cause| ClientError::Local { context: format!("cannot read {path}"), cause })?;
            Ok((prefix.clone(), Some(STANDARD.encode(content))))
        };
        argv.iter().map(pack).collect::<Result<_, _>>().map(Self)
    }

    /// Returns the command line, whose paths are valid while the files added to `files` stay open.
    pub(super) fn unpack(self, files: &mut Vec<File>) -> io::Result<Vec<String>> {
        let unpack = |(word, content): (String, Option<String>)| {
            let Some(content) = content else { return Ok(word) };
            let mut file = File::from(memfd_create("loadgen", MemfdFlags::CLOEXEC)?);
            file.write_all(&STANDARD.decode(content).map_err(io::Error::other)?)?;
            let word = format!("{word}/proc/self/fd/{}", file.as_raw_fd());
            files.push(file);
            Ok(word)
        };
        self.0.into_iter().map(unpack).collect()
    }
}

fn read(path: &str) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    if File::open(path)?.take(SENT_FILE_BYTES_MAX + 1).read_to_end(&mut content)? as u64 > SENT_FILE_BYTES_MAX
    {
        return Err(io::Error::other(format!(
            "a file for workers can have {} MiB",
            SENT_FILE_BYTES_MAX >> 20
        )));
    }
    Ok(content)
}
