//! `corelane debug`: collects diagnostics into a support bundle. The bundle is needed most when things are
//! broken, so any part that cannot be collected is reported and the rest is kept.
//!
//! The bundle contains no records, configuration files or environment variables. Brokers never return or log
//! passwords or keys, and URLs are reduced to their scheme and host.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use broker_client::cluster::Cluster;
use broker_client::error::CliError;
use broker_client::output::{self, note};
use broker_client::position::now_ms;
use broker_client::{contexts, progress};
use clap::Parser as _;
use flate2::write::GzEncoder;
use regex::bytes::Regex;

use super::health;
use crate::args::Args;
use crate::args::host::DebugArgs;

const COMMANDS: [&str; 8] = [
    "status",
    "cluster status",
    "topic list --internal",
    "group list",
    "transactions list",
    "connection list",
    "connection top",
    "quota list",
];
const PROC_FILES: [&str; 10] = [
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
/// Only this many bytes from the end of the log file are included.
const LOG_BYTES_MAX: u64 = 32 << 20;
const JOURNALCTL_ARGS: [&str; 5] =
    ["--unit=corelane", "--lines=100000", "--output=short-iso-precise", "--no-pager", "--quiet"];
/// Matches a URL and captures its scheme and host, but not its credentials or path.
const URL: &str = r#"(?i-u)(https?://)(?:[^\s"]*@)?([^\s"/?]*)[^\s"]*"#;

/// The files collected for the bundle, and the errors for those that could not be collected.
#[derive(Default)]
struct Bundle {
    files: Vec<(String, Vec<u8>)>,
    failures: Vec<String>,
}

pub(crate) fn run(args: &DebugArgs) -> Result<(), CliError> {
    let admin = health::AdminClient::new(&args.admin, &contexts::resolve(&args.server)?.1)?;
    let seconds = now_ms() as u64 / 1000;
    let path = args.archive.clone().unwrap_or_else(|| format!("corelane-debug-{seconds}.tar.gz").into());
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)
        .map_err(CliError::for_file(&path))?;
    let mut bundle = Bundle::default();
    bundle.add("version.txt", || Ok(concat!(env!("CARGO_PKG_VERSION"), "\n").into()));
    bundle.add("log.txt", || {
        let journal = || {
            command_output("journalctl", &JOURNALCTL_ARGS)
                .map_err(|error| io::Error::other(format!("{error}; pass the broker's log file with --log")))
        };
        args.log.as_deref().map_or_else(journal, read_log_tail)
    });
    for (name, page) in [("metrics.txt", "/metrics"), ("health.txt", "/health/ready")] {
        bundle.add(name, || admin.get(page).map(|(_, body)| body.into()).map_err(ureq::Error::into_io));
    }
    for name in PROC_FILES {
        bundle.add(&format!("host/{}", name.replace('/', "-")), || {
            std::fs::read(Path::new("/proc").join(name))
        });
    }
    bundle.add("host/disks", || command_output("df", &["-lT"]));
    match Cluster::connect_default().and_then(|mut cluster| cluster.brokers()) {
        Ok(brokers) => {
            let settings = brokers.iter().map(|id| format!("config get --all --broker {id}"));
            COMMANDS
                .map(str::to_owned)
                .into_iter()
                .chain(settings)
                .for_each(|line| bundle.add_command(&line));
        }
        Err(error) => bundle.failures.push(error.cause()),
    }
    bundle.failures.iter().for_each(|failure| note(failure));
    bundle.write(file, seconds).map_err(CliError::for_file(&path))?;
    output::print_message(&format!(
        "wrote {}; note that it contains the names of topics, groups, users and hosts",
        path.display()
    ))
}

impl Bundle {
    fn add(&mut self, name: &str, get: impl FnOnce() -> io::Result<Vec<u8>>) {
        progress::set_status(name.to_owned());
        match get() {
            Ok(bytes) => self.files.push((name.to_owned(), bytes)),
            Err(error) => self.failures.push(format!("skipped {name}: {error}")),
        }
    }

    fn add_command(&mut self, line: &str) {
        progress::set_status(line.to_owned());
        let args = Args::parse_from(["corelane"].into_iter().chain(line.split(' ')));
        let (json, outcome) = output::capture(|| args.command.iter().try_for_each(crate::execute));
        self.files.push((line.replace("--", "").replace(' ', "-") + ".json", json));
        self.failures.extend(outcome.err().map(|error| format!("{line}: {error}")));
    }

    fn write(mut self, file: File, seconds: u64) -> io::Result<()> {
        let url = Regex::new(URL).map_err(io::Error::other)?;
        let mut archive = tar::Builder::new(GzEncoder::new(file, flate2::Compression::default()));
        self.files.push(("failures.txt".to_owned(), self.failures.join("\n").into()));
        for (name, bytes) in self.files {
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

fn read_log_tail(log: &Path) -> io::Result<Vec<u8>> {
    let (mut file, mut bytes) = (File::open(log)?, Vec::new());
    if let Some(from) = file.metadata()?.len().checked_sub(LOG_BYTES_MAX) {
        file.seek(SeekFrom::Start(from))?;
    }
    file.take(LOG_BYTES_MAX).read_to_end(&mut bytes).map(|_| bytes)
}

fn command_output(program: &str, args: &[&str]) -> io::Result<Vec<u8>> {
    let stdout = Command::new(program).args(args).stdin(Stdio::null()).output().map(|output| output.stdout);
    stdout
        .ok()
        .filter(|stdout| !stdout.is_empty())
        .ok_or_else(|| io::Error::other(format!("{program} is not installed or printed nothing")))
}
