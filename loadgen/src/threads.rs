//! Distributes partitions across worker threads and runs one reactor per thread.

use std::collections::BTreeMap;
use std::future::Future;
use std::rc::Rc;

use reactor::Builder;

use crate::args::TargetArgs;
use crate::client::{ClientError, Cluster, PartitionLeader, Topic};
use crate::tally::{RecorderLink, Tally, Window};
use crate::team::Team;
use crate::topic_set::TopicSet;

/// The partitions assigned to one worker thread, or to one of several clients that [`divide`] gives a thread.
#[derive(Clone, Debug)]
pub(crate) struct ThreadAssignment {
    /// The index of the thread or client, counted from 0.
    pub(crate) thread: usize,
    /// The total number of threads or clients.
    pub(crate) threads: usize,
    pub(crate) topic: Topic,
    pub(crate) partitions: Vec<PartitionLeader>,
}

impl ThreadAssignment {
    /// Returns `(thread index, thread count)`.
    pub(crate) fn index_and_count(&self) -> (usize, usize) {
        (self.thread, self.threads)
    }

    /// Returns this thread's portion of `total`. The remainder goes to the first threads.
    pub(crate) fn portion_of(&self, total: u64) -> u64 {
        let (threads, thread) = (self.threads as u64, self.thread as u64);
        total / threads + u64::from(thread < total % threads)
    }

    /// Groups the partitions by leader.
    pub(crate) fn by_leader(&self) -> BTreeMap<i32, Vec<PartitionLeader>> {
        let mut groups: BTreeMap<i32, Vec<PartitionLeader>> = BTreeMap::new();
        for partition in &self.partitions {
            groups.entry(partition.leader).or_default().push(*partition);
        }
        groups
    }
}

/// Looks up or creates the topic and assigns its partitions round-robin. Uses no more threads than there are
/// partitions.
pub(crate) fn assign_partitions(target: &TargetArgs) -> Result<Vec<ThreadAssignment>, ClientError> {
    let connect_config = target.cluster.connect_config()?;
    let spec = target.topic_spec();
    let find = || async move { Cluster::connect(&connect_config).await?.ensure_topic(&spec).await };
    let topic = Builder::new("loadgen-setup").run(find).map_err(ClientError::reactor_failed)??;
    let threads = target.cluster.threads.min(topic.partitions.len());
    let assignment = |thread| ThreadAssignment {
        thread,
        threads,
        topic: topic.clone(),
        partitions: topic.partitions.iter().skip(thread).step_by(threads).copied().collect(),
    };
    Ok((0..threads).map(assignment).collect())
}

/// How the clients of a topic share it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sharing {
    /// This many clients each get all partitions.
    Whole(usize),
    /// The clients divide the partitions, and are as many as it takes to occupy the threads.
    Sliced,
}

/// Returns how many clients [`divide`] creates for each topic.
pub(crate) fn clients_per_topic(
    topics: &TopicSet,
    sharing: Sharing,
    threads_each: usize,
    team: &Team,
) -> usize {
    let partitions = topics.0.iter().map(|each| each.topic.partitions.len());
    match sharing {
        Sharing::Whole(clients) => clients,
        Sharing::Sliced => partitions.fold((threads_each * team.size).div_ceil(topics.0.len()), usize::min),
    }
}

/// Creates the clients of all topics, numbered topic by topic, and deals them to the threads of all workers.
/// Returns the clients of each of this worker's threads. There is at least one thread, which may have none.
pub(crate) fn divide(
    topics: &TopicSet,
    sharing: Sharing,
    threads_each: usize,
    team: &Team,
) -> Vec<Vec<ThreadAssignment>> {
    let threads = threads_each * team.size;
    let per_topic = clients_per_topic(topics, sharing, threads_each, team);
    let slices = if sharing == Sharing::Sliced { per_topic } else { 1 };
    let clients = topics.0.len() * per_topic;
    let client = |index: usize| {
        let topic = topics.0[index / per_topic].topic.clone();
        let partitions = topic.partitions.iter().skip(index % slices).step_by(slices).copied().collect();
        ThreadAssignment { thread: index, threads: clients, topic, partitions }
    };
    let used = team.threads(threads).filter(|(thread, _)| *thread < clients.max(team.size));
    used.map(|(thread, _)| (thread..clients).step_by(threads).map(client).collect()).collect()
}

/// Runs `work` for each assignment on its own reactor thread, pinned round-robin to `cores` if any are given.
///
/// Returns the results and the merged statistics of all threads, or the first error.
pub(crate) fn run<Input, T, Work, Fut>(
    assignments: Vec<Input>,
    cores: &[usize],
    link: &RecorderLink,
    work: Work,
) -> Result<(Vec<T>, Window), ClientError>
where
    Input: Send + 'static,
    T: Send + 'static,
    Work: FnOnce(Input, Rc<Tally>) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = Result<T, ClientError>> + 'static,
{
    let spawn = |(index, assignment): (usize, Input)| {
        let (work, link) = (work.clone(), link.clone());
        let thread_main = move || async move {
            let stop = link.stop.clone();
            let tally = Tally::start(link);
            let result = work(assignment, tally.clone()).await;
            if result.is_err() {
                // The other threads may be waiting for this one.
                stop.set();
            }
            let window = tally.finish();
            result.map(|result| (result, window))
        };
        let core = cores.get(index % cores.len().max(1)).copied();
        Builder::new(format!("loadgen-{index}"))
            .cpu(core)
            .spawn(thread_main)
            .map_err(ClientError::reactor_failed)
    };
    let handles = assignments.into_iter().enumerate().map(spawn).collect::<Result<Vec<_>, _>>()?;
    // Join all threads, even if one has failed.
    let joined: Vec<_> = handles.into_iter().map(reactor::JoinHandle::join).collect();
    let (mut results, mut total) = (Vec::new(), Window::default());
    for joined in joined {
        let (result, window) = joined.map_err(ClientError::reactor_failed)??;
        total.add(&window);
        results.push(result);
    }
    Ok((results, total))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;
    use crate::tally::StopFlag;

    #[test]
    fn threads_are_pinned_round_robin() {
        let (recorder, _receiver) = mpsc::sync_channel(100);
        let link = RecorderLink {
            part: 0,
            started: reactor::now(),
            counted_from: reactor::now(),
            interval: Duration::from_secs(1),
            stop: StopFlag::default(),
            recorder,
        };
        let allowed = reactor::allowed_cpus();
        let pinned: Vec<usize> = allowed.iter().copied().rev().take(2).collect();
        let cores_of = |cores: &[usize]| {
            let affinity = |(), _| async { Ok(reactor::allowed_cpus()) };
            run(vec![(); 3], cores, &link, affinity).unwrap().0
        };
        let expected: Vec<Vec<usize>> = (0..3).map(|thread| vec![pinned[thread % pinned.len()]]).collect();
        assert_eq!(cores_of(&pinned), expected);
        assert_eq!(cores_of(&[]), vec![allowed; 3], "threads should not be pinned by default");
    }

    #[test]
    fn portions_add_up_to_total() {
        let topic =
            Topic { name: "t".into(), id: wire::kafka::Uuid::ZERO, replicas: 1, partitions: Vec::new() };
        for (threads, total) in [(1, 10), (3, 10), (4, 3), (7, 0)] {
            let assignment =
                |thread| ThreadAssignment { thread, threads, topic: topic.clone(), partitions: Vec::new() };
            let parts: Vec<u64> = (0..threads).map(|thread| assignment(thread).portion_of(total)).collect();
            assert_eq!(parts.iter().sum::<u64>(), total);
            assert!(parts.iter().max().unwrap_or(&0) - parts.iter().min().unwrap_or(&0) <= 1);
        }
    }
}
