//! Looks at the topics behind the queues. Deliveries may repeat, so only a topic shows how often a message is stored.

use std::rc::Rc;

use broker_node::start::simulated;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use reactor::sleep;
use wire::kafka::ErrorCode;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::record::Records;
use wire::kafka::record_batch::Batches;

use super::super::clients::copiers::Exit;
use super::super::inspect::replicas;
use super::super::test_cluster::SECOND;
use super::Workload;
use super::history::number_of;
use super::topology::Queue;
use crate::workload::consumer::concat_records;

/// Returns a Kafka consumer for each queue to which clients publish. It misses the records that are deleted first.
pub(super) fn readers(workload: &Rc<Workload>) -> Vec<LocalBoxFuture<'static, ()>> {
    let queues = Queue::ALL.into_iter().filter(|queue| !queue.is_forwarded_to());
    queues.map(|queue| read(Rc::clone(workload), queue).boxed_local()).collect()
}

/// Returns the topics of queues and of the delayed exchange in which a replica still has records.
pub(super) fn nonempty_topics() -> Vec<String> {
    let mut names = Vec::new();
    for shard in simulated::shards() {
        let image = shard.image();
        for replica in shard.partitions() {
            let topic = image.topic_by_id(&replica.id.topic).filter(|topic| !topic.internal);
            let has_records = replica.log_start_offset() < replica.log.end_offset().0;
            names.extend(topic.filter(|_| has_records).map(|topic| topic.name.to_string()));
        }
    }
    names
}

/// Returns whether the cleaner has removed records behind a held message.
pub(super) fn is_space_reclaimed() -> bool {
    replicas(Queue::Pinned.name())
        .iter()
        .any(|replica| replica.log.cleaned_up_to().0 > replica.log_start_offset())
}

async fn read(workload: Rc<Workload>, queue: Queue) {
    let (mut client, mut next) = (workload.client(0, &format!("log of {}", queue.name())), 0);
    client.topic = queue.name();
    while !workload.history.borrow().is_finished {
        sleep(SECOND / 4).await;
        let replicas = replicas(queue.name());
        next = replicas.iter().map(|replica| replica.log_start_offset()).fold(next, i64::max);
        let has_records = replicas.iter().any(|replica| replica.high_watermark() > next);
        drop(replicas);
        if !has_records {
            continue;
        }
        let partitions =
            vec![FetchPartition { fetch_offset: next, partition_max_bytes: 1 << 20, ..Default::default() }];
        let topics = vec![FetchTopic { topic: queue.name().into(), partitions, ..Default::default() }];
        let request = FetchRequest { max_bytes: 1 << 20, topics, ..Default::default() };
        let response = client
            .call_with_retry(None, 12, &request, |response| response.responses[0].partitions[0].error_code);
        let response = match response.await {
            Ok(response) => response,
            Err(Exit::Rejected(ErrorCode::OffsetOutOfRange)) => continue,
            Err(_) => workload.fail(&format!("failed to read the topic of {queue:?}")),
        };
        for batch in
            Batches::new(concat_records(&response.responses[0].partitions[0].records)).map_while(Result::ok)
        {
            for record in
                Records::new(&batch, usize::MAX).unwrap().map(Result::unwrap).filter(|it| it.offset >= next)
            {
                let number = number_of(&record.value.unwrap()).expect("a stored body is corrupt");
                workload.history.borrow_mut().logs.entry(queue).or_default().push(number);
                workload.count("records read from topics", 1);
            }
            next = next.max(batch.header.base_offset + i64::from(batch.header.last_offset_delta) + 1);
        }
        workload
            .count("samples with reclaimed space", (queue == Queue::Pinned && is_space_reclaimed()).into());
    }
}
