//! A listener that a profile sends load to, and the local broker processes behind it.

use super::harness::Harness;
use super::topic::TopicAdmin;
use crate::args::{ProfileArgs, SecurityArgs};
use crate::client::{ClientError, ConnectConfig};
use crate::limits::{PROFILE_IDLE_WAIT_MAX, PROFILE_POLL_INTERVAL};
use crate::run::fetch_cluster_info;
use crate::tally::StopFlag;

/// CPU usage, in cores, below which the broker counts as idle.
const IDLE_CORES_MAX: f64 = 0.05;

#[derive(Clone, Debug)]
pub(super) struct Endpoint {
    pub(super) harness: Harness,
    pub(super) topics: TopicAdmin,
}

impl Endpoint {
    /// Checks that the listener is reachable and that the processes exist.
    pub(super) fn connect(
        args: &ProfileArgs,
        address: &str,
        pids: &[u32],
        security: &SecurityArgs,
        stop: StopFlag,
    ) -> Result<Self, ClientError> {
        let connect_config = ConnectConfig {
            bootstrap: address.to_owned(),
            timeout: args.timeout(),
            security: security.load()?,
        };
        fetch_cluster_info(&connect_config)?;
        let harness = Harness { pids: pids.to_vec(), stop, security: security.to_args() };
        harness.broker_usage()?;
        let topics =
            TopicAdmin { connect_config, configs: args.topic_configs.clone(), replication_factor: 1 };
        Ok(Self { harness, topics })
    }

    /// Waits until the brokers are idle, for at most [`PROFILE_IDLE_WAIT_MAX`].
    pub(super) fn wait_until_idle(&self) {
        let started = reactor::now();
        while started.elapsed() < PROFILE_IDLE_WAIT_MAX && !self.harness.stop.is_set() {
            let Ok(before) = self.harness.broker_usage() else { return };
            std::thread::sleep(PROFILE_POLL_INTERVAL);
            let Ok(after) = self.harness.broker_usage() else { return };
            if after.cpu_seconds - before.cpu_seconds <= IDLE_CORES_MAX * PROFILE_POLL_INTERVAL.as_secs_f64()
            {
                return;
            }
        }
    }
}
