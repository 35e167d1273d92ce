//! The definitions that a node creates when it starts: the default user, and `amqp.definitions.path`.
//!
//! Every node imports its own files. An import can be repeated, so neither a crash nor the concurrent import of
//! another node needs any coordination. The digest of the files is stored last, and marks a complete import.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker_config::{BrokerConfig, ConfigError, files_at};
use broker_controller::limits::QUEUE_REPLICAS_MIN;
use broker_messaging::admin;
use broker_messaging::auth::User;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tracing::{info, warn};

use crate::response::Result;
use crate::{Management, Request, api, limits};

/// The global parameter with the digest of the files that were imported last.
const DIGEST_PARAMETER: &str = "internal_definitions_digest";

/// The files of `amqp.definitions.path`.
#[derive(Default)]
pub struct StartupDefinitions {
    files: Vec<(PathBuf, Bytes)>,
    /// The digest of their contents, as a JSON string.
    digest: String,
}

impl StartupDefinitions {
    /// Reads the files with blocking calls, and checks their syntax.
    ///
    /// # Errors
    /// Fails if a file cannot be read, is larger than 16 MiB, or is not JSON.
    pub fn read(config: &BrokerConfig) -> std::result::Result<Self, ConfigError> {
        let Some(path) = &config.amqp.definitions_path else { return Ok(Self::default()) };
        let reject = |reason: String| config.reject("amqp.definitions.path", &reason);
        let (mut files, mut digest) = (Vec::new(), Sha256::new());
        for path in files_at(Path::new(path)).map_err(|error| reject(error.to_string()))? {
            let text = read_json(&path)
                .map_err(|error| reject(format!("cannot read {}: {error}", path.display())))?;
            digest.update(&text);
            files.push((path, text));
        }
        if files.is_empty() {
            warn!(path, "the directory of definitions is empty");
        }
        Ok(Self { files, digest: json!(STANDARD.encode(digest.finalize())).to_string() })
    }
}

impl Management {
    /// Creates the configured definitions. It waits for as long as the cluster cannot store new ones.
    ///
    /// # Errors
    /// Fails if a definition is invalid or unsupported.
    // Boxing the future here compiles the import in this crate and not in the caller's.
    #[inline(never)]
    pub fn load(
        &self,
        definitions: StartupDefinitions,
    ) -> LocalBoxFuture<'_, std::result::Result<(), ConfigError>> {
        Box::pin(self.load_with_retries(definitions))
    }

    async fn load_with_retries(
        &self,
        definitions: StartupDefinitions,
    ) -> std::result::Result<(), ConfigError> {
        loop {
            let Err(failure) = Box::pin(self.try_load(&definitions)).await else { return Ok(()) };
            if failure.status != 503 {
                return Err(ConfigError(format!("cannot load the definitions: {}", failure.reason)));
            }
            // Consumers must be able to drain a full disk after a restart.
            if self.has_imported(&definitions) {
                warn!(
                    reason = failure.reason,
                    "cannot import the unchanged definitions again; starting anyway"
                );
                return Ok(());
            }
            warn!(reason = failure.reason, "cannot store the definitions yet; retrying");
            reactor::sleep(limits::STARTUP_RETRY_DELAY).await;
        }
    }

    async fn try_load(&self, definitions: &StartupDefinitions) -> Result<()> {
        let (messaging, settings) = (&self.messaging, &self.messaging.context.config.amqp);
        if admin::create_default_user(messaging).await? {
            info!(user = settings.default_user, vhost = settings.default_vhost, "created the default user");
        }
        if let Some(kind) = &settings.default_queue_type {
            let topology = messaging.topology();
            let untyped =
                topology.image.messaging().vhosts().filter(|it| it.attributes.default_queue_type.is_none());
            let vhosts: Value =
                untyped.map(|it| json!({ "name": it.name.as_str(), "default_queue_type": kind })).collect();
            self.import(json!({ "vhosts": vhosts }).to_string().into()).await?;
        }
        if settings.skips_unchanged_definitions && self.has_imported(definitions) {
            info!("skipped the import of unchanged definitions");
        } else if !definitions.files.is_empty() {
            self.import_files(definitions).await?;
        }
        if let Some(name) = &settings.cluster_name
            && messaging
                .topology()
                .image
                .messaging()
                .cluster_name()
                .is_none_or(|current| current.as_str() != name)
        {
            admin::set_cluster_name(messaging, &User::broker(), name).await?;
        }
        Ok(())
    }

    async fn import_files(&self, definitions: &StartupDefinitions) -> Result<()> {
        self.wait_for_initial_nodes().await;
        for (path, text) in &definitions.files {
            let file = path.display().to_string();
            let report = self.import(text.clone()).await.map_err(|failure| failure.about(&file))?;
            info!(file, report = %String::from_utf8_lossy(&report.body), "imported definitions");
        }
        let digest = Some(definitions.digest.clone());
        admin::set_global_parameter(&self.messaging, &User::broker(), DIGEST_PARAMETER, digest).await?;
        Ok(())
    }

    async fn import(&self, body: Bytes) -> Result {
        let user = User::broker();
        let (method, target) = ("POST".to_owned(), "/api/definitions?report=true".to_owned());
        api::handle(self, &user, &Request { method, target, body, ..Request::default() }).await
    }

    fn has_imported(&self, definitions: &StartupDefinitions) -> bool {
        self.messaging.topology().image.messaging().global_parameter(DIGEST_PARAMETER)
            == Some(&definitions.digest)
    }

    /// Waits until enough nodes of a new cluster have registered, so that its queues get all their replicas.
    async fn wait_for_initial_nodes(&self) {
        let (config, shard) = (&self.messaging.context.config, &self.messaging.context.shard);
        let listed = config.cluster.as_ref().map_or(0, |cluster| cluster.nodes.len());
        let replicas = QUEUE_REPLICAS_MIN.max(config.log.default_replication_factor.unsigned_abs().into());
        loop {
            let image = shard.image();
            let registered = image.nodes().count();
            if registered >= listed
                || image.assignable_nodes().count() >= replicas
                || image.messaging().global_parameter(DIGEST_PARAMETER).is_some()
            {
                return;
            }
            info!(registered, listed, "waiting for the other nodes before importing the definitions");
            shard.wait_for_image(image.version() + 1).await;
        }
    }
}

fn read_json(path: &Path) -> std::io::Result<Bytes> {
    if path.metadata()?.len() > limits::BODY_BYTES_MAX as u64 {
        return Err(std::io::Error::other(
            "the file is larger than 16 MiB; split it into a directory of files",
        ));
    }
    let text = wire_text::read_to_string(path, limits::BODY_BYTES_MAX as u64)?;
    serde_json::from_str::<Value>(&text)?;
    Ok(text.into())
}
