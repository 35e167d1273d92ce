//! Clusters, directory buckets and a command line runner for the tests in this directory.
#![allow(dead_code, unreachable_pub, reason = "the tests of each feature use only part of this module")]

use std::ffi::OsString;
use std::fs;
use std::io::{Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;

use crate::support::{Broker, free_port, metrics};

/// The password of every user of a secure cluster. It must never appear in a log or a response.
pub const PASSWORD: &str = "pl4nted-secret";
/// The time allowed for a condition or a command, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Settings that keep a node small and its retention prompt. A test's own settings override them.
const NODE_SETTINGS: [&str; 2] = ["commit.log.bytes=8388608", "log.retention.check.interval.ms=200"];

/// Returns the path of the binary under test, which `CORELANE_BIN` overrides.
pub fn program() -> OsString {
    std::env::var_os("CORELANE_BIN").unwrap_or_else(|| env!("CARGO_BIN_EXE_corelane").into())
}

/// Polls `condition` until it holds, slowly enough that it can run a command. Panics on timeout.
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(150));
    }
}

/// A `file://` bucket in a temporary directory.
pub struct Bucket(TempDir);

impl Bucket {
    pub fn new() -> Self {
        let bucket = Self(tempfile::Builder::new().prefix("corelane-bucket-").tempdir().unwrap());
        fs::create_dir(bucket.path()).unwrap();
        bucket
    }

    pub fn path(&self) -> PathBuf {
        self.0.path().join("bucket")
    }

    pub fn url(&self) -> String {
        format!("file://{}", self.path().display())
    }

    /// Returns the broker settings that enable this bucket.
    pub fn settings(&self) -> [String; 2] {
        ["remote.log.storage.system.enable=true".to_owned(), format!("remote.log.storage.url={}", self.url())]
    }

    /// Returns the absolute paths of all objects, sorted.
    pub fn files(&self) -> Vec<PathBuf> {
        files_under(&self.path())
    }

    /// Makes every call fail, also for root, by putting a regular file in place of the directory.
    pub fn disconnect(&self) {
        fs::rename(self.path(), self.0.path().join("disconnected")).unwrap();
        // A concurrent upload may have created the directory again.
        while fs::write(self.path(), "").is_err() {
            let _ = fs::remove_dir_all(self.path());
        }
    }

    /// Reverses [`Self::disconnect`].
    pub fn reconnect(&self) {
        fs::remove_file(self.path()).unwrap();
        while fs::rename(self.0.path().join("disconnected"), self.path()).is_err() {
            fs::remove_dir_all(self.path()).unwrap();
        }
    }
}

/// Returns the paths of all files below a directory, sorted.
pub fn files_under(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files: Vec<_> =
        entries.flat_map(|path| if path.is_dir() { files_under(&path) } else { vec![path] }).collect();
    files.sort();
    files
}

/// A standalone node or a cluster. Each node has one core unless the settings contain `cores=N`.
pub struct Cluster {
    /// The nodes, in node ID order.
    pub nodes: Vec<Broker>,
    /// The addresses of the `SASL_SSL` listeners, if the cluster is secure.
    secure_addresses: Vec<String>,
    secrets: TempDir,
}

impl Cluster {
    /// Starts `count` nodes with additional `key=value` settings, and waits until they are ready.
    pub fn start(count: usize, settings: &[&str]) -> Self {
        Self::launch(count, settings, false)
    }

    /// Like [`Self::start`], with `bucket` as the remote storage.
    pub fn with_bucket(count: usize, bucket: &Bucket, settings: &[&str]) -> Self {
        let [enable, url] = bucket.settings();
        Self::start(count, &[&[enable.as_str(), url.as_str()], settings].concat())
    }

    /// Like [`Self::start`], with an authorizer and a second listener that uses `SASL_SSL`.
    ///
    /// The users `admin`, `alice` and `bob` can authenticate with PLAIN, and `admin` also with SCRAM. The
    /// super users are `admin` and the clients of the plaintext listener.
    pub fn secure(count: usize, settings: &[&str]) -> Self {
        Self::launch(count, settings, true)
    }

    fn launch(count: usize, settings: &[&str], secure: bool) -> Self {
        let secrets = tempfile::tempdir().unwrap();
        let mut ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
        ports.sort_unstable();
        let address = |port: u16| format!("127.0.0.1:{port}");
        let mut shared = NODE_SETTINGS.map(str::to_owned).to_vec();
        if count > 1 {
            let addresses: Vec<String> = ports.iter().copied().map(address).collect();
            shared.push(format!("cluster={}", addresses.join(",")));
        }
        if secure {
            shared.extend(set_up_security(secrets.path()));
        }
        let (mut nodes, mut secure_addresses) = (Vec::new(), Vec::new());
        for port in ports {
            let mut own = shared.clone();
            if secure {
                let secure_address = address(free_port());
                own.push(format!("listeners=PLAINTEXT://{},SASL_SSL://{secure_address}", address(port)));
                secure_addresses.push(secure_address);
            }
            let own: Vec<&str> = own.iter().map(String::as_str).collect();
            nodes.push(Broker::launch(port, None, &[], &[own.as_slice(), settings, &["cores=1"]].concat()));
        }
        nodes.iter().for_each(Broker::wait_ready);
        Self { nodes, secure_addresses, secrets }
    }

    /// Returns the addresses of all plaintext listeners, separated by commas.
    pub fn bootstrap(&self) -> String {
        self.nodes.iter().map(Broker::bootstrap).collect::<Vec<_>>().join(",")
    }

    /// Returns the addresses of all `SASL_SSL` listeners, separated by commas.
    pub fn secure_bootstrap(&self) -> String {
        assert!(!self.secure_addresses.is_empty(), "the cluster is not secure");
        self.secure_addresses.join(",")
    }

    /// Returns the PEM file of the certificate authority of a secure cluster.
    pub fn ca_file(&self) -> PathBuf {
        self.secrets.path().join("ca.crt")
    }

    /// Returns a file that contains [`PASSWORD`], in a secure cluster.
    pub fn password_file(&self) -> PathBuf {
        self.secrets.path().join("password")
    }

    /// Returns the text of a Kafka client properties file for the `SASL_SSL` listeners.
    pub fn client_properties(&self, user: &str, mechanism: &str) -> String {
        let module = if mechanism == "PLAIN" { "plain.PlainLoginModule" } else { "scram.ScramLoginModule" };
        format!(
            "security.protocol=SASL_SSL\nssl.truststore.type=PEM\nssl.truststore.location={}\n\
             sasl.mechanism={mechanism}\nsasl.jaas.config=org.apache.kafka.common.security.{module} \
             required username=\"{user}\" password=\"{PASSWORD}\";\n",
            self.ca_file().display()
        )
    }

    /// Returns a command line that uses the plaintext listeners.
    pub fn cli(&self) -> Cli {
        Cli::new(&self.bootstrap())
    }

    /// Returns a command line that authenticates as `user` over TLS.
    pub fn cli_as(&self, user: &str) -> Cli {
        Cli::new(&self.secure_bootstrap())
            .env("CORELANE_TLS_CA", self.ca_file())
            .env("CORELANE_SASL_MECHANISM", "PLAIN")
            .env("CORELANE_SASL_USER", user)
            .env("CORELANE_SASL_PASSWORD_FILE", self.password_file())
    }

    /// Returns the sum of a metric over all nodes, which must be running.
    pub fn metric(&self, name: &str) -> f64 {
        self.nodes.iter().map(|node| metrics::sum(node, name)).sum()
    }

    /// Returns the output of all nodes since they last started.
    pub fn logs(&self) -> String {
        self.nodes.iter().map(Broker::log).collect()
    }

    /// Kills all nodes with SIGKILL.
    pub fn kill_all(&mut self) {
        self.nodes.iter_mut().for_each(Broker::kill);
    }

    /// Restarts all nodes together, because none becomes ready without a majority.
    pub fn restart_all(&mut self) {
        for node in &mut self.nodes {
            node.relaunch(Duration::ZERO);
        }
        self.nodes.iter().for_each(Broker::wait_ready);
    }
}

/// Writes certificates and secrets to `dir`, and returns the broker settings that use them.
fn set_up_security(dir: &Path) -> Vec<String> {
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    for options in [
        "-subj /CN=authority -keyout ca.key -out ca.crt",
        "-subj /CN=broker -keyout broker.key -out broker.crt -CA ca.crt -CAkey ca.key \
         -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE",
    ] {
        let arguments = request.split(' ').chain(options.split(' '));
        let output = Command::new("openssl").args(arguments).current_dir(dir).output();
        let output = output.expect("the TLS tests need the openssl command");
        assert!(output.status.success(), "openssl: {}", String::from_utf8_lossy(&output.stderr));
    }
    let keystore = ["broker.key", "broker.crt"].map(|name| fs::read(dir.join(name)).unwrap()).concat();
    fs::write(dir.join("broker.pem"), keystore).unwrap();
    fs::write(dir.join("password"), PASSWORD).unwrap();
    fs::write(dir.join("cluster-secret"), "cluster-secret-of-the-nodes").unwrap();
    let users = ["admin", "alice", "bob"].map(|user| format!("user_{user}=\"{PASSWORD}\"")).join(" ");
    vec![
        format!("ssl.keystore.location={}", dir.join("broker.pem").display()),
        format!("cluster.secret.file={}", dir.join("cluster-secret").display()),
        "sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512".to_owned(),
        format!("sasl.jaas.config=PlainLoginModule required {users};"),
        "bootstrap.user.name=admin".to_owned(),
        format!("bootstrap.user.password={PASSWORD}"),
        "authorizer.class.name=StandardAuthorizer".to_owned(),
        "super.users=User:admin;User:ANONYMOUS".to_owned(),
    ]
}

/// Runs the binary as a client. Methods that take a `line` split it into arguments at whitespace.
#[derive(Clone)]
pub struct Cli {
    env: Vec<(&'static str, OsString)>,
}

impl Cli {
    /// Waits until `corelane status` reports a degraded cluster, with a problem that contains `text`.
    #[track_caller]
    pub fn wait_for_problem(&self, text: &str) {
        wait_until(&format!("the status mentions '{text}'"), || {
            self.attempt("status")
                .is_err_and(|output| output.contains("health: degraded") && output.contains(text))
        });
    }

    pub fn new(bootstrap: &str) -> Self {
        Self { env: vec![("CORELANE_BOOTSTRAP", bootstrap.into())] }
    }

    /// Adds an environment variable.
    pub fn env(mut self, name: &'static str, value: impl Into<OsString>) -> Self {
        self.env.push((name, value.into()));
        self
    }

    /// Runs a command with `input` as its standard input. Panics if it does not exit in time.
    #[track_caller]
    pub fn run(&self, arguments: &[&str], input: &str) -> Output {
        let mut stdin = tempfile::tempfile().unwrap();
        stdin.write_all(input.as_bytes()).unwrap();
        stdin.rewind().unwrap();
        let mut command = Command::new("timeout");
        command.args(["--signal=KILL", &TIMEOUT.as_secs().to_string()]).arg(program()).args(arguments);
        let started = Instant::now();
        let output = command.envs(self.env.iter().cloned()).stdin(stdin).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(started.elapsed() < TIMEOUT, "{arguments:?} timed out: {stderr}");
        output
    }

    /// Returns a command's standard output, or its standard error and output if it fails.
    #[track_caller]
    pub fn attempt(&self, line: &str) -> Result<String, String> {
        outcome(&self.run(&words(line), ""))
    }

    /// Runs a command that must succeed, and returns its standard output.
    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        self.ok_with_input(line, "")
    }

    /// Like [`Self::ok`], with `input` as the standard input.
    #[track_caller]
    pub fn ok_with_input(&self, line: &str, input: &str) -> String {
        outcome(&self.run(&words(line), input)).expect(line)
    }

    /// Runs a command that must fail, and returns its standard error and output.
    #[track_caller]
    pub fn fails(&self, line: &str) -> String {
        self.attempt(line).expect_err(line)
    }

    /// Runs a command with `--json`, and returns the value of each output line.
    #[track_caller]
    pub fn json_lines(&self, line: &str) -> Vec<Value> {
        self.ok(&format!("{line} --json")).lines().map(|row| serde_json::from_str(row).expect(row)).collect()
    }

    /// Runs a command with `--json`, and returns the value of its last output line.
    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        self.json_lines(line).pop().expect("the command printed nothing")
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn outcome(output: &Output) -> Result<String, String> {
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        Ok(stdout)
    } else {
        Err(format!("{}{stdout}", String::from_utf8_lossy(&output.stderr)))
    }
}
