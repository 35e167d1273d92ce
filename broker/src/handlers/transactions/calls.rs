//! One way to the leader of a partition, be that this shard, another, or one of another node.

use std::rc::Rc;

use reactor::Priority;

use super::{admission, markers};
use crate::coordinator::transaction::limits::ADMITTED_WITHIN;
use crate::handlers::Context;
use crate::ids::{NodeId, ShardId};
use crate::metadata::image::MetadataImage;
use crate::metadata::partition::Partition;
use crate::shard::transactions::{Answer, Call};

/// A shard of any node.
pub(crate) type Leader = (NodeId, ShardId);

/// Serves those of other nodes, for as long as the shard lives.
pub async fn serve_peers(context: Rc<Context>) {
    let Some(streams) = &context.streams else { return };
    while let Some((version, call, owed)) = streams.next_call().await {
        let served = serve(Rc::clone(&context), version, call);
        reactor::spawn(Priority::Latency, "call", async move { owed.answer(served.await) }).detach();
        reactor::give_way().await;
    }
}

pub(crate) fn leader_of(image: &MetadataImage, partition: &Partition) -> Option<Leader> {
    image.serving(partition).map(|replica| (replica.node, image.shard_of(replica)))
}

pub(crate) async fn call(context: &Rc<Context>, to: Leader, call: Call) -> Answer {
    let version = context.shard.image().version();
    match context.streams.as_ref().filter(|_| to.0 != context.shard.image().local_node()) {
        Some(streams) => streams.call(to, call).await,
        None => context
            .on_shard_uncounted(to.1, move |owner| serve(owner, version, call))
            .await
            .unwrap_or(Answer::None),
    }
}

/// With the caller's image or a newer one: a coordinator takes a topic that it does not know for deleted.
async fn serve(context: Rc<Context>, version: u64, call: Call) -> Answer {
    if reactor::timeout(ADMITTED_WITHIN, context.shard.image_since(version)).await.is_err() {
        return Answer::None;
    }
    match call {
        Call::Admit(admit) => {
            Answer::Admitted(Box::pin(admission::decide(&context, admit)).await.map_err(i16::from))
        }
        Call::Mark(mark) => Answer::Marked(Box::pin(markers::write(&context, mark)).await),
        Call::Lag(positions) => Answer::Lag(crate::handlers::groups::lag::behind(&context, &positions)),
    }
}
