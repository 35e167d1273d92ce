//! Reads the resource usage of a local process from `/proc`: the broker (`--pid`) or loadgen itself.

use std::collections::BTreeSet;
use std::{fs, io};

use crate::client::ClientError;

/// Clock ticks per second in `/proc` (`USER_HZ`), which Linux fixes at 100.
const TICKS_PER_SECOND: f64 = 100.0;

/// The resource usage of a process since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Usage {
    /// User and system time of all threads, in seconds.
    pub(crate) cpu_seconds: f64,
    /// Peak resident memory in bytes.
    pub(crate) resident_bytes_max: u64,
    /// Current resident memory in bytes.
    pub(crate) resident_bytes: u64,
    /// Bytes written to storage, if known.
    pub(crate) written_bytes: Option<u64>,
    /// Bytes read from storage, if known.
    pub(crate) read_bytes: Option<u64>,
}

impl Usage {
    /// Reads the usage of process `pid`. Pass `"self"` for the current process.
    pub(crate) fn of_process(pid: &str) -> Result<Self, ClientError> {
        let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}"));
        let parse = || -> io::Result<Self> {
            let status = read("status")?;
            // Only the owner of the process may read this file.
            let io_stats = read("io").unwrap_or_default();
            Ok(Self {
                cpu_seconds: cpu_seconds(&read("stat")?).ok_or(io::ErrorKind::InvalidData)?,
                resident_bytes_max: field(&status, "VmHWM:").unwrap_or(0) * 1024,
                resident_bytes: field(&status, "VmRSS:").unwrap_or(0) * 1024,
                written_bytes: field(&io_stats, "write_bytes:"),
                read_bytes: field(&io_stats, "read_bytes:"),
            })
        };
        parse().map_err(|cause| ClientError::Local {
            context: format!("cannot read resource usage of process {pid}"),
            cause,
        })
    }

    /// Returns the sum of several processes, or `None` if the usage of one is unknown.
    pub(crate) fn sum(all: &[Option<Self>]) -> Option<Self> {
        let all: Vec<Self> = all.iter().copied().collect::<Option<_>>()?;
        Some(Self {
            cpu_seconds: all.iter().map(|each| each.cpu_seconds).sum(),
            resident_bytes_max: all.iter().map(|each| each.resident_bytes_max).sum(),
            resident_bytes: all.iter().map(|each| each.resident_bytes).sum(),
            written_bytes: all.iter().map(|each| each.written_bytes).sum(),
            read_bytes: all.iter().map(|each| each.read_bytes).sum(),
        })
    }
}

/// Returns the number of CPUs on which any thread of process `pid` may run, or `None` if unavailable.
pub(crate) fn cores(pid: u32) -> Option<usize> {
    let mut cpus = BTreeSet::new();
    for task in fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten() {
        let Ok(status) = fs::read_to_string(task.path().join("status")) else { continue };
        for range in
            status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?.trim().split(',')
        {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            cpus.extend(first.parse::<usize>().ok()?..=last.parse().ok()?);
        }
    }
    (!cpus.is_empty()).then_some(cpus.len())
}

/// Returns the command line of process `pid` without its secrets, or `None` if unavailable.
pub(crate) fn command_line(pid: u32) -> Option<Vec<String>> {
    let args = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let args = args.split(|byte| *byte == 0).filter(|arg| !arg.is_empty());
    let args: Vec<String> = args.map(|arg| String::from_utf8_lossy(arg).into_owned()).collect();
    (!args.is_empty()).then(|| without_secrets(&args))
}

/// Hides each value whose name suggests a secret, or that is more than a plain word, number, path or address.
fn without_secrets(args: &[String]) -> Vec<String> {
    const WORDS: [&str; 8] = ["pass", "pwd", "secret", "token", "key", "jaas", "credential", "auth"];
    let is_secret = |name: &str| WORDS.iter().any(|word| name.to_lowercase().contains(word));
    let is_plain = |value: &str| {
        !value.contains("://")
            && value.chars().all(|each| each.is_alphanumeric() || "._-+:,/*[]".contains(each))
    };
    let hide = |(index, arg): (usize, &String)| {
        let option = args[..index].last().filter(|before| before.starts_with('-') && !before.contains('='));
        match arg.split_once('=') {
            _ if option.is_some_and(|option| is_secret(option)) => "[hidden]".to_owned(),
            Some((name, value)) if is_plain(name) && (is_secret(name) || !is_plain(value)) => {
                format!("{name}=[hidden]")
            }
            Some((name, _)) if is_plain(name) => arg.clone(),
            _ if index == 0 && !arg.contains('=') || is_plain(arg) => arg.clone(),
            _ => "[hidden]".to_owned(),
        }
    };
    args.iter().enumerate().map(hide).collect()
}

/// Parses the CPU time from `/proc/PID/stat`. The process name may contain any character, so fields are
/// counted from its closing parenthesis.
fn cpu_seconds(stat: &str) -> Option<f64> {
    let (_, fields) = stat.rsplit_once(')')?;
    let mut ticks = fields.split_ascii_whitespace().skip(11).map(str::parse::<u64>);
    let (user, system) = (ticks.next()?.ok()?, ticks.next()?.ok()?);
    Some((user + system) as f64 / TICKS_PER_SECOND)
}

/// Returns the number that follows `name` at the start of a line.
fn field(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_ascii_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_cpu_time_after_any_process_name() {
        let stat = "7 (a) b (c)) S 1 7 7 0 -1 4194560 300 0 0 0 150 50 0 0 20 0 9 0 1";
        assert_eq!(cpu_seconds(stat), Some(2.0));
        assert_eq!(cpu_seconds("nonsense"), None);
    }

    #[test]
    fn fields_are_found_by_name() {
        assert_eq!(field("VmPeak:\t 9 kB\nVmHWM:\t  1234 kB\n", "VmHWM:"), Some(1234));
        assert_eq!(field("", "VmHWM:"), None);
    }

    #[test]
    fn reads_usage_of_own_process() {
        let usage = Usage::of_process("self").unwrap();
        assert!(usage.resident_bytes > 0 && usage.resident_bytes_max >= usage.resident_bytes);
        assert!(command_line(std::process::id()).is_some_and(|args| args[0].contains("loadgen")));
        assert!(Usage::of_process("0").is_err());
    }

    #[test]
    fn secrets_of_a_command_line_are_hidden() {
        let line = "b --set ssl.key.password=X --set=a.secret=X -DstorePassword=X --token X https://u:X@h?a=b \
                    hook=https://h/X --cores 1 --set durability=async";
        let shown = without_secrets(&line.split(' ').map(str::to_owned).collect::<Vec<_>>()).join(" ");
        assert!(!shown.contains('X') && shown.ends_with("--cores 1 --set durability=async"), "{shown}");
    }
}
