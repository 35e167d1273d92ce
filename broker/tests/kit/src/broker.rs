//! The launcher: runs the real `corelane` binary as a node.
//!
//! A broker starts on a free port with its own data directory, and can be stopped, killed and restarted on
//! that directory. Its output is captured, and printed when a test fails.
//!
//! `BOOTSTRAP=host:port` points the tests that do not kill the broker at one that is already running, such as
//! Apache Kafka, which must meet the same expectations. `CORELANE_BIN` selects a different binary.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::programs::{built_program, program};

/// Time allowed for a broker to start accepting connections, including recovery.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(90);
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
    child: Option<Child>,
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
        let mut ports = [0; NODES].map(|_| free_port());
        ports.sort_unstable();
        let list = format!("cluster={}", ports.map(|port| format!("127.0.0.1:{port}")).join(","));
        std::array::from_fn(|node| {
            let settings = settings_for(node);
            let settings: Vec<&str> =
                settings.iter().map(String::as_str).chain([list.as_str(), "cores=1"]).collect();
            Self::launch(ports[node], None, &[], &settings)
        })
    }

    /// Like [`Self::launch_cluster`], but allows nodes to be placed behind proxies. `setup` receives each
    /// node's port, and returns the port on which its peers reach it, and its environment variables.
    pub fn launch_cluster_with<const NODES: usize>(
        mut setup: impl FnMut(u16) -> (u16, [(&'static str, &'static Path); 1]),
        settings: &[&str],
    ) -> [Self; NODES] {
        let nodes = [0; NODES].map(|_| free_port()).map(|port| (port, setup(port)));
        let list = format!(
            "cluster={}",
            nodes.map(|(_, (peer_port, _))| format!("127.0.0.1:{peer_port}")).join(",")
        );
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

    /// Returns the data directory, which is kept across restarts.
    pub fn data_dir(&self) -> PathBuf {
        self.process.as_ref().expect("the broker should be a child process").data_dir()
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.process
            .as_ref()
            .and_then(|p| p.child.as_ref())
            .expect("the broker should be a running child process")
            .id()
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub fn kill(&mut self) {
        let process = self.process.as_mut().expect("the broker should be a child process");
        let mut child = process.child.take().expect("the broker should be running");
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Sends SIGTERM and waits for the process to exit successfully.
    pub fn stop(&mut self) {
        let process = self.process.as_mut().expect("the broker should be a child process");
        let mut child = process.child.take().expect("the broker should be running");
        signal("TERM", child.id());
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        while Instant::now() < deadline {
            if let Some(status) = child.try_wait().unwrap() {
                assert!(
                    status.success(),
                    "the broker exited with {status} after SIGTERM\n{}",
                    self.log_tail()
                );
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        child.kill().unwrap();
        child.wait().unwrap();
        panic!("the broker did not stop within {SHUTDOWN_TIMEOUT:?}\n{}", self.log_tail());
    }

    /// Waits for the process to exit by itself with a failure status.
    pub fn await_failure_exit(&mut self) {
        let process = self.process.as_mut().expect("the broker should be a child process");
        let mut child = process.child.take().expect("the broker should be running");
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        while Instant::now() < deadline {
            if let Some(status) = child.try_wait().unwrap() {
                assert!(!status.success(), "expected the broker to fail, but it exited with {status}");
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        process.child = Some(child);
        panic!("the broker did not exit within {SHUTDOWN_TIMEOUT:?}\n{}", self.log_tail());
    }

    /// Restarts the broker with the same data directory and port after [`Self::kill`] or [`Self::stop`], and
    /// waits until it is ready.
    pub fn restart(&mut self) {
        self.process.as_mut().expect("the broker should be a child process").launch();
        self.wait_ready();
    }

    /// Like [`Self::restart`], but returns the broker's output as an error if startup fails.
    pub fn try_restart(&mut self) -> Result<(), String> {
        let process = self.process.as_mut().expect("the broker should be a child process");
        process.launch();
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        while Instant::now() < deadline {
            let output = process.log();
            if output.contains("is ready on") && TcpStream::connect(&self.bootstrap).is_ok() {
                return Ok(());
            }
            if let Some(child) = &mut process.child
                && let Some(status) = child.try_wait().unwrap()
            {
                process.child = None;
                assert!(!status.success(), "the broker exited with {status} before it was ready");
                return Err(process.log());
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        panic!("the broker neither became ready nor exited within {STARTUP_TIMEOUT:?}\n{}", self.log_tail());
    }

    /// Returns the output of the current or most recent process.
    pub fn log(&self) -> String {
        self.process.as_ref().expect("the broker should be a child process").log()
    }

    /// Waits until the output of the current or most recent process contains `text`.
    pub fn await_log(&self, text: &str) {
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        while !self.log().contains(text) {
            assert!(Instant::now() < deadline, "the broker did not log {text:?}\n{}", self.log_tail());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Adds a `key=value` setting, which takes effect at the next start.
    pub fn set(&mut self, setting: &str) {
        self.process
            .as_mut()
            .expect("the broker should be a child process")
            .settings
            .push(setting.to_owned());
    }

    /// Restores a setting's default, which takes effect at the next start.
    pub fn unset(&mut self, name: &str) {
        let settings = &mut self.process.as_mut().expect("the broker should be a child process").settings;
        settings.retain(|setting| setting.split('=').next() != Some(name));
    }

    /// Starts the process again and returns after `after`, without waiting for recovery to finish.
    pub fn relaunch(&mut self, after: Duration) {
        self.process.as_mut().expect("the broker should be a child process").launch();
        std::thread::sleep(after);
    }

    /// Pauses the process with SIGSTOP. I/O that it has already submitted to the kernel continues.
    pub fn pause(&self) {
        signal("STOP", self.pid());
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
        self.process.as_mut().expect("the broker should be a child process").program = program;
    }

    /// Sets the core count for the next start.
    pub fn set_cores(&mut self, cores: u32) {
        self.process.as_mut().expect("the broker should be a child process").cores = cores;
    }

    /// Waits until the broker is ready. This checks for the startup message as well as the port, because the
    /// socket of a killed broker may briefly outlive it.
    pub fn wait_ready(&self) {
        let process = self.process.as_ref().expect("the broker should be a child process");
        let line = format!("is ready on {}", self.bootstrap);
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        while Instant::now() < deadline {
            let log = fs::read(process.log_path()).unwrap_or_default();
            if String::from_utf8_lossy(&log[process.log_start..]).contains(&line)
                && TcpStream::connect(&self.bootstrap).is_ok()
            {
                return;
            }
            let pid = self.pid();
            assert!(is_running(pid), "the broker exited before it was ready\n{}", self.log_tail());
            std::thread::sleep(Duration::from_millis(5));
        }
        panic!(
            "the broker was not ready on {} within {STARTUP_TIMEOUT:?}\n{}",
            self.bootstrap,
            self.log_tail()
        );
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
}

/// Sets a flag when dropped. This stops the threads that poll the flag even if the test panics, which would
/// otherwise wait for them forever.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Runs a command that must exit by itself, and returns its output. Panics if it is still running after a
/// timeout.
pub fn run_to_exit(command: &mut Command) -> Output {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    while child.try_wait().unwrap().is_none() {
        if Instant::now() > deadline {
            child.kill().unwrap();
            panic!("the command is still running after {STARTUP_TIMEOUT:?}: {:?}", child.wait_with_output());
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    child.wait_with_output().unwrap()
}

impl Drop for Broker {
    fn drop(&mut self) {
        let failure_log = std::thread::panicking().then(|| self.log_tail());
        let Some(process) = &mut self.process else { return };
        if let Some(child) = &mut process.child {
            let _ = child.kill();
            let _ = child.wait();
        }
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
        self.settings.iter().cloned().for_each(set);
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.child = Some(command.spawn().expect("failed to spawn the broker"));
    }
}

/// Prefix of the harness setting that is passed as the `--cores` flag.
const CORES: &str = "cores=";
/// Prefix of the harness setting that limits the process's open files.
const DESCRIPTORS: &str = "descriptors=";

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
    let start = u16::try_from(std::process::id() % 1000).unwrap() * PORTS_PER_BROKER;
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    (0..1000)
        .map(|step| 20_000 + (start + step * PORTS_PER_BROKER) % 10_000)
        .find(|port| {
            ALLOCATED_PORTS.lock().unwrap().insert(*port) && (*port..port + PORTS_PER_BROKER).all(is_free)
        })
        .expect("no free port found")
}

/// Ports reserved per broker: one for the node, and one per shard for the largest core count in any test.
const PORTS_PER_BROKER: u16 = 10;

/// Ports that this process has already handed out.
static ALLOCATED_PORTS: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// Returns whether the process exists and is not a zombie.
fn is_running(pid: u32) -> bool {
    let Ok(stat) = fs::read_to_string(Path::new("/proc").join(pid.to_string()).join("stat")) else {
        return false;
    };
    stat.rsplit(')').next().is_some_and(|rest| !rest.trim_start().starts_with(['Z', 'X']))
}

pub(crate) fn signal(name: &str, pid: u32) {
    let status = Command::new("sh").arg("-c").arg(format!("kill -{name} {pid}")).status().unwrap();
    assert!(status.success(), "kill -{name} {pid}: {status}");
}
