//! Lets all shards share the answer to a question that involves every shard.
//!
//! If each shard asked all others, the calls would grow with the square of their number. Each asks [`SURVEY_SHARD`]
//! instead, which repeats the question only once its last answer is too old.

use std::cell::RefCell;
use std::time::Duration;

use broker_config::ids::ShardId;
use reactor::Instant;
use reactor::sync::Semaphore;

/// The shard that asks the others on behalf of its node.
pub const SURVEY_SHARD: ShardId = ShardId(0);

/// The latest answer to one question. Only the instance on [`SURVEY_SHARD`] is used.
pub struct Survey<T> {
    asking: Semaphore,
    latest: RefCell<Option<(Instant, T)>>,
}

impl<T> Default for Survey<T> {
    fn default() -> Self {
        Self { asking: Semaphore::new(1), latest: RefCell::new(None) }
    }
}

impl<T: Clone> Survey<T> {
    /// Returns the latest answer, however old it is.
    pub fn latest(&self) -> Option<T> {
        self.latest.borrow().as_ref().map(|(_, answer)| answer.clone())
    }

    /// Returns the latest answer if it arrived less than `age_max` ago, and otherwise that of `ask`. Callers that
    /// arrive meanwhile wait for the same answer.
    pub async fn answer(&self, age_max: Duration, ask: impl Future<Output = T>) -> T {
        let _permit = self.asking.acquire(1).await;
        if let Some((_, answer)) = self.latest.borrow().as_ref().filter(|(at, _)| at.elapsed() < age_max) {
            return answer.clone();
        }
        let answer = ask.await;
        self.latest.replace(Some((reactor::now(), answer.clone())));
        answer
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::join::join_all;

    #[test]
    fn callers_share_an_answer_until_it_is_too_old() {
        let test = || async {
            let (survey, rounds) = (Survey::default(), Cell::new(0));
            let ask = async || {
                reactor::sleep(Duration::from_millis(1)).await;
                rounds.update(|count| count + 1);
                rounds.get()
            };
            let answers = join_all((0..192).map(|_| survey.answer(Duration::from_secs(60), ask()))).await;
            assert_eq!(answers, [1; 192]);
            assert_eq!(survey.answer(Duration::ZERO, ask()).await, 2);
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
