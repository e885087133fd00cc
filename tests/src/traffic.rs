//! People who ask an address all the time, and note each request that fails.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::http;

/// People who ask one after the other.
const ASKERS: u32 = 8;

/// A steady number of requests a second. Who was held up asks sooner afterwards, so the number
/// stays.
#[derive(Debug)]
pub struct Traffic {
    over: Arc<AtomicBool>,
    good: Arc<AtomicU64>,
    failures: Arc<Mutex<Vec<Result<http::Answer>>>>,
    began: Instant,
}

impl Traffic {
    /// Begins to ask for a page, each time on a new connection. Nothing is tried twice.
    #[must_use]
    pub fn begin(address: &str, path: &'static str, per_second: u32) -> Traffic {
        Traffic::start(address, path, per_second, false)
    }

    /// Begins to ask for a page with [`http::KeepAliveClient`]s.
    #[must_use]
    pub fn keep_alive(address: &str, path: &'static str, per_second: u32) -> Traffic {
        Traffic::start(address, path, per_second, true)
    }

    fn start(address: &str, path: &'static str, per_second: u32, keeps_alive: bool) -> Traffic {
        let traffic = Traffic {
            over: Arc::default(),
            good: Arc::default(),
            failures: Arc::default(),
            began: Instant::now(),
        };
        let pace = Duration::from_secs(1) * ASKERS / per_second;
        for _ in 0..ASKERS {
            let (over, good) = (Arc::clone(&traffic.over), Arc::clone(&traffic.good));
            let (failures, address) = (Arc::clone(&traffic.failures), address.to_owned());
            std::thread::spawn(move || {
                let mut client = http::KeepAliveClient::default();
                let mut next = Instant::now();
                while !over.load(Ordering::Relaxed) {
                    let answer = match keeps_alive {
                        true => client.get(&address, path),
                        false => http::get(&address, path),
                    };
                    match answer {
                        Ok(answer) if answer.status == 200 => {
                            good.fetch_add(1, Ordering::Relaxed);
                        }
                        other => {
                            let mut failures = failures.lock().expect("nobody panics with it");
                            failures.push(other);
                        }
                    }
                    next += pace;
                    std::thread::sleep(next.saturating_duration_since(Instant::now()));
                }
            });
        }
        traffic
    }

    /// Every request so far had its page.
    ///
    /// # Errors
    /// One had not, or there was none; with the first failure.
    pub fn nobody_failed(&self, during: &str) -> Result<()> {
        let failures = self.failures.lock().expect("nobody panics with it");
        let good = self.good.load(Ordering::Relaxed);
        ensure!(good > 0, "nobody was answered");
        let first = failures.first();
        ensure!(
            first.is_none(),
            "{} of {good} requests failed during {during}: {first:?}",
            failures.len()
        );
        Ok(())
    }

    /// The requests that have failed since the last call.
    ///
    /// # Panics
    /// A visitor's thread has panicked.
    #[must_use]
    pub fn take_failures(&self) -> Vec<Result<http::Answer>> {
        std::mem::take(&mut self.failures.lock().expect("nobody panics with it"))
    }

    /// Ends it, and says how many were answered and how many that is a second.
    #[must_use]
    pub fn end(self) -> (u64, f64) {
        self.over.store(true, Ordering::Relaxed);
        let good = self.good.load(Ordering::Relaxed);
        (good, good as f64 / self.began.elapsed().as_secs_f64())
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
    }
}
