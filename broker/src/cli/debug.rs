//! `corelane debug`: what somebody needs who is asked for help, in one archive. It is wanted most when things fail, so each part that
//! cannot be had is named, and the others are kept.
//!
//! No record, no file of settings and no environment goes in. Brokers tell and log no passwords or keys; of URLs only the host stays.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use clap::Parser as _;
use flate2::write::GzEncoder;
use regex::bytes::Regex;

use super::cluster::Cluster;
use super::error::CliError;
use super::place::now_ms;
use super::{health, note, output, progress};
use crate::args::Args;
use crate::args::host::DebugArgs;

const COMMANDS: [&str; 7] = [
    "status",
    "cluster status",
    "topic list --internal",
    "group list",
    "transactions list",
    "connection list",
    "quota list",
];
const OF_KERNEL: [&str; 10] = [
    "version",
    "cpuinfo",
    "meminfo",
    "loadavg",
    "uptime",
    "diskstats",
    "net/dev",
    "net/snmp",
    "vmstat",
    "sys/fs/file-nr",
];
/// The end of a longer log is taken.
const LOG_BYTES_MAX: u64 = 32 << 20;
const JOURNAL: [&str; 5] =
    ["--unit=corelane", "--lines=100000", "--output=short-iso-precise", "--no-pager", "--quiet"];
/// Of a URL: the scheme, a login, the host, and the rest.
const URL: &str = r#"(?i-u)(https?://)(?:[^\s"]*@)?([^\s"/?]*)[^\s"]*"#;

#[derive(Default)]
struct Parts {
    found: Vec<(String, Vec<u8>)>,
    failures: Vec<String>,
}

pub(super) fn run(args: &DebugArgs) -> Result<(), CliError> {
    let seconds = now_ms() as u64 / 1000;
    let path = args.archive.clone().unwrap_or_else(|| format!("corelane-debug-{seconds}.tar.gz").into());
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)
        .map_err(CliError::of_file(&path))?;
    let mut parts = Parts::default();
    parts.add("version.txt", || Ok(concat!(env!("CARGO_PKG_VERSION"), "\n").into()));
    parts.add("log.txt", || args.log.as_deref().map_or_else(|| printed("journalctl", &JOURNAL), end_of));
    for (name, page) in [("metrics.txt", "/metrics"), ("health.txt", "/health/ready")] {
        parts.add(name, || {
            health::ask(&args.admin, page)
                .map(|answer| answer.split_once("\r\n\r\n").map_or("", |all| all.1).into())
        });
    }
    for name in OF_KERNEL {
        parts.add(&format!("host/{}", name.replace('/', "-")), || {
            std::fs::read(Path::new("/proc").join(name))
        });
    }
    parts.add("host/disks", || printed("df", &["-lT"]));
    match Cluster::named().and_then(|mut cluster| cluster.brokers()) {
        Ok(brokers) => {
            let settings = brokers.iter().map(|id| format!("config get --all --broker {id}"));
            COMMANDS.map(str::to_owned).into_iter().chain(settings).for_each(|line| parts.add_command(&line));
        }
        Err(error) => parts.failures.push(error.cause()),
    }
    parts.failures.iter().for_each(|failure| note(failure));
    parts.write(file, seconds).map_err(CliError::of_file(&path))?;
    output::done(&format!("wrote {}; it has names of topics, groups, users and hosts", path.display()))
}

impl Parts {
    fn add(&mut self, name: &str, get: impl FnOnce() -> io::Result<Vec<u8>>) {
        progress::say(name.to_owned());
        match get() {
            Ok(bytes) => self.found.push((name.to_owned(), bytes)),
            Err(error) => self.failures.push(format!("{name} is left out: {error}")),
        }
    }

    fn add_command(&mut self, line: &str) {
        progress::say(line.to_owned());
        let args = Args::parse_from(["corelane"].into_iter().chain(line.split(' ')));
        let (json, outcome) = output::capture(|| args.command.iter().try_for_each(super::carry_out));
        self.found.push((line.replace("--", "").replace(' ', "-") + ".json", json));
        self.failures.extend(outcome.err().map(|error| format!("{line}: {error}")));
    }

    fn write(mut self, file: File, seconds: u64) -> io::Result<()> {
        let url = Regex::new(URL).map_err(io::Error::other)?;
        let mut archive = tar::Builder::new(GzEncoder::new(file, flate2::Compression::default()));
        self.found.push(("failures.txt".to_owned(), self.failures.join("\n").into()));
        for (name, bytes) in self.found {
            let bytes = url.replace_all(&bytes, b"$1$2");
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(seconds);
            archive.append_data(&mut header, Path::new("corelane-debug").join(name), &*bytes)?;
        }
        archive.into_inner()?.finish()?.sync_all()
    }
}

fn end_of(log: &Path) -> io::Result<Vec<u8>> {
    let (mut file, mut bytes) = (File::open(log)?, Vec::new());
    if let Some(from) = file.metadata()?.len().checked_sub(LOG_BYTES_MAX) {
        file.seek(SeekFrom::Start(from))?;
    }
    file.take(LOG_BYTES_MAX).read_to_end(&mut bytes).map(|_| bytes)
}

fn printed(program: &str, words: &[&str]) -> io::Result<Vec<u8>> {
    let said = Command::new(program).args(words).stdin(Stdio::null()).output().map(|ended| ended.stdout);
    said.ok()
        .filter(|said| !said.is_empty())
        .ok_or_else(|| io::Error::other(format!("{program} tells nothing; see --help")))
}
