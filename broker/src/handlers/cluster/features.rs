//! Features (KIP-584): what `ApiVersions` says of them, and `UpdateFeatures`.
//!
//! Clients choose protocols by features, so none is named before all that it promises is built. Those here are for tools, which print
//! them. Each has its highest level and cannot go down, so nothing of them is in the metadata. A cluster has one
//! more, its [`version`].

use std::rc::Rc;

use wire::kafka::api_versions::{FinalizedFeatureKey, SupportedFeatureKey};
use wire::kafka::update_features::{
    FeatureUpdateKey, UpdatableFeatureResult, UpdateFeaturesRequest, UpdateFeaturesResponse,
};
use wire::kafka::{ErrorCode, Str};

use crate::cluster::messages::Status;
use crate::control::command::Mode;
use crate::control::commands::change_cluster::ChangeCluster;
use crate::handlers::groups::consumers;
use crate::handlers::response::{Response, answer, answer_paced};
use crate::handlers::sentences::Sentences;
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::metadata::image::MetadataImage;
use crate::metadata::version;

struct Feature {
    name: &'static str,
    lowest: i16,
    level: i16,
}

const FEATURES: [Feature; 4] = [
    GROUPS,
    // 0: the voters never change (KIP-853).
    Feature { name: "kraft.version", lowest: 0, level: 0 },
    // That of Kafka 4.3, whose request versions are spoken, and the oldest that it knows.
    Feature { name: "metadata.version", lowest: 7, level: 30 },
    TRANSACTIONS,
];

/// KIP-848.
const GROUPS: Feature = Feature { name: "group.version", lowest: 0, level: 1 };
/// KIP-890.
const TRANSACTIONS: Feature = Feature { name: "transaction.version", lowest: 0, level: 2 };

/// The first version of `ApiVersions` whose clients bear a lowest level of 0 (KIP-1022).
const LEVEL_0_FROM: i16 = 4;

const UPGRADE: i8 = 1;
const SAFE_DOWNGRADE: i8 = 2;
const UNSAFE_DOWNGRADE: i8 = 3;

fn of_cluster(level: u8) -> Feature {
    Feature { name: version::FEATURE, lowest: version::OLDEST.into(), level: level.into() }
}

/// What could be used, for this version of `ApiVersions`.
pub fn supported(context: &Context, api_version: i16) -> Vec<SupportedFeatureKey> {
    let own = context.config.cluster.as_ref().map(|own| of_cluster(own.version));
    let told =
        own.iter().chain(&FEATURES).filter(|feature| feature.lowest > 0 || api_version >= LEVEL_0_FROM);
    let key = |feature: &Feature| SupportedFeatureKey {
        name: Str::from_static(feature.name),
        min_version: feature.lowest,
        max_version: feature.level,
    };
    told.map(key).collect()
}

/// What is used; level 0 is told by silence.
pub fn finalized(context: &Context) -> Vec<FinalizedFeatureKey> {
    let own = context.streams.as_ref().map(|_| of_cluster(context.shard.image().cluster_version()));
    let key = |feature: &Feature| FinalizedFeatureKey {
        name: Str::from_static(feature.name),
        max_version_level: feature.level,
        min_version_level: feature.level,
    };
    own.iter()
        .chain(&FEATURES)
        .filter(|feature| feature.name != TRANSACTIONS.name || context.shard.image().has_transactions())
        .filter(|feature| feature.name != GROUPS.name || consumers::check_served(context).is_ok())
        .filter(|feature| feature.level > 0)
        .map(key)
        .collect()
}

/// Answers an `UpdateFeatures` request: all or nothing.
pub async fn update(
    context: &Rc<Context>,
    request: &Incoming,
    body: UpdateFeaturesRequest,
) -> Result<Response, Refusal> {
    let controller = context.controller(&context.shard.image());
    let status = match &context.streams {
        Some(streams) => Some(streams.cluster().status().await.ok_or(Refusal::Stopping)?),
        None => None,
    };
    let (mut results, mut refused, mut upgrade) = (Vec::new(), None, None);
    let decide = |update: FeatureUpdateKey| {
        if refused.is_none() {
            refused = match status.as_ref().filter(|_| update.feature.as_str() == version::FEATURE) {
                Some(status) => {
                    check_upgrade(&context.shard.image(), status, update.max_version_level).map(|version| {
                        upgrade = Some(ChangeCluster::Version(version, status.nodes.len()));
                    })
                }
                None => check(&update, controller),
            }
            .err();
            let error_message = Some(Str::from_static("NONE"));
            results.push(UpdatableFeatureResult { feature: update.feature, error_code: 0, error_message });
        }
    };
    paced::each(body.feature_updates, decide).await;
    if let Some(upgrade) = upgrade.filter(|_| refused.is_none() && !body.validate_only) {
        let outcomes = request.control(context).propose(vec![upgrade], Mode::Apply).await;
        if let Err(refusal) =
            outcomes.ok().and_then(|mut outcomes| outcomes.pop()).ok_or(Refusal::Stopping)?
        {
            paced::each(results, drop).await;
            let (error_code, error_message) = (refusal.code.code(), Some(refusal.message.into()));
            return answer(
                request,
                &UpdateFeaturesResponse { error_code, error_message, ..Default::default() },
            );
        }
    }
    let Some(reason) = refused else {
        return answer_paced(request, UpdateFeaturesResponse { results, ..Default::default() }).await;
    };
    paced::each(results, drop).await;
    let error_message = Sentences::default().say(|| {
        format!("The update failed for all features since the following feature had an error: {reason}")
    });
    let error_code = ErrorCode::InvalidUpdateVersion.code();
    answer(request, &UpdateFeaturesResponse { error_code, error_message, ..Default::default() })
}

/// A node that is not reached may have the program before.
fn check_upgrade(image: &MetadataImage, status: &Status, wanted: i16) -> Result<u8, String> {
    let (has, invalid) = (image.cluster_version(), |why| {
        format!("Invalid update version {wanted} for feature {}. {why}", version::FEATURE)
    });
    let wanted = u8::try_from(wanted).ok().filter(|wanted| *wanted >= has);
    let wanted =
        wanted.ok_or_else(|| invalid(format!("The cluster has version {has}, and cannot go back.")))?;
    for node in status.nodes.iter().filter(|node| wanted > has && image.has_disk(node.id)) {
        match node.knows {
            Some(knows) if knows >= wanted => {}
            Some(knows) => return Err(invalid(format!("Node {} knows no version above {knows}.", node.id))),
            None => return Err(invalid(format!("Node {} is not reached: start it, or remove it.", node.id))),
        }
    }
    Ok(wanted)
}

/// Only the level that a feature has is one that it can get. The sentences are Kafka's.
fn check(update: &FeatureUpdateKey, controller: i32) -> Result<(), String> {
    let (name, wanted) = (update.feature.as_str(), update.max_version_level);
    let invalid = |why: &str| Err(format!("Invalid update version {wanted} for feature {name}. {why}"));
    let kind = if update.allow_downgrade { SAFE_DOWNGRADE } else { update.upgrade_type };
    if !(UPGRADE..=UNSAFE_DOWNGRADE).contains(&kind) {
        return invalid("The controller does not support the given upgrade type.");
    }
    if wanted < 0 {
        return invalid("A feature version cannot be less than 0.");
    }
    let Some(Feature { lowest, level, .. }) = FEATURES.iter().find(|feature| feature.name == name) else {
        return invalid(&match wanted {
            0 => format!("Feature {name} not found."),
            _ => format!("Local controller {controller} does not support this feature."),
        });
    };
    if !(*lowest..=*level).contains(&wanted) {
        return invalid(&format!("Local controller {controller} only supports versions {lowest}-{level}"));
    }
    let why = match kind {
        _ if wanted == *level => return Ok(()),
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
    Err(format!("Unsupported {name} downgrade from {level} to {wanted}. {why}"))
}
