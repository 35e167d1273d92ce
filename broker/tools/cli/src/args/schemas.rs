//! The options that select a schema registry.

use std::path::PathBuf;

use clap::Args;

/// Options for decoding records through a schema registry.
#[derive(Debug, Clone, Default, Args)]
pub struct SchemaArgs {
    /// Decode Avro, Protobuf and JSON Schema keys and values to JSON through this registry; a comma-separated list
    /// is tried in order
    #[arg(long, value_name = "URL", env = "CORELANE_SCHEMA_REGISTRY", hide_env_values = true)]
    pub schema_registry: Option<String>,
    /// Properties file with the registry's basic.auth.user.info or bearer.auth.token, and its ssl.* settings
    #[arg(long, value_name = "FILE", env = "CORELANE_SCHEMA_REGISTRY_CONFIG", requires = "schema_registry")]
    pub schema_registry_config: Option<PathBuf>,
}
