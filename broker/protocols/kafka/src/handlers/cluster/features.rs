//! Feature flags (KIP-584): their listing in `ApiVersions`, and `UpdateFeatures`.
//!
//! Clients choose protocols based on features, so a feature is advertised only once it is fully implemented.
//! The features here exist for tools that display them. Each is fixed at its highest level and cannot be
//! downgraded, so none is stored in the metadata. A cluster has one additional feature, its [`version`].

use std::rc::Rc;

use broker_controller::cluster::messages::QuorumStatus;
use broker_controller::command::Mode;
use broker_controller::commands::change_cluster::ChangeCluster;
use broker_coordinator::group::consumer::GroupType;
use broker_metadata::image::MetadataImage;
use broker_metadata::version;
use wire::kafka::api_versions::{FinalizedFeatureKey, SupportedFeatureKey};
use wire::kafka::update_features::{
    FeatureUpdateKey, UpdatableFeatureResult, UpdateFeaturesRequest, UpdateFeaturesResponse,
};
use wire::kafka::{ErrorCode, Str};

use crate::handlers::brokers::AsBroker as _;
use crate::handlers::error_messages::ErrorMessages;
use crate::handlers::groups::consumers;
use crate::handlers::response::{Response, respond, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};

struct Feature {
    name: &'static str,
    min_level: i16,
    level: i16,
}

const FEATURES: [Feature; 6] = [
    GROUPS,
    // Level 0 stands for a static voter set (KIP-853).
    Feature { name: "kraft.version", min_level: 0, level: 0 },
    // The oldest and newest levels of Kafka 4.3, whose request versions this broker implements.
    Feature { name: "metadata.version", min_level: 7, level: 30 },
    SHARE_GROUPS,
    STREAMS_GROUPS,
    TRANSACTIONS,
];

/// The consumer rebalance protocol (KIP-848).
const GROUPS: Feature = Feature { name: "group.version", min_level: 0, level: 1 };
/// Share groups (KIP-932).
const SHARE_GROUPS: Feature = Feature { name: "share.version", min_level: 0, level: 1 };
/// Streams groups (KIP-1071).
const STREAMS_GROUPS: Feature = Feature { name: "streams.version", min_level: 0, level: 1 };
/// The transaction protocol (KIP-890).
const TRANSACTIONS: Feature = Feature { name: "transaction.version", min_level: 0, level: 2 };

/// The first `ApiVersions` version whose clients accept a minimum level of 0 (KIP-1022).
const LEVEL_0_MIN_VERSION: i16 = 4;

const UPGRADE: i8 = 1;
const SAFE_DOWNGRADE: i8 = 2;
const UNSAFE_DOWNGRADE: i8 = 3;

fn cluster_version_feature(level: u8) -> Feature {
    Feature { name: version::FEATURE, min_level: version::OLDEST.into(), level: level.into() }
}

/// Returns the supported features to list in an `ApiVersions` response of the given version.
pub fn supported(context: &Context, api_version: i16) -> Vec<SupportedFeatureKey> {
    let cluster_feature = context
        .config
        .cluster
        .as_ref()
        .map(|cluster_feature| cluster_version_feature(cluster_feature.version));
    let listed = cluster_feature
        .iter()
        .chain(&FEATURES)
        .filter(|feature| feature.min_level > 0 || api_version >= LEVEL_0_MIN_VERSION);
    let key = |feature: &Feature| SupportedFeatureKey {
        name: Str::from_static(feature.name),
        min_version: feature.min_level,
        max_version: feature.level,
    };
    listed.map(key).collect()
}

/// Returns the finalized features. Features at level 0 are omitted.
pub fn finalized(context: &Context) -> Vec<FinalizedFeatureKey> {
    let cluster_feature = context
        .replica_manager
        .as_ref()
        .map(|_| cluster_version_feature(context.shard.image().cluster_version()));
    let is_enabled = |group_type| consumers::check_protocol_enabled(context, group_type).is_ok();
    let key = |feature: &Feature| FinalizedFeatureKey {
        name: Str::from_static(feature.name),
        max_version_level: feature.level,
        min_version_level: feature.level,
    };
    cluster_feature
        .iter()
        .chain(&FEATURES)
        .filter(|feature| feature.name != GROUPS.name || is_enabled(GroupType::Consumer))
        .filter(|feature| feature.name != SHARE_GROUPS.name || is_enabled(GroupType::Share))
        .filter(|feature| feature.name != STREAMS_GROUPS.name || is_enabled(GroupType::Streams))
        .filter(|feature| feature.level > 0)
        .map(key)
        .collect()
}

/// Handles an `UpdateFeatures` request. Either all updates are applied or none is.
pub async fn update(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: UpdateFeaturesRequest,
) -> Result<Response, RequestError> {
    let controller = context.controller_id(&context.shard.image());
    let status = match &context.replica_manager {
        Some(replica_manager) => {
            Some(replica_manager.cluster().status().await.ok_or(RequestError::Stopping)?)
        }
        None => None,
    };
    let (mut results, mut failure, mut upgrade) = (Vec::new(), None, None);
    let decide = |update: FeatureUpdateKey| {
        if failure.is_none() {
            failure = match status.as_ref().filter(|_| update.feature.as_str() == version::FEATURE) {
                Some(status) => {
                    check_upgrade(&context.shard.image(), status, update.max_version_level).map(|version| {
                        upgrade = Some(ChangeCluster::Version(version, status.nodes.len()));
                    })
                }
                None => check_update(&update, controller),
            }
            .err();
            let error_message = Some(Str::from_static("NONE"));
            results.push(UpdatableFeatureResult { feature: update.feature, error_code: 0, error_message });
        }
    };
    yielding::for_each(body.feature_updates, decide).await;
    if let Some(upgrade) = upgrade.filter(|_| failure.is_none() && !body.validate_only) {
        let outcomes = request.control(context).propose(vec![upgrade], Mode::Apply).await;
        if let Err(error) =
            outcomes.ok().and_then(|mut outcomes| outcomes.pop()).ok_or(RequestError::Stopping)?
        {
            yielding::for_each(results, drop).await;
            let (error_code, error_message) = (error.code.code(), Some(error.message.into()));
            return respond(
                request,
                &UpdateFeaturesResponse { error_code, error_message, ..Default::default() },
            );
        }
    }
    let Some(reason) = failure else {
        return respond_yielding(request, UpdateFeaturesResponse { results, ..Default::default() }).await;
    };
    yielding::for_each(results, drop).await;
    let error_message = ErrorMessages::default().add(|| {
        format!("The update failed for all features since the following feature had an error: {reason}")
    });
    let error_code = ErrorCode::InvalidUpdateVersion.code();
    respond(request, &UpdateFeaturesResponse { error_code, error_message, ..Default::default() })
}

/// Checks that every node supports the requested cluster version. An unreachable node blocks the upgrade,
/// because it may still run the previous release.
fn check_upgrade(image: &MetadataImage, status: &QuorumStatus, requested: i16) -> Result<u8, String> {
    let (current, invalid) = (image.cluster_version(), |reason| {
        format!("Invalid update version {requested} for feature {}. {reason}", version::FEATURE)
    });
    let requested = u8::try_from(requested).ok().filter(|requested| *requested >= current);
    let requested = requested
        .ok_or_else(|| invalid(format!("The cluster is at version {current} and cannot be downgraded.")))?;
    for node in status.nodes.iter().filter(|node| requested > current && image.has_disk(node.id)) {
        match node.supported_version {
            Some(max_version) if max_version >= requested => {}
            Some(max_version) => {
                return Err(invalid(format!(
                    "Node {} only supports versions up to {max_version}. Upgrade it, or remove its cluster.version.max.",
                    node.id
                )));
            }
            None => {
                return Err(invalid(format!(
                    "Node {} is unreachable. Start it or remove it from the cluster.",
                    node.id
                )));
            }
        }
    }
    Ok(requested)
}

/// Validates an update of a fixed feature, which can only be set to its current level. The messages match
/// Kafka's.
fn check_update(update: &FeatureUpdateKey, controller: i32) -> Result<(), String> {
    let (name, requested) = (update.feature.as_str(), update.max_version_level);
    let invalid =
        |reason: &str| Err(format!("Invalid update version {requested} for feature {name}. {reason}"));
    let kind = if update.allow_downgrade { SAFE_DOWNGRADE } else { update.upgrade_type };
    if !(UPGRADE..=UNSAFE_DOWNGRADE).contains(&kind) {
        return invalid("The controller does not support the given upgrade type.");
    }
    if requested < 0 {
        return invalid("A feature version cannot be less than 0.");
    }
    let Some(Feature { min_level, level, .. }) = FEATURES.iter().find(|feature| feature.name == name) else {
        return invalid(&match requested {
            0 => format!("Feature {name} not found."),
            _ => format!("Local controller {controller} does not support this feature."),
        });
    };
    if !(*min_level..=*level).contains(&requested) {
        return invalid(&format!("Local controller {controller} only supports versions {min_level}-{level}"));
    }
    let reason = match kind {
        _ if requested == *level => return Ok(()),
        SAFE_DOWNGRADE => {
            "Refusing to perform the requested downgrade because it might delete metadata information."
        }
        UNSAFE_DOWNGRADE => "Unsafe metadata downgrade is not supported in this version.",
        _ => {
            return invalid(
                "Can't downgrade the version of this feature without setting the upgrade type to either safe or \
                 unsafe downgrade.",
            );
        }
    };
    Err(format!("Unsupported {name} downgrade from {level} to {requested}. {reason}"))
}
