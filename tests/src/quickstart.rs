//! `oast quickstart` as users start it, with its demo, in a folder and on ports of its own.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::cli::Cli;
use crate::ports::Ports;
use crate::wait::{Seen, seen, until_blocking};

/// From the start to the end of the demo, on a busy machine.
const STORY: Duration = Duration::from_secs(400);
/// Until the farm has ended.
const ENDED: Duration = Duration::from_secs(40);
/// What quickstart prints when its demo has finished.
const OVER: &str = "The farm is still running.";
/// Ports of its processes above its base: three members, the local cloud, two workers.
const PROCESSES: u16 = 6;

/// A quickstart that keeps running after its demo.
#[derive(Debug)]
pub struct Quickstart {
    folder: tempfile::TempDir,
    oast: PathBuf,
    ports: Ports,
    child: Child,
}

impl Quickstart {
    /// Starts it; `name` is a part of its folder's.
    ///
    /// # Errors
    /// No ports, or no process.
    pub fn start(oast: &Path, name: &str) -> Result<Quickstart> {
        Quickstart::start_with(oast, name, &[])
    }

    /// [`Quickstart::start`] with further options.
    ///
    /// # Errors
    /// No ports, or no process.
    pub fn start_with(oast: &Path, name: &str, options: &[&str]) -> Result<Quickstart> {
        let folder = tempfile::Builder::new()
            .prefix(&format!("oast-test-{name}-"))
            .tempdir()?;
        let ports = Ports::block()?;
        let log = fs::File::create(folder.path().join("output"))?;
        let child = Command::new(oast)
            .args(["quickstart", "--data"])
            .arg(folder.path().join("data"))
            .args(["--port-base", &ports.base().to_string()])
            .args(options)
            .envs([oast_daemon::testing::NO_PUBLIC_ARCHIVES])
            .current_dir(folder.path())
            .env("HOME", folder.path())
            .env_remove("SUDO_USER")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        Ok(Quickstart {
            folder,
            oast: oast.to_owned(),
            ports,
            child,
        })
    }

    /// The folder that it was started in.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The ports that are its.
    #[must_use]
    pub fn ports(&self) -> &Ports {
        &self.ports
    }

    /// Addresses of its processes, the three members first.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        (0..PROCESSES)
            .map(|offset| self.ports.at(offset).to_string())
            .collect()
    }

    /// A token that it made, such as `admin`.
    ///
    /// # Errors
    /// There is none yet.
    pub fn token(&self, name: &str) -> Result<String> {
        let file = self.folder().join("data/tokens").join(name);
        let text = until_blocking("the farm's tokens", STORY, || {
            let text = fs::read_to_string(&file).ok();
            Ok(seen(text, "no file yet"))
        })?;
        Ok(text.trim().to_owned())
    }

    /// The command line, as its administrator.
    ///
    /// # Errors
    /// It has no token yet.
    pub fn cli(&self) -> Result<Cli> {
        let home = self.folder().join("home");
        fs::create_dir_all(&home)?;
        Ok(Cli::new(&self.oast, &home)
            .env("OAST_ADDR", &self.ports.at(0).to_string())
            .env("OAST_TOKEN", &self.token("admin")?))
    }

    fn output(&self) -> String {
        fs::read_to_string(self.folder().join("output")).unwrap_or_default()
    }

    /// Waits until the demo has finished.
    ///
    /// # Errors
    /// It ended before.
    pub fn wait_for_the_end_of_the_story(&self) -> Result<()> {
        let pid = Pid::from_child(&self.child);
        let over = until_blocking("the end of the story", STORY, || {
            let output = self.output();
            if rustix::process::test_kill_process(pid).is_err() {
                return Ok(Seen::Never("quickstart ended".to_owned()));
            }
            Ok(seen(output.contains(OVER).then_some(()), "it goes on"))
        });
        over.with_context(|| self.output())
    }

    /// Ends it as Ctrl-C does, and removes its data.
    ///
    /// # Errors
    /// It did not end, or could not be removed.
    pub fn end(mut self) -> Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::INT)?;
        until_blocking("the end of quickstart", ENDED, || {
            Ok(seen(self.child.try_wait()?.map(drop), "it still runs"))
        })?;
        let cleaned = Command::new(&self.oast)
            .args(["quickstart", "--clean", "--data"])
            .arg(self.folder().join("data"))
            .env_remove("SUDO_USER")
            .output()?;
        ensure!(cleaned.status.success(), "not cleaned: {cleaned:?}");
        Ok(())
    }
}

impl Drop for Quickstart {
    fn drop(&mut self) {
        // It may have ended; if not, its janitor ends the farm.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
