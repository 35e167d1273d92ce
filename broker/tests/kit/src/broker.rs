//! The launcher: runs the real `corelane` binary as a node.
//!
//! A broker starts on a free port with its own data directory, and can be stopped, killed and restarted on
//! that directory. Its output is captured, and printed when a test fails.
//!
//! `BOOTSTRAP=host:port` points the tests that do not kill the broker at one that is already running, such as
//! Apache Kafka, which must meet the same expectations. `CORELANE_BIN` selects a different binary.
//!
//! Unlike in production, topics are spread over all shards, so that even small ones use the paths between shards.
//! `PLACEMENT=packed` restores the default, and so does the setting `auto.shard.balance.enable=true` in one test.

use std::fs::{self, OpenOptions};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tempfile::TempDir;

use crate::process::{await_exit, is_running};
use crate::programs::built_program;
use crate::{Cli, KillOnDrop, LONG_TIMEOUT, eventually_within, program, signal};

/// Time allowed for a broker to exit after SIGTERM.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of lines of broker output to print when a test fails.
const LOG_TAIL_LINES: usize = 200;

/// A broker under test: either a child process or an external broker.
pub struct Broker {
    bootstrap: String,
    process: Option<Process>,
}

struct Process {
    dir: TempDir,
    /// The data directory, if it is outside `dir`.
    data: Option<PathBuf>,
    env: Vec<(&'static str, PathBuf)>,
    program: Option<PathBuf>,
    port: u16,
    settings: Vec<String>,
    cores: u32,
    descriptors: Option<u32>,
    /// Size of the log file when the current process started.
    log_start: usize,
    child: Option<KillOnDrop>,
}

impl Broker {
    /// Returns the broker at `BOOTSTRAP` if that is set, and otherwise spawns one with an empty data
    /// directory.
    pub fn start() -> Self {
        match std::env::var("BOOTSTRAP") {
            Ok(bootstrap) => Self { bootstrap, process: None },
            Err(_) => Self::spawn(&[]),
        }
    }

    /// Spawns a broker with an empty data directory and additional `key=value` settings, and waits until it
    /// is ready.
    pub fn spawn(settings: &[&str]) -> Self {
        Self::spawn_in(None, &[], settings)
    }

    /// Spawns a broker with the given data directory and environment variables, and waits until it is ready.
    ///
    /// The harness itself interprets two settings: `cores` (default 2) and `descriptors`, the open file
    /// limit.
    pub fn spawn_in(data: Option<&Path>, env: &[(&'static str, &Path)], settings: &[&str]) -> Self {
        let broker = Self::launch(free_port(), data, env, settings);
        broker.wait_ready();
        broker
    }

    /// Launches the nodes of a new cluster, in node ID order, without waiting for them to become ready.
    /// `settings_for` returns the settings of each node.
    pub fn launch_cluster<const NODES: usize>(settings_for: impl Fn(usize) -> Vec<String>) -> [Self; NODES] {
        let mut nodes = Self::launch_nodes(NODES, |node, _| settings_for(node)).into_iter();
        std::array::from_fn(|_| nodes.next().unwrap())
    }

    /// Launches a cluster, or a standalone node if `count` is 1. `settings_for` receives each node's index and port.
    pub(crate) fn launch_nodes(
        count: usize,
        mut settings_for: impl FnMut(usize, u16) -> Vec<String>,
    ) -> Vec<Self> {
        let mut ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
        ports.sort_unstable();
        let list = (count > 1).then(|| cluster_setting(&ports));
        let launch = |(node, port)| {
            let own = settings_for(node, port);
            let settings: Vec<&str> =
                list.iter().chain(&own).map(String::as_str).chain(["cores=1"]).collect();
            Self::launch(port, None, &[], &settings)
        };
        ports.into_iter().enumerate().map(launch).collect()
    }

    /// Like [`Self::launch_cluster`], but allows nodes to be placed behind proxies. `setup` receives each
    /// node's port, and returns the port on which its peers reach it, and its environment variables.
    pub fn launch_cluster_with<const NODES: usize>(
        mut setup: impl FnMut(u16) -> (u16, [(&'static str, &'static Path); 1]),
        settings: &[&str],
    ) -> [Self; NODES] {
        let nodes = [0; NODES].map(|_| free_port()).map(|port| (port, setup(port)));
        let list = cluster_setting(&nodes.map(|(_, (peer_port, _))| peer_port));
        std::array::from_fn(|node| {
            let ((port, (_, env)), id) = (nodes[node], format!("node.id={}", node + 1));
            Self::launch(port, None, &env, &[&[list.as_str(), &id, "cores=1"], settings].concat())
        })
    }

    /// Launches an additional node, whose `cluster` setting lists `others` and itself.
    pub fn launch_joining(others: &[&Broker], settings: &[&str]) -> Self {
        let (port, others) = (free_port(), others.iter().map(|other| other.bootstrap()).collect::<Vec<_>>());
        let list = format!("cluster={},127.0.0.1:{port}", others.join(","));
        Self::launch(port, None, &[], &[&[list.as_str(), "cores=1"], settings].concat())
    }

    /// Launches a broker on `port` without waiting for it to become ready.
    pub fn launch(port: u16, data: Option<&Path>, env: &[(&'static str, &Path)], settings: &[&str]) -> Self {
        let mut process = Process {
            dir: tempfile::Builder::new().prefix("corelane-test-").tempdir().unwrap(),
            data: data.map(Path::to_path_buf),
            env: env.iter().map(|(name, path)| (*name, path.to_path_buf())).collect(),
            program: None,
            port,
            settings: settings.iter().filter(|s| !is_harness_setting(s)).map(|s| (*s).to_owned()).collect(),
            cores: settings.iter().find_map(|s| parse_setting(s, CORES)).unwrap_or(2),
            descriptors: settings.iter().find_map(|s| parse_setting(s, DESCRIPTORS)),
            log_start: 0,
            child: None,
        };
        process.launch();
        Self { bootstrap: format!("127.0.0.1:{port}"), process: Some(process) }
    }

    /// Returns the `host:port` address for clients.
    pub fn bootstrap(&self) -> &str {
        &self.bootstrap
    }

    /// Returns a command line that uses this node.
    pub fn cli(&self) -> Cli {
        Cli::new(&self.bootstrap)
    }

    /// Returns the data directory, which is kept across restarts.
    pub fn data_dir(&self) -> PathBuf {
        self.process().data_dir()
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.process().child.as_ref().expect("the broker should be running").0.id()
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub fn kill(&mut self) {
        drop(self.take_child());
    }

    /// Sends SIGTERM and waits for the process to exit successfully.
    pub fn stop(&mut self) {
        signal("TERM", self.pid());
        let status = self.await_exit();
        assert!(status.success(), "the broker exited with {status} after SIGTERM");
    }

    /// Waits for the process to exit by itself with a failure status.
    pub fn await_failure_exit(&mut self) {
        let status = self.await_exit();
        assert!(!status.success(), "expected the broker to fail, but it exited with {status}");
    }

    /// Restarts the broker with the same data directory and port after [`Self::kill`] or [`Self::stop`], and
    /// waits until it is ready.
    pub fn restart(&mut self) {
        self.process_mut().launch();
        self.wait_ready();
    }

    /// Like [`Self::restart`], but returns the broker's output as an error if startup fails.
    pub fn try_restart(&mut self) -> Result<(), String> {
        self.process_mut().launch();
        if self.becomes_ready("is ready on") {
            return Ok(());
        }
        self.await_failure_exit();
        Err(self.log())
    }

    /// Returns the output of the current or most recent process.
    pub fn log(&self) -> String {
        self.process().log()
    }

    /// Waits until the output of the current or most recent process contains `text`.
    pub fn await_log(&self, text: &str) {
        eventually_within(LONG_TIMEOUT, &format!("the broker logs {text:?}"), || self.log().contains(text));
    }

    /// Adds a `key=value` setting, which takes effect at the next start.
    pub fn set(&mut self, setting: &str) {
        self.process_mut().settings.push(setting.to_owned());
    }

    /// Restores a setting's default, which takes effect at the next start.
    pub fn unset(&mut self, name: &str) {
        let settings = &mut self.process_mut().settings;
        settings.retain(|setting| setting.split('=').next() != Some(name));
    }

    /// Starts the process again and returns after `after`, without waiting for recovery to finish.
    pub fn relaunch(&mut self, after: Duration) {
        self.process_mut().launch();
        std::thread::sleep(after);
    }

    /// Pauses the process with SIGSTOP. I/O that it has already submitted to the kernel continues.
    pub fn pause(&self) {
        signal("STOP", self.pid());
        // The other threads keep running until one has been scheduled and has taken the signal.
        let has_stopped = |task: std::fs::DirEntry| {
            let status = std::fs::read_to_string(task.path().join("status")).unwrap_or_default();
            ["State:\tT", "State:\tt", "State:\tZ"].iter().any(|state| status.contains(state))
        };
        eventually_within(LONG_TIMEOUT, "the broker has stopped", || {
            std::fs::read_dir(format!("/proc/{}/task", self.pid())).unwrap().flatten().any(has_stopped)
        });
    }

    /// Resumes the process after [`Self::pause`].
    pub fn resume(&self) {
        signal("CONT", self.pid());
    }

    /// Restarts the broker on the same data directory with a different core count.
    pub fn restart_with_cores(&mut self, cores: u32) {
        self.set_cores(cores);
        self.restart();
    }

    /// Sets the binary for the next start. `None` selects the default one.
    pub fn set_program(&mut self, program: Option<PathBuf>) {
        self.process_mut().program = program;
    }

    /// Sets the core count for the next start.
    pub fn set_cores(&mut self, cores: u32) {
        self.process_mut().cores = cores;
    }

    /// Waits until the broker is ready.
    pub fn wait_ready(&self) {
        let message = format!("is ready on {}", self.bootstrap);
        assert!(self.becomes_ready(&message), "the broker exited before it was ready");
    }

    /// Returns the `host:port` address of the admin endpoint, parsed from the startup message.
    pub fn admin_address(&self) -> String {
        let text = self.log();
        let found = text.lines().rev().find_map(|line| line.split_once("| admin on "));
        found
            .and_then(|(_, rest)| rest.split(' ').next())
            .expect("the startup message should contain the admin address")
            .to_owned()
    }

    /// Returns the last lines of the broker's output, across all restarts.
    pub fn log_tail(&self) -> String {
        let Some(process) = &self.process else { return String::new() };
        let text = fs::read(process.log_path()).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }

    /// Waits until the broker is ready or has exited. This checks for the startup `message` as well as the port,
    /// because the socket of a killed broker may briefly outlive it.
    fn becomes_ready(&self, message: &str) -> bool {
        let mut is_ready = false;
        eventually_within(LONG_TIMEOUT, "the broker is ready or exits", || {
            is_ready = self.log().contains(message) && TcpStream::connect(&self.bootstrap).is_ok();
            is_ready || !is_running(self.pid())
        });
        is_ready
    }

    /// Waits for the process to exit.
    pub fn await_exit(&mut self) -> ExitStatus {
        await_exit(&mut self.take_child().0, SHUTDOWN_TIMEOUT).expect("the broker did not exit in time")
    }

    fn take_child(&mut self) -> KillOnDrop {
        self.process_mut().child.take().expect("the broker should be running")
    }

    fn process(&self) -> &Process {
        self.process.as_ref().expect("the broker should be a child process")
    }

    fn process_mut(&mut self) -> &mut Process {
        self.process.as_mut().expect("the broker should be a child process")
    }
}

/// Returns a `corelane serve` command for a test of a start that fails, or of how the process treats its parent.
///
/// The node has one core, an ephemeral port and no admin port, unless `settings` say otherwise.
pub fn serve_command(data: &Path, settings: &[&str]) -> Command {
    let log_dirs = format!("log.dirs={}", data.display());
    let defaults = ["cores=1", "listeners=PLAINTEXT://127.0.0.1:0", "admin.listener=none", &log_dirs];
    let mut command = Command::new(program());
    command.arg("serve").args(defaults.iter().chain(settings).flat_map(|setting| ["--set", setting]));
    command
}

/// Returns a `corelane --ephemeral` command that keeps its directory in `temp_dir`, and has piped output.
pub fn ephemeral_command(temp_dir: &Path, settings: &[&str]) -> Command {
    let mut command = Command::new(program());
    command.arg("--ephemeral").args(settings.iter().flat_map(|setting| ["--set", setting]));
    command.env("TMPDIR", temp_dir).env_remove("CORELANE_BIN").stdin(Stdio::null()).stdout(Stdio::piped());
    command
}

impl Drop for Broker {
    fn drop(&mut self) {
        let failure_log = std::thread::panicking().then(|| self.log_tail());
        let Some(process) = &mut self.process else { return };
        process.child = None;
        if let Some(log) = failure_log {
            eprintln!("--- broker log tail ---\n{log}\n--- end ---");
            if std::env::var_os("KEEP_DATA").is_some() {
                process.dir.disable_cleanup(true);
                eprintln!("data kept in {}", process.dir.path().display());
            }
        }
    }
}

impl Process {
    fn data_dir(&self) -> PathBuf {
        self.data.clone().unwrap_or_else(|| self.dir.path().join("data"))
    }

    fn log(&self) -> String {
        let log = fs::read(self.log_path()).unwrap_or_default();
        String::from_utf8_lossy(&log[self.log_start.min(log.len())..]).into_owned()
    }

    fn log_path(&self) -> PathBuf {
        self.dir.path().join("broker.log")
    }

    fn launch(&mut self) {
        let log = OpenOptions::new().create(true).append(true).open(self.log_path()).unwrap();
        self.log_start = log.metadata().unwrap().len() as usize;
        // Fault injection is configured through `env`, and an external binary may not support it.
        let default = if self.env.is_empty() { program() } else { built_program() };
        let program = self.program.as_deref().unwrap_or(Path::new(default));
        let mut command = match self.descriptors {
            Some(limit) => {
                let mut shell = Command::new("sh");
                shell.arg("-c").arg(format!("ulimit -n {limit} && exec \"$0\" \"$@\"")).arg(program);
                shell
            }
            None => Command::new(program),
        };
        command.envs(self.env.iter().map(|(name, path)| (*name, path)));
        command.args(["--cores", &self.cores.to_string()]);
        let mut set = |setting: String| {
            command.arg("--set").arg(setting);
        };
        set(format!("listeners=PLAINTEXT://127.0.0.1:{}", self.port));
        set(format!("log.dirs={}", self.data_dir().display()));
        set("group.initial.rebalance.delay.ms=0".to_owned());
        // The temporary directory may be on tmpfs.
        set("storage.volatile=true".to_owned());
        // Use an ephemeral port, because many brokers run concurrently.
        set("admin.listener=127.0.0.1:0".to_owned());
        if !std::env::var("PLACEMENT").is_ok_and(|placement| placement == "packed") {
            set("auto.shard.balance.enable=false".to_owned());
        }
        self.settings.iter().cloned().for_each(set);
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.child = Some(KillOnDrop(command.spawn().expect("failed to spawn the broker")));
    }
}

/// Prefix of the harness setting that is passed as the `--cores` flag.
const CORES: &str = "cores=";
/// Prefix of the harness setting that limits the process's open files.
const DESCRIPTORS: &str = "descriptors=";

fn cluster_setting(ports: &[u16]) -> String {
    let addresses: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    format!("cluster={}", addresses.join(","))
}

fn is_harness_setting(setting: &str) -> bool {
    setting.starts_with(CORES) || setting.starts_with(DESCRIPTORS)
}

fn parse_setting(setting: &str, name: &str) -> Option<u32> {
    setting.strip_prefix(name)?.parse().ok()
}

/// Returns a port that was free a moment ago.
///
/// The port is below the ephemeral range. Otherwise an outgoing connection could take it while a killed
/// broker is down, and a client could even connect to itself. The following ports are reserved too, because
/// shards use them with `listen=direct`.
pub fn free_port() -> u16 {
    /// Counts the blocks of ports that this process has tried. It returns to a block only after all others.
    static TRIED: AtomicU32 = AtomicU32::new(0);
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    (0..PORT_BLOCKS)
        .map(|_| (std::process::id() + TRIED.fetch_add(1, Ordering::Relaxed)) % PORT_BLOCKS)
        .map(|block| 20_000 + block as u16 * PORTS_PER_BROKER)
        .find(|port| (*port..port + PORTS_PER_BROKER).all(is_free))
        .expect("no free port found")
}

/// Ports reserved per broker: one for the node, and one per shard for the largest core count in any test.
const PORTS_PER_BROKER: u16 = 10;
const PORT_BLOCKS: u32 = 1000;
