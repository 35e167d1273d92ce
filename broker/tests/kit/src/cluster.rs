//! Starts several [`Broker`]s as a cluster, optionally with a bucket or with TLS, SASL and ACLs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;

use crate::{Broker, Bucket, Cli, free_port, metrics};

/// The password of every user of a secure cluster. It must never appear in a log or a response.
pub const PASSWORD: &str = "pl4nted-secret";
/// Settings that keep a node small and its retention prompt. A test's own settings override them.
const NODE_SETTINGS: [&str; 2] = ["commit.log.bytes=8388608", "log.retention.check.interval.ms=200"];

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
        let mut shared = NODE_SETTINGS.map(str::to_owned).to_vec();
        if secure {
            shared.extend(set_up_security(secrets.path()));
        }
        let mut secure_addresses = Vec::new();
        let nodes = Broker::launch_nodes(count, |_, port| {
            let mut own = shared.clone();
            if secure {
                let secure_address = format!("127.0.0.1:{}", free_port());
                own.push(format!("listeners=PLAINTEXT://127.0.0.1:{port},SASL_SSL://{secure_address}"));
                secure_addresses.push(secure_address);
            }
            own.extend(settings.iter().map(|setting| (*setting).to_owned()));
            own
        });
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
        "unrestricted.access=loopback".to_owned(),
    ]
}
