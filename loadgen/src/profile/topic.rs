//! Creates and deletes the temporary topic of each profile point.

use reactor::Builder;
use wire::kafka::ErrorCode;

use crate::client::{ClientError, Cluster, ConnectConfig, TopicSpec};

/// Makes deleted topics release their disk space immediately, because the next point starts soon. It is
/// dropped if the broker rejects it.
const NO_DELETE_DELAY: (&str, &str) = ("file.delete.delay.ms", "0");

/// The connection settings and topic configuration for a profile's topics.
#[derive(Clone, Debug)]
pub(crate) struct TopicAdmin {
    pub(crate) connect_config: ConnectConfig,
    pub(crate) configs: Vec<(String, String)>,
    pub(crate) replication_factor: i16,
}

impl TopicAdmin {
    pub(crate) fn create(&self, name: &str, partitions: u32) -> Result<(), ClientError> {
        let mut spec = TopicSpec {
            name: name.to_owned(),
            partitions: Some(i32::try_from(partitions).unwrap_or(i32::MAX)),
            replication_factor: self.replication_factor,
            configs: self.configs.clone(),
        };
        let fallback = spec.clone();
        spec.configs.push((NO_DELETE_DELAY.0.to_owned(), NO_DELETE_DELAY.1.to_owned()));
        let connect_config = self.connect_config.clone();
        let create = || async move {
            let cluster = Cluster::connect(&connect_config).await?;
            match cluster.ensure_topic(&spec).await {
                Err(ClientError::Broker { code, .. }) if code == ErrorCode::InvalidConfig.code() => {
                    cluster.ensure_topic(&fallback).await.map(drop)
                }
                result => result.map(drop),
            }
        };
        Builder::new("profile-setup").run(create).map_err(ClientError::reactor_failed)?
    }

    pub(crate) fn delete(&self, name: &str) -> Result<(), ClientError> {
        let (connect_config, name) = (self.connect_config.clone(), name.to_owned());
        let delete = || async move { Cluster::connect(&connect_config).await?.delete_topic(&name).await };
        Builder::new("profile-setup").run(delete).map_err(ClientError::reactor_failed)?
    }
}
