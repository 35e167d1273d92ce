//! Restores a backup. Each phase can be repeated, and the metadata records which one is current.
//!
//! 1. The topics are created as *restoring*. Their replicas have logs, but no leader, coordinator or timer uses them.
//! 2. Tiered objects are copied to this cluster's prefix, and every replica fills its own log from the bucket.
//! 3. The tier pointers and the other definitions are added, and then the topics are opened.
//!
//! Offsets and the leader epochs of batches stay the same. In a new cluster, so do topic ids, and the logs of the
//! coordinators remain valid. A cluster that is in use keeps its own coordinators. There, step 2 ends by copying the
//! positions of the topics' [`readers`] out of the backup's coordinator logs.

pub(crate) mod fill;
pub(crate) mod groups;
pub(crate) mod plan;
mod readers;
mod selection;
mod tier;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_bucket::Bucket;
use broker_config::topic_config::MIRROR_SOURCE;
use broker_controller::command::{Decision, Mode};
use broker_metadata::messaging::queue::{GROUP_PREFIX, QueueDefinition};
use broker_metadata::records::backup::Phase;
use broker_metadata::records::{Record, TopicIdBytes};
use tracing::warn;
use wire::kafka::{ErrorCode, Str, Uuid};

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
use readers::Readers;

/// Adds definitions in dependency order, and notes the rejected ones. Those do not keep the records from being restored.
#[derive(Default)]
struct Additions {
    /// The ids of the queues with `x-source`, by the name of their internal group.
    sourced: BTreeMap<Str, Uuid>,
    rejected: usize,
    first_rejection: Option<String>,
}

impl Additions {
    async fn add(&mut self, driver: &Driver, definitions: Vec<Definition>) -> Result {
        let commands =
            definitions.into_iter().map(|each| self.command(each).fenced_by(driver.operation.token));
        let commands: Vec<_> = commands.collect();
        if commands.is_empty() {
            return Ok(());
        }
        for outcome in driver.context.control.propose(commands, Mode::Apply).await? {
            let reason = match outcome {
                Ok(Outcome::Created | Outcome::Existed) => continue,
                Ok(Outcome::Rejected(reason)) => reason,
                // A retry would meet the same limit, and this phase cannot be canceled.
                Err(error) if error.code == ErrorCode::PolicyViolation => error.message,
                Err(error) => return Err(error.into()),
            };
            warn!(%reason, "a definition in the backup was not restored");
            self.rejected += 1;
            self.first_rejection.get_or_insert(reason);
        }
        Ok(())
    }

    fn command(&mut self, definition: Definition) -> Decide<Outcome> {
        if let Definition::Queue(queue) = &definition
            && let Some(stored) = queue.stored.filter(|stored| !stored.owns_topic)
        {
            self.sourced.insert(QueueDefinition::group_of(Uuid(stored.id)), Uuid(stored.id));
        }
        match definition {
            // The internal group of a queue holds its protection, and no command accepts such a name.
            Definition::GroupConfig { name: group, configs, .. } if group.starts_with(GROUP_PREFIX) => {
                let queue = self.sourced.get(group.as_str()).copied();
                Decide::new(move |context| {
                    let exists = queue.is_some_and(|id| context.image.messaging().queue_by_id(&id).is_some());
                    let records =
                        configs.iter().filter(|_| exists).map(|(name, value)| Record::GroupConfig {
                            group: group.clone(),
                            name: name.clone(),
                            value: Some(value.clone()),
                        });
                    let records: Vec<_> = records.collect();
                    Ok(match context.require_version(&records) {
                        Ok(()) => Decision { records, response: Outcome::Created },
                        Err(error) => {
                            Decision { records: Vec::new(), response: Outcome::Rejected(error.message) }
                        }
                    })
                })
            }
            other => import::command(other, Origin::Backup),
        }
    }

    fn into_result(self) -> Result {
        let Self { rejected, first_rejection: Some(first), .. } = self else { return Ok(()) };
        Err(failed(format!(
            "The topics are restored, but {rejected} definitions are not. The broker's log lists all. {first}"
        )))
    }
}

/// Runs the remaining phases of a restore. The outer error calls for another attempt, and the inner one is final.
pub(crate) async fn run(driver: &Driver) -> Result<Result> {
    let source = &admin::open_bucket(&driver.context, driver.arguments.url.as_deref())?;
    let index = Index::read(source, &driver.arguments.backup().root_key()).await?;
    let plan = Arc::new(Plan::new(driver.arguments.clone(), index)?);
    if !driver.arguments.offsets_of.is_empty() {
        return Readers::find(driver, source, &plan).await?.reset_groups().await;
    }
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
        if driver.arguments.with_readers {
            Readers::find(driver, source, &plan).await?.restore_positions().await?;
        }
        driver.enter(Phase::Finishing).await?;
    }
    tier::set_pointers(driver, source, &plan.index).await?;
    let additions = add_definitions(driver, source, &plan).await?;
    change_topics(driver, |topic| Record::TopicConfig { topic, name: MIRROR_SOURCE.to_owned(), value: None })
        .await?;
    Ok(additions.into_result())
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

async fn add_definitions(driver: &Driver, source: &Bucket, plan: &Plan) -> Result<Additions> {
    let mut additions = Additions::default();
    for key in &plan.index.definitions {
        let mut page = Definition::read_page(source, key).await?;
        page.retain(|definition| plan.includes(definition) && !matches!(definition, Definition::Topic(_)));
        additions.add(driver, page).await?;
    }
    if driver.arguments.with_readers {
        for page in Readers::find(driver, source, plan).await?.into_queue_definitions().chunks(PAGE_ITEMS) {
            additions.add(driver, page.to_vec()).await?;
        }
    }
    Ok(additions)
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
