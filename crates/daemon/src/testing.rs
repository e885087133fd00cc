//! Support for tests: visible skips, a closed port, and a runner for test programs that have their
//! own `main`.
//!
//! `cargo xtask test` reads the skips from the file that `OAST_SKIP_LOG` names. It counts those
//! tests as skipped, which fails CI.

#![allow(
    clippy::disallowed_macros,
    reason = "the only reader is a person running tests"
)]

use std::fmt::Debug;
use std::fs::OpenOptions;
use std::future::poll_fn;
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use tokio::net::TcpSocket;

use crate::config::process_env;

/// The variable and value that keep a worker from falling back to a public package archive. Every
/// test and benchmark sets it for the processes that it starts.
pub const NO_PUBLIC_ARCHIVES: (&str, &str) = ("OAST_WORKER_PUBLIC_ARCHIVES", "false");

/// The number of lines of each failure that the summary repeats.
const SUMMARY_LINES: usize = 12;

/// The number of missing prerequisites that this process has reported.
static SKIPS: AtomicUsize = AtomicUsize::new(0);

/// Returns true if the test can continue. Otherwise it reports the missing prerequisite, and the
/// test should return immediately.
#[must_use]
pub fn have(is_present: bool, prerequisite: &str, test: &str) -> bool {
    if is_present {
        return true;
    }
    SKIPS.fetch_add(1, Ordering::Relaxed);
    eprintln!("SKIPPED: {test} needs {prerequisite}");
    if let Some(path) = process_env("OAST_SKIP_LOG") {
        // One short write in append mode is not interleaved with those of other test processes.
        let line = format!("{test} needs {prerequisite}\n");
        let file = OpenOptions::new().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes()))
            .expect("a skip that cannot be recorded must not count as a pass");
    }
    false
}

/// [`have`] for a program in the system's folders, on behalf of the running test.
#[must_use]
pub fn have_program(program: &str) -> bool {
    let found = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"]
        .iter()
        .any(|folder| std::path::Path::new(folder).join(program).exists());
    have(
        found,
        program,
        std::thread::current().name().unwrap_or("a test"),
    )
}

/// A loopback address that refuses connections. This process holds the port without listening,
/// because the kernel may give a released port to the server of another test.
#[must_use]
pub fn closed_address() -> SocketAddr {
    static SOCKET: LazyLock<TcpSocket> = LazyLock::new(|| {
        let socket = TcpSocket::new_v4().expect("a socket");
        let bound = socket.bind((Ipv4Addr::UNSPECIFIED, 0).into());
        bound.expect("a free port");
        socket
    });
    let port = SOCKET.local_addr().expect("a bound socket").port();
    (Ipv4Addr::LOCALHOST, port).into()
}

/// The names of the scenarios that failed.
#[derive(Debug, thiserror::Error)]
#[error("failed: {}", .0.join(", "))]
pub struct FailedScenarios(Vec<String>);

/// Runs the scenarios of a test program with `harness = false`, and reports like the standard
/// harness. A failure does not stop the remaining scenarios.
#[derive(Debug, Default)]
pub struct ScenarioRunner {
    filters: Vec<String>,
    exclusions: Vec<String>,
    missing_prerequisite: Option<String>,
    passed: usize,
    skipped: usize,
    /// Each failed scenario's name and failure.
    failed: Vec<(String, String)>,
}

impl ScenarioRunner {
    /// Selects scenarios by the program's arguments: `PART` of a name, or `--skip PART`. Other
    /// flags are meant for the standard harness, and have no effect.
    pub fn new(mut arguments: impl Iterator<Item = String>) -> ScenarioRunner {
        let mut runner = ScenarioRunner::default();
        while let Some(argument) = arguments.next() {
            if argument == "--skip" {
                runner.exclusions.extend(arguments.next());
            } else if !argument.starts_with('-') {
                runner.filters.push(argument);
            }
        }
        runner
    }

    /// Skips all later scenarios unless the prerequisite is present.
    pub fn require(&mut self, is_present: bool, prerequisite: &str) {
        if !is_present {
            self.missing_prerequisite = Some(prerequisite.to_owned());
        }
    }

    /// Runs a scenario if it is selected. It counts as skipped if [`have`] refuses it.
    pub async fn run<E: Debug>(
        &mut self,
        name: &str,
        scenario: impl Future<Output = Result<(), E>>,
    ) {
        let matches = |part: &String| name.contains(part.as_str());
        let is_selected = self.filters.is_empty() || self.filters.iter().any(matches);
        if !is_selected || self.exclusions.iter().any(matches) {
            return;
        }
        let skips_before = SKIPS.load(Ordering::Relaxed);
        let missing = self.missing_prerequisite.as_deref();
        let result = match have(missing.is_none(), missing.unwrap_or_default(), name) {
            true => catch_failure(scenario).await,
            false => Ok(()),
        };
        match result {
            Err(failure) => {
                eprintln!("test {name} ... FAILED\n{failure}");
                self.failed.push((name.to_owned(), failure));
            }
            Ok(()) if SKIPS.load(Ordering::Relaxed) > skips_before => {
                eprintln!("test {name} ... ignored");
                self.skipped += 1;
            }
            Ok(()) => {
                eprintln!("test {name} ... ok");
                self.passed += 1;
            }
        }
    }

    /// Prints the summary.
    ///
    /// # Errors
    /// A scenario failed.
    pub fn finish(self) -> Result<(), FailedScenarios> {
        let (passed, failed, skipped) = (self.passed, self.failed.len(), self.skipped);
        eprint!("{}", self.failure_summary());
        let verdict = if failed == 0 { "ok" } else { "FAILED" };
        eprintln!("test result: {verdict}. {passed} passed; {failed} failed; {skipped} ignored");
        match failed {
            0 => Ok(()),
            _ => Err(FailedScenarios(
                self.failed.into_iter().map(|(name, _)| name).collect(),
            )),
        }
    }

    /// Repeats the start of each failure, because CI shows only the end of a long log.
    fn failure_summary(&self) -> String {
        let mut summary = String::new();
        for (name, failure) in &self.failed {
            let lines = failure
                .lines()
                .take_while(|line| *line != "Stack backtrace:");
            let lines: Vec<&str> = lines.take(SUMMARY_LINES).collect();
            summary.extend(["failure of ", name, ": ", lines.join("\n").trim_end(), "\n"]);
        }
        summary
    }
}

/// Turns a scenario's error or panic into text.
async fn catch_failure<E: Debug>(
    scenario: impl Future<Output = Result<(), E>>,
) -> Result<(), String> {
    let mut scenario = Box::pin(scenario);
    poll_fn(
        |context| match catch_unwind(AssertUnwindSafe(|| scenario.as_mut().poll(context))) {
            Ok(poll) => poll.map_err(|error| format!("{error:?}")),
            Err(_) => Poll::Ready(Err("it panicked".to_owned())),
        },
    )
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn scenario(name: &str) -> Result<(), String> {
        assert!(!name.contains("panics"));
        match name.contains("fails") {
            true => Err(name.to_owned()),
            false => Ok(()),
        }
    }

    async fn run_scenarios(arguments: &[&str]) -> ScenarioRunner {
        let mut runner = ScenarioRunner::new(arguments.iter().map(ToString::to_string));
        for name in ["disk::fails", "disk::panics", "disk::works", "web::works"] {
            runner.run(name, scenario(name)).await;
        }
        runner
    }

    #[tokio::test]
    async fn scenarios_after_a_failure_or_a_panic_still_run() {
        let runner = run_scenarios(&["--nocapture"]).await;
        assert_eq!(runner.passed, 2);
        assert_eq!(
            runner.failure_summary(),
            "failure of disk::fails: \"disk::fails\"\nfailure of disk::panics: it panicked\n"
        );
    }

    #[test]
    fn a_closed_address_refuses_connections_and_no_server_can_take_it() {
        use std::io::ErrorKind;
        let refused = std::net::TcpStream::connect(closed_address()).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        let taken = std::net::TcpListener::bind(closed_address()).unwrap_err();
        assert_eq!(taken.kind(), ErrorKind::AddrInUse);
    }

    #[tokio::test]
    async fn arguments_select_and_exclude_scenarios() {
        let runner = run_scenarios(&["works", "--skip", "web"]).await;
        assert_eq!((runner.passed, runner.failed.len()), (1, 0));
    }
}
