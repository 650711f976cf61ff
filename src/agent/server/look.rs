//! Answers read-only calls that need processes and connections. Only a few run at a time, and equal calls share one
//! answer.

use std::{future::Future, sync::Arc};

use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    time::timeout,
};
use tonic::Status;

use crate::agent::server::{answer, service::LIMIT};

/// How many answers are computed at the same time. With two, one slow answer does not delay the others.
const MOST_AT_ONCE: usize = 2;
/// How many different read-only calls can wait for their turn.
const WAITING: usize = 16;

/// Waiting questions, and the channels for their answers.
type Waiting<Q, A> = Mutex<Vec<(Q, watch::Receiver<Option<A>>)>>;

/// Lets equal waiting calls share one answer. No call joins work that has begun, so no answer predates its call.
pub(super) struct SharedAnswers<Q, A> {
    turns: Arc<Semaphore>,
    /// Questions that nobody has started to answer.
    waiting: Arc<Waiting<Q, A>>,
}

impl<Q, A> Default for SharedAnswers<Q, A> {
    fn default() -> Self {
        Self { turns: Arc::new(Semaphore::new(MOST_AT_ONCE)), waiting: Arc::default() }
    }
}

impl<Q: PartialEq + Clone + Send + 'static, A: Clone + Send + Sync + 'static> SharedAnswers<Q, A> {
    /// Returns the answer to `question`, computed by `look`, or by the future of an equal question that still waits.
    /// Work that has started runs to its end, even if all callers disconnect.
    ///
    /// # Errors
    /// If too many different questions are waiting, or if there is no answer in time.
    pub(super) async fn ask(
        &self,
        question: Q,
        look: impl Future<Output = A> + Send + 'static,
    ) -> Result<A, Status> {
        let mut answer = self.join(question, look)?;
        let answered = async {
            let answer = answer.wait_for(Option::is_some).await;
            answer.ok().and_then(|answer| answer.clone()).ok_or_else(answer::crashed)
        };
        answer::within(LIMIT, answered).await
    }

    /// Returns where the answer to `question` will appear. It starts `look` unless an equal question is waiting.
    fn join(
        &self,
        question: Q,
        look: impl Future<Output = A> + Send + 'static,
    ) -> Result<watch::Receiver<Option<A>>, Status> {
        let mut waiting = self.waiting.lock();
        if let Some((_, answer)) = waiting.iter().find(|(asked, _)| *asked == question) {
            return Ok(answer.clone());
        }
        if waiting.len() >= WAITING {
            return Err(answer::too_many());
        }
        let (sender, answer) = watch::channel(None);
        waiting.push((question.clone(), answer.clone()));
        let (turns, all) = (self.turns.clone(), self.waiting.clone());
        tokio::spawn(async move {
            let _turn = turns.acquire_owned().await;
            all.lock().retain(|(asked, _)| *asked != question);
            if sender.is_closed() {
                // All callers have disconnected.
                return;
            }
            // Each part of a look has its own limit. This limit catches parts that forgot theirs, because other
            // questions are waiting.
            if let Ok(found) = timeout(LIMIT, look).await {
                sender.send_replace(Some(found));
            }
        });
        Ok(answer)
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicU32, Ordering},
        time::Duration,
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn who_asks_the_same_shares_a_look_that_began_afterwards() {
        let (looks, begun) = (SharedAnswers::default(), Arc::new(AtomicU32::new(0)));
        let ask = |question: u32| {
            let begun = begun.clone();
            looks.ask(question, async move {
                let number = begun.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(200)).await;
                number
            })
        };
        let later = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            tokio::join!(ask(1), ask(1), ask(1))
        };
        let (first, (second, third, fourth)) = tokio::join!(ask(1), later);
        let all = [first, second, third, fourth].map(|answer| answer.expect("an answer"));
        assert_eq!(all, [0, 1, 1, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_goes_away_leaves_no_more_looks_behind_than_there_are_turns() {
        let (looks, running) = (SharedAnswers::default(), Arc::new(AtomicU32::new(0)));
        for question in 0..100 {
            let running = running.clone();
            let asked = looks.ask(question, async move {
                running.fetch_add(1, Ordering::Relaxed);
                std::future::pending::<()>().await;
            });
            let _ = tokio::time::timeout(Duration::from_millis(1), asked).await;
        }
        assert_eq!(running.load(Ordering::Relaxed), 2);
        assert_eq!(looks.waiting.lock().len(), WAITING);
    }
}
