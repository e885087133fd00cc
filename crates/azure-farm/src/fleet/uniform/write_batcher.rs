//! Coalesces writes: requests that arrive during a write are sent together in the next one.

use std::mem;
use std::sync::{Mutex, PoisonError};

use tokio::sync::oneshot::{self, Receiver, Sender};

/// A request, and the channel for its result.
pub(in crate::fleet) type Asked<T, R> = (T, Sender<R>);

/// The single writer of one resource.
#[derive(Debug)]
pub(in crate::fleet) struct WriteBatcher<T, R> {
    waiting: Mutex<Vec<Asked<T, R>>>,
    writing: tokio::sync::Mutex<()>,
}

impl<T, R> Default for WriteBatcher<T, R> {
    fn default() -> WriteBatcher<T, R> {
        WriteBatcher {
            waiting: Mutex::default(),
            writing: tokio::sync::Mutex::default(),
        }
    }
}

impl<T, R> WriteBatcher<T, R> {
    fn waiting(&self) -> std::sync::MutexGuard<'_, Vec<Asked<T, R>>> {
        // Nothing under this lock panics.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a write. Either the current writer sends it, or this call sends everything queued
    /// until `gathered` with `write`. Returns None if the writer was cancelled and the outcome is
    /// unknown.
    pub(in crate::fleet) async fn write<Written: Future<Output = ()>>(
        &self,
        what: T,
        gathered: impl Future<Output = ()>,
        write: impl FnOnce(Vec<Asked<T, R>>) -> Written,
    ) -> Option<R> {
        let (tell, mut receiver) = oneshot::channel();
        self.waiting().push((what, tell));
        let _writing = self.writing.lock().await;
        if let Some(answer) = poll_reply(&mut receiver) {
            return answer;
        }
        gathered.await;
        let together = mem::take(&mut *self.waiting());
        write(together).await;
        poll_reply(&mut receiver).flatten()
    }
}

/// None while pending; otherwise the result, which is empty if the writer is gone.
fn poll_reply<R>(receiver: &mut Receiver<R>) -> Option<Option<R>> {
    match receiver.try_recv() {
        Ok(answer) => Some(Some(answer)),
        Err(oneshot::error::TryRecvError::Closed) => Some(None),
        Err(oneshot::error::TryRecvError::Empty) => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::join_all;
    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn concurrent_writes_are_batched_and_each_caller_gets_its_result() {
        let batcher = WriteBatcher::default();
        let writes = AtomicUsize::new(0);
        let all = (0..50_u32).map(|number| {
            batcher.write(number, yield_now(), |together| async {
                writes.fetch_add(1, Ordering::Relaxed);
                yield_now().await;
                for (number, tell) in together {
                    // Nobody who asked is gone here.
                    let _ = tell.send(number * 2);
                }
            })
        });
        let told: Vec<Option<u32>> = join_all(all).await;
        assert_eq!(
            told,
            (0..50).map(|number| Some(number * 2)).collect::<Vec<_>>()
        );
        assert_eq!(writes.into_inner(), 1);
    }

    #[tokio::test]
    async fn a_caller_gets_no_result_if_the_writer_is_dropped() {
        let batcher = WriteBatcher::default();
        let stopped = |together: Vec<Asked<i32, ()>>| async { drop(together) };
        let told = batcher.write(1, yield_now(), stopped);
        assert_eq!(told.await, None);
    }
}
