//! A real Prometheus server of the test's own.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::wait::{seen, until_blocking};
use crate::{http, need};

/// Until it has ended.
const ENDED: Duration = Duration::from_secs(40);

/// Its programs.
#[derive(Clone, Debug)]
pub struct Programs {
    /// The server.
    pub prometheus: PathBuf,
    /// What judges metrics and rules.
    pub promtool: PathBuf,
}

impl Programs {
    /// None where they are missing, which is said.
    #[must_use]
    pub fn find(test: &str) -> Option<Programs> {
        let folder = std::env::var_os("OAST_PROMETHEUS").map(PathBuf::from);
        let program = |name: &str| match &folder {
            Some(folder) => folder.join(name),
            None => PathBuf::from(name),
        };
        let found = Programs {
            prometheus: program("prometheus"),
            promtool: program("promtool"),
        };
        let there = found.prometheus.exists() || need::program("prometheus");
        let what =
            "prometheus and promtool (Debian's package prometheus; `cargo xtask test` unpacks it)";
        need::have(there, what, test).then_some(found)
    }
}

/// A running server.
#[derive(Debug)]
pub struct Prometheus {
    child: Child,
    address: String,
    folder: tempfile::TempDir,
}

impl Prometheus {
    /// Starts it at an address with a configuration.
    ///
    /// # Errors
    /// It could not be started.
    pub fn start(program: &Path, address: &str, config: &str) -> Result<Prometheus> {
        let folder = tempfile::Builder::new()
            .prefix("oast-test-prometheus-data-")
            .tempdir()?;
        let path = folder.path().join("prometheus.yml");
        fs::write(&path, config)?;
        let log = fs::File::create(folder.path().join("output"))?;
        let tsdb = folder.path().join("tsdb");
        let child = Command::new(program)
            .arg(format!("--config.file={}", path.display()))
            .arg(format!("--storage.tsdb.path={}", tsdb.display()))
            .arg(format!("--web.listen-address={address}"))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("start prometheus")?;
        Ok(Prometheus {
            child,
            address: address.to_owned(),
            folder,
        })
    }

    /// The data of an answer of its API.
    ///
    /// # Errors
    /// It does not answer, or not with success.
    pub fn ask(&self, path: &str) -> Result<Value> {
        let answer = http::get(&self.address, path);
        let output = || fs::read_to_string(self.folder.path().join("output")).unwrap_or_default();
        let answer = answer.with_context(output)?;
        // Long answers come in pieces, each with its length on a line of its own.
        let lines = answer.body.lines();
        let body: String = lines.filter(|line| line.starts_with('{')).collect();
        let value: Value = serde_json::from_str(&body).with_context(|| answer.body.clone())?;
        ensure!(value["status"] == "success", "{path}: {value}");
        Ok(value["data"].clone())
    }

    /// The results of a query now.
    ///
    /// # Errors
    /// It is not understood.
    pub fn query(&self, expr: &str) -> Result<Vec<Value>> {
        let encoded: String = expr
            .bytes()
            .map(|byte| match byte {
                b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' | b'_' => char::from(byte).to_string(),
                _ => format!("%{byte:02X}"),
            })
            .collect();
        let data = self.ask(&format!("/api/v1/query?query={encoded}"));
        let data = data.with_context(|| expr.to_owned())?;
        let result = data["result"].as_array().context("a list of results")?;
        Ok(result.clone())
    }

    /// Asks every question of a dashboard and says how many there are.
    ///
    /// # Errors
    /// A panel has nothing to show.
    pub fn shows(&self, page: &Path) -> Result<usize> {
        let page: Value = serde_json::from_str(&fs::read_to_string(page)?)?;
        let (mut asked, mut empty) = (0, BTreeMap::new());
        for panel in page["panels"].as_array().context("panels")? {
            let title = panel["title"].as_str().unwrap_or_default();
            for target in panel["targets"].as_array().into_iter().flatten() {
                let expr = target["expr"].as_str().context("an expression")?;
                let expr = expr
                    .replace("$__rate_interval", "5m")
                    .replace("$team", ".*")
                    .replace("$pipeline", ".*")
                    .replace("$fleet", ".*");
                asked += 1;
                if self.query(&expr)?.is_empty() {
                    empty.insert(title, expr);
                }
            }
        }
        ensure!(
            empty.is_empty(),
            "{}: nothing to show: {empty:#?}",
            page["title"]
        );
        Ok(asked)
    }

    /// Ends it.
    ///
    /// # Errors
    /// It does not end.
    pub fn end(&mut self) -> Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::TERM)?;
        until_blocking("the end of prometheus", ENDED, || {
            Ok(seen(self.child.try_wait()?.map(drop), "it still runs"))
        })
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // It may have ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
