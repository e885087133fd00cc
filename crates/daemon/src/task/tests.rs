use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::clock::ManualClock;

fn tasks() -> (TaskRegistry, ManualClock) {
    let clock = ManualClock::default();
    (
        TaskRegistry::new(Arc::new(clock.clone()), CancellationToken::new()),
        clock,
    )
}

const DEADLINE: Duration = Duration::from_secs(5);

#[tokio::test]
async fn a_critical_error_cancels_everything_and_is_the_reason() {
    let (tasks, _clock) = tasks();
    let idle = tasks.spawn("idle", TaskPolicy::BACKGROUND, std::future::pending::<()>());
    tasks.spawn("raft", TaskPolicy::SERVICE, async {
        Err(io::Error::other("log is gone"))
    });

    let ended = tasks.finish(DEADLINE).await;
    let failure = TaskFailure {
        task: "raft",
        how: "failed",
        reason: "log is gone".to_owned(),
    };
    assert_eq!(ended, Err(UncleanShutdown::Failure(failure)));
    assert_eq!(idle.join().await, TaskExit::Cancelled);
}

#[tokio::test]
async fn a_critical_panic_is_reported_with_its_message() {
    let (tasks, _clock) = tasks();
    tasks.spawn("applier", TaskPolicy::SERVICE, async {
        let gap: u64 = "7".parse().expect("a number");
        assert!(gap == 0, "gap at {gap}");
    });
    let ended = tasks
        .finish(DEADLINE)
        .await
        .expect_err("the panic ends the process");
    assert_eq!(ended.to_string(), "task applier panicked: gap at 7");
}

#[tokio::test]
async fn the_first_failure_stays_the_reason() {
    let (tasks, _clock) = tasks();
    let first = tasks.spawn("first", TaskPolicy::SERVICE, async {
        Err(io::Error::other("a"))
    });
    first.join().await;
    let second = tasks.spawn("second", TaskPolicy::SERVICE, async {
        Err(io::Error::other("b"))
    });
    second.join().await;
    let ended = tasks
        .finish(DEADLINE)
        .await
        .expect_err("two critical failures");
    assert_eq!(ended.to_string(), "task first failed: a");
}

#[tokio::test]
async fn an_error_of_a_request_leaves_the_process_alone() {
    let (tasks, _clock) = tasks();
    let task = tasks.spawn("request", TaskPolicy::REQUEST, async {
        Err(io::Error::other("no"))
    });
    assert_eq!(task.join().await, TaskExit::Failed("no".to_owned()));
    assert!(!tasks.cancelled().is_cancelled());
    assert_eq!(tasks.live(), Vec::<&str>::new());
}

#[tokio::test]
async fn shutdown_waits_for_draining_tasks_only() {
    let (tasks, _clock) = tasks();
    let drained = Arc::new(AtomicBool::new(false));
    let (token, flag) = (tasks.cancelled(), drained.clone());
    tasks.spawn("server", TaskPolicy::SERVICE, async move {
        token.cancelled().await;
        tokio::task::yield_now().await;
        flag.store(true, Ordering::SeqCst);
    });
    tasks.spawn("watcher", TaskPolicy::WATCHER, std::future::pending::<()>());
    tasks.cancelled().cancel();
    assert_eq!(tasks.finish(DEADLINE).await, Ok(()));
    assert!(drained.load(Ordering::SeqCst));
}

#[tokio::test]
async fn a_task_that_ignores_shutdown_is_named() {
    let (tasks, clock) = tasks();
    tasks.spawn("deaf", TaskPolicy::SERVICE, std::future::pending::<()>());
    tasks.cancelled().cancel();
    let waiting = tasks.finish(DEADLINE);
    let driver = async {
        clock.wait_for_sleepers(1).await;
        clock.advance(DEADLINE);
    };
    let (ended, ()) = tokio::join!(waiting, driver);
    assert_eq!(
        ended,
        Err(UncleanShutdown::Stuck(StuckTasks {
            tasks: vec!["deaf"],
            after: DEADLINE
        }))
    );
}

#[tokio::test]
async fn a_job_returns_its_value_and_dropping_it_cancels_its_work() {
    let (tasks, _clock) = tasks();
    assert_eq!(tasks.job("sum", async { 3 + 4 }).value().await, Ok(7));

    let (tell, dropped) = oneshot::channel();
    let guard = Tell(Some(tell));
    let job = tasks.job("forever", async move {
        let _guard = guard;
        std::future::pending::<()>().await;
    });
    drop(job);
    dropped.await.expect("the guard was dropped with the work");
}

#[tokio::test]
async fn a_panic_in_a_job_or_blocking_work_is_returned_with_its_message() {
    let (tasks, _clock) = tasks();
    let lost = tasks.job("sum", async { panic!("overflow") }).value().await;
    let outcome = TaskExit::Panicked("overflow".to_owned());
    assert_eq!(
        lost,
        Err::<(), _>(JobLost {
            task: "sum",
            outcome: outcome.clone()
        })
    );

    assert_eq!(tasks.blocking("disk", || 5).await, Ok(5));
    let lost = tasks.blocking("disk", || panic!("overflow")).await;
    assert_eq!(
        lost,
        Err::<(), _>(JobLost {
            task: "disk",
            outcome
        })
    );
    assert!(!tasks.cancelled().is_cancelled());
}

#[tokio::test]
async fn a_critical_thread_ends_the_process_like_a_task() {
    let (tasks, _clock) = tasks();
    let work = || Err(io::Error::other("fsync failed"));
    let handle = tasks
        .thread("log", TaskPolicy::SERVICE, work)
        .expect("a thread");
    assert_eq!(
        handle.join().await,
        TaskExit::Failed("fsync failed".to_owned())
    );
    let ended = tasks.finish(DEADLINE).await.expect_err("the thread failed");
    assert_eq!(ended.to_string(), "task log failed: fsync failed");
}

/// Says when it is dropped.
struct Tell(Option<oneshot::Sender<()>>);

impl Drop for Tell {
    fn drop(&mut self) {
        let _ = self.0.take().map(|tell| tell.send(()));
    }
}

#[tokio::test]
async fn a_lock_is_held_until_its_blocking_thread_finishes() {
    let (tasks, _clock) = tasks();
    let lock = Arc::new(tokio::sync::Mutex::new(()));
    let (begun, has_begun) = oneshot::channel();
    let (end, may_end) = std::sync::mpsc::channel::<()>();
    let turn = lock.clone().lock_owned().await;
    let asked = Arc::new(AtomicBool::new(false));
    let was_asked = asked.clone();
    let working = run_holding(
        turn,
        tasks.blocking("write", move || {
            let _ = begun.send(());
            let _ = may_end.recv();
            was_asked.store(current_stop_token().is_cancelled(), Ordering::SeqCst);
        }),
    );
    let caller = async {
        tokio::select! {
            biased;
            _ = working => panic!("it waits"),
            _ = has_begun => {}
        }
    };
    caller.await;
    assert!(lock.try_lock().is_err(), "its thread still writes");
    end.send(()).expect("the thread waits");
    drop(lock.lock().await);
    assert!(asked.load(Ordering::SeqCst), "it was asked to stop");
}

#[tokio::test]
async fn resources_of_a_dropped_job_are_released_only_after_its_thread_finishes() {
    let (tasks, _clock) = tasks();
    let (tell, dropped) = oneshot::channel();
    let (begun, has_begun) = oneshot::channel();
    let (end, may_end) = std::sync::mpsc::channel::<()>();
    let inner = tasks.clone();
    let outer = run_holding(Tell(Some(tell)), async {
        let job = tasks.job("outer", async move {
            let work = inner.blocking("inner", move || {
                let _ = begun.send(());
                let _ = may_end.recv();
            });
            let _ = work.await;
        });
        has_begun.await.expect("it begins");
        drop(job);
    });
    outer.await;
    let mut dropped = dropped;
    assert!(dropped.try_recv().is_err(), "the folder is still in use");
    end.send(()).expect("the thread waits");
    dropped.await.expect("given back with the thread");
}

#[tokio::test]
async fn a_background_task_does_not_keep_its_callers_resources_alive() {
    let (tasks, _clock) = tasks();
    let (tell, dropped) = oneshot::channel();
    run_holding(Tell(Some(tell)), async {
        tasks.spawn("idle", TaskPolicy::BACKGROUND, std::future::pending::<()>());
    })
    .await;
    dropped.await.expect("given back at once");
}
