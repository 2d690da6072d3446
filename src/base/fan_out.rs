//! Asks several members at once, and waits until enough have answered.
//!
//! Invariant: a silent member delays no answer of another member. Dropping a [`FanOut`] ends its open
//! questions. Tasks: none; the questions run while the caller waits.

use futures::StreamExt;
use futures::future::{Join, Ready, join, ready};
use futures::stream::FuturesUnordered;

/// A question, with the member's position in the list and the member.
type Question<M, F> = Join<Ready<(usize, M)>, F>;

/// The open questions to some members.
#[must_use = "no member is asked before the caller waits"]
pub struct FanOut<M, F: Future> {
    open: FuturesUnordered<Question<M, F>>,
}

impl<M, F: Future> std::fmt::Debug for FanOut<M, F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "FanOut({} open)", self.open.len())
    }
}

impl<M: Clone, F: Future> FanOut<M, F> {
    /// Prepares a question to each member. A question has its own timeout and repetitions.
    pub fn new(members: impl IntoIterator<Item = M>, mut ask: impl FnMut(M) -> F) -> Self {
        let open = FuturesUnordered::new();
        for (position, member) in members.into_iter().enumerate() {
            open.push(join(ready((position, member.clone())), ask(member)));
        }
        Self { open }
    }

    /// Waits for the next answer. Returns `None` once all members have answered.
    pub async fn next(&mut self) -> Option<(M, F::Output)> {
        let ((_, member), answer) = self.open.next().await?;
        Some((member, answer))
    }

    /// Waits until `is_enough` holds, or all members have answered. The questions record their own results.
    pub async fn until(mut self, is_enough: impl Fn() -> bool) {
        while !is_enough() && self.next().await.is_some() {}
    }

    /// Waits for the first answer that `accepts` accepts. Returns whether there is one.
    pub async fn any(mut self, accepts: impl Fn(F::Output) -> bool) -> bool {
        while let Some((_, answer)) = self.next().await {
            if accepts(answer) {
                return true;
            }
        }
        false
    }

    /// Waits for all answers, and returns them in the order of the members.
    pub async fn all(mut self) -> Vec<(M, F::Output)> {
        let mut answers = Vec::with_capacity(self.open.len());
        while let Some(answer) = self.open.next().await {
            answers.push(answer);
        }
        answers.sort_by_key(|((position, _), _)| *position);

        let mut ordered = Vec::with_capacity(answers.len());
        for ((_, member), answer) in answers {
            ordered.push((member, answer));
        }
        ordered
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::*;

    async fn answer_after(seconds: u64) -> u64 {
        sleep(Duration::from_secs(seconds)).await;
        10 * seconds
    }

    #[tokio::test(start_paused = true)]
    async fn all_answers_keep_the_order_of_the_members() {
        let began = Instant::now();
        let answers = FanOut::new([3, 1, 2], answer_after).all().await;
        assert_eq!(answers, [(3, 30), (1, 10), (2, 20)]);
        assert_eq!(began.elapsed().as_secs(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_member_does_not_delay_enough_answers() {
        let began = Instant::now();
        let ask = || FanOut::new([1000, 1, 2], answer_after);
        assert!(ask().any(|answer| answer == 20).await);
        assert_eq!(began.elapsed().as_secs(), 2);

        let answered = Cell::new(0);
        let count = async |seconds| {
            answer_after(seconds).await;
            answered.set(answered.get() + 1);
        };
        let asked = FanOut::new([1000, 1, 2], &count);
        asked.until(|| answered.get() == 2).await;
        assert_eq!(began.elapsed().as_secs(), 4);
        assert!(!ask().any(|answer| answer == 0).await);
    }
}
