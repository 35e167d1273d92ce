//! Restores a backup. Each phase can be repeated, and the metadata records which one is current.
//!
//! 1. The topics are created as *restoring*. Their replicas have logs, but no leader, coordinator or timer uses them.
//! 2. Tiered objects are copied to this cluster's prefix, and every replica fills its own log from the bucket.
//! 3. The tier pointers and the other definitions are added, and then the topics are opened.
//!
//! Topic ids, offsets and the leader epochs of batches stay the same, so the logs of the coordinators remain valid.

pub(crate) mod fill;
pub(crate) mod plan;
mod tier;

use std::collections::BTreeSet;
use std::sync::Arc;

use broker_bucket::Bucket;
use broker_config::topic_config::MIRROR_SOURCE;
use broker_controller::command::Decision;
use broker_metadata::records::backup::Phase;
use broker_metadata::records::{Record, TopicIdBytes};
use tracing::warn;

use crate::admin;
use crate::definitions::Definition;
use crate::definitions::import::{self, Origin, Outcome};
use crate::driver::steps::Fill;
use crate::driver::{self, Driver};
use crate::error::{Result, failed};
use crate::format::Index;
use crate::limits::PAGE_ITEMS;
use crate::state::Decide;
use plan::Plan;

/// The definitions that this cluster did not accept. They do not keep the records from being restored.
#[derive(Default)]
pub(crate) struct Rejections {
    count: usize,
    first: Option<String>,
}

impl Rejections {
    pub(crate) fn into_result(self) -> Result {
        let Self { count, first: Some(first) } = self else { return Ok(()) };
        Err(failed(format!(
            "The topics are restored, but {count} definitions are not. The broker's log lists all. {first}"
        )))
    }
}

/// Runs the remaining phases of a restore.
pub(crate) async fn run(driver: &Driver) -> Result<Rejections> {
    let source = &admin::open_bucket(&driver.context, driver.arguments.url.as_deref())?;
    let index = Index::read(source, &driver.arguments.backup().root_key()).await?;
    let plan = Arc::new(Plan::new(driver.arguments.clone(), index)?);
    if driver.current()?.phase == Phase::Preparing {
        create_topics(driver, source, &plan).await?;
        driver.enter(Phase::Copying).await?;
    }
    if driver.current()?.phase == Phase::Copying {
        if driver.tier_copied.get().is_none() {
            tier::copy_objects(driver, source, &plan.index).await?;
            driver.tier_copied.set(Some(driver.progress.get()));
        }
        fill_replicas(driver).await?;
        driver.enter(Phase::Finishing).await?;
    }
    tier::set_pointers(driver, source, &plan.index).await?;
    let rejections = add_definitions(driver, source, &plan).await?;
    change_topics(driver, |topic| Record::TopicConfig { topic, name: MIRROR_SOURCE.to_owned(), value: None })
        .await?;
    Ok(rejections)
}

/// Deletes the topics of a canceled restore.
pub(crate) async fn undo(driver: &Driver) -> Result {
    change_topics(driver, |topic| Record::RemoveTopic { topic }).await
}

async fn create_topics(driver: &Driver, source: &Bucket, plan: &Arc<Plan>) -> Result {
    for key in &plan.index.definitions {
        let page = Definition::read_page(source, key).await?.into_iter();
        let commands =
            page.filter(|definition| plan.includes(definition)).filter_map(|definition| match definition {
                // These determine what the topics inherit. The last phase reports any that are rejected.
                Definition::BrokerConfig { .. } => Some(import::command(definition, Origin::Backup)),
                Definition::Topic(topic) => {
                    let plan = Arc::clone(plan);
                    Some(Decide::new(move |context| plan.create_topic(context, &topic)))
                }
                _ => None,
            });
        driver.propose(commands).await?;
    }
    Ok(())
}

/// Waits for every replica, because each one is in the ISR from the start.
async fn fill_replicas(driver: &Driver) -> Result {
    let (shard, mut nodes) = (&driver.context.shard, BTreeSet::new());
    for (_, partition) in shard.image().partitions().filter(|(topic, _)| topic.config.is_restoring()) {
        nodes.extend(partition.replicas.iter().map(|replica| replica.node));
        reactor::yield_if_needed().await;
    }
    let shards = || driver::shards_of(&shard.image(), |node| nodes.contains(&node));
    let fill = Fill { token: driver.operation.token };
    driver.await_jobs(shards, &fill, driver.tier_copied.get().unwrap_or_default()).await.map(drop)
}

async fn add_definitions(driver: &Driver, source: &Bucket, plan: &Plan) -> Result<Rejections> {
    let mut rejections = Rejections::default();
    for key in &plan.index.definitions {
        let mut page = Definition::read_page(source, key).await?;
        page.retain(|definition| plan.includes(definition) && !matches!(definition, Definition::Topic(_)));
        for outcome in
            driver.propose(page.into_iter().map(|each| import::command(each, Origin::Backup))).await?
        {
            if let Outcome::Rejected(reason) = outcome {
                warn!(%reason, "a definition in the backup was not restored");
                rejections.count += 1;
                rejections.first.get_or_insert(reason);
            }
        }
    }
    Ok(rejections)
}

/// Commits a record for each topic that is being restored. The coordinators come last, because they act on the others.
async fn change_topics(driver: &Driver, record: fn(TopicIdBytes) -> Record) -> Result {
    let image = driver.context.shard.image();
    let mut topics: Vec<_> = image.topics().filter(|topic| topic.config.is_restoring()).collect();
    topics.sort_by_key(|topic| topic.internal);
    for page in topics.chunks(PAGE_ITEMS) {
        let commands = page.iter().map(|topic| topic.id).map(|id| {
            Decide::new(move |context| {
                let records = Vec::from_iter(context.image.has_topic_id(&id).then(|| record(id.0)));
                Ok(Decision { records, response: () })
            })
        });
        driver.propose(commands).await?;
    }
    Ok(())
}
