//! The whole demo with the real binary as an ordinary user. The suite `watched` runs it as the
//! invoking user, in CI as root.
//!
//! The ordinary user is the caller or, if the caller is root, a user that is created for this run
//! and removed afterwards. The binary is copied to a location that this user can read.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};

use super::counts::TestCounts;
use super::process::{self, CpuPriority};
use crate::command::{capture_stdout, run_to_completion};

/// Longest time for the demo, cold package cache included.
const LIMIT: Duration = Duration::from_secs(15 * 60);

/// The user that is created for the run.
const USER: &str = "oast-ci";

/// Runs the demo once; counted as one test.
pub fn run(oast: &Path, log: &Path) -> Result<TestCounts> {
    let we_are_root = capture_stdout(Command::new("id").arg("-u"))?.trim() == "0";
    let stage = match we_are_root {
        true => QuickstartFixture::of_new_user()?,
        false => QuickstartFixture::own()?,
    };
    let binary = stage.folder.join("oast");
    std::fs::copy(oast, &binary).context("cannot copy oast")?;
    stage.hand_over()?;

    let mut words = Vec::new();
    if we_are_root {
        words.extend(["runuser", "-u", USER, "--"]);
    }
    let home = format!("HOME={}", stage.folder.display());
    let path = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
    words.extend(["env", "-i", &home, path, "LANG=C.UTF-8"]);
    words.push("OAST_WORKER_PUBLIC_ARCHIVES=false");
    let mut command = Command::new(words[0]);
    command.args(&words[1..]);
    // Pass on proxy settings, because a mirror behind a proxy is a property of the machine, not a
    // caller's preference.
    for proxy in ["http_proxy", "https_proxy", "no_proxy"] {
        if let Ok(value) = std::env::var(proxy) {
            command.arg(format!("{proxy}={value}"));
        }
    }
    command
        .arg(&binary)
        .args(["quickstart", "--exit", "--verbose"])
        .current_dir(&stage.folder);
    let ended = process::run(&mut command, log, LIMIT, CpuPriority::Normal)?;
    let left = leftovers(&stage.folder);
    for what in &left {
        println!("test: left behind: {what}");
    }
    if ended.succeeded {
        print_end(&ended.output);
    }
    Ok(match ended.succeeded && left.is_empty() {
        true => TestCounts::PASSED,
        false => TestCounts::FAILED,
    })
}

/// Processes and mounts that outlived the demo, which guarantees that there are none.
fn leftovers(folder: &Path) -> Vec<String> {
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let here = folder.to_string_lossy();
    let mounts = mounts.lines().filter(|line| line.contains(&*here));
    let mut left: Vec<String> = mounts.map(|line| format!("mount {line}")).collect();
    for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let program = std::fs::read_link(entry.path().join("exe")).unwrap_or_default();
        if program.starts_with(folder) {
            left.push(format!("process {}", entry.file_name().display()));
        }
    }
    left
}

/// The demo ends with its table of measurements, which belongs in CI's output.
fn print_end(output: &str) {
    const LINES: usize = 40;
    let lines: Vec<&str> = output.lines().collect();
    for line in &lines[lines.len().saturating_sub(LINES)..] {
        println!("    {line}");
    }
}

/// A folder to run in, and a user to remove afterwards.
struct QuickstartFixture {
    folder: PathBuf,
    user: bool,
}

impl QuickstartFixture {
    fn own() -> Result<QuickstartFixture> {
        let folder = std::env::temp_dir().join(format!("oast-quickstart-{}", std::process::id()));
        std::fs::create_dir_all(&folder)?;
        Ok(QuickstartFixture {
            folder,
            user: false,
        })
    }

    fn of_new_user() -> Result<QuickstartFixture> {
        if capture_stdout(Command::new("id").args(["-u", USER])).is_err() {
            let mut add = Command::new("useradd");
            add.args(["--create-home", "--shell", "/bin/sh", USER]);
            if !run_to_completion(&mut add)? {
                bail!("cannot create the user {USER}");
            }
        }
        let entry = capture_stdout(Command::new("getent").args(["passwd", USER]))?;
        let home = entry
            .split(':')
            .nth(5)
            .context("getent printed no home folder")?;
        let stage = QuickstartFixture {
            folder: PathBuf::from(home),
            user: true,
        };
        give_id_range()?;
        Ok(stage)
    }

    fn hand_over(&self) -> Result<()> {
        if self.user {
            let owner = format!("{USER}:{USER}");
            let mut chown = Command::new("chown");
            if !run_to_completion(chown.args(["-R", &owner]).arg(&self.folder))? {
                bail!("cannot hand {} to {USER}", self.folder.display());
            }
        }
        Ok(())
    }
}

impl Drop for QuickstartFixture {
    fn drop(&mut self) {
        // Best effort: report what cannot be removed, without changing the suite's result.
        if self.user {
            if !matches!(
                run_to_completion(Command::new("userdel").args(["-r", USER])),
                Ok(true)
            ) {
                println!("test: the user {USER} could not be removed");
            }
        } else if std::fs::remove_dir_all(&self.folder).is_err() {
            println!("test: {} could not be removed", self.folder.display());
        }
    }
}

/// Makes sure the user has 65,536 subordinate ids; useradd gives them on most systems.
fn give_id_range() -> Result<()> {
    for (file, flag) in [
        ("/etc/subuid", "--add-subuids"),
        ("/etc/subgid", "--add-subgids"),
    ] {
        let text = std::fs::read_to_string(file).unwrap_or_default();
        if text
            .lines()
            .any(|line| line.starts_with(&format!("{USER}:")))
        {
            continue;
        }
        let end = |line: &str| {
            let mut fields = line.split(':').skip(1).map(str::parse::<u64>);
            Some(fields.next()?.ok()? + fields.next()?.ok()?)
        };
        let first = text.lines().filter_map(end).max().unwrap_or(0).max(100_000);
        let range = format!("{first}-{}", first + 65_535);
        if !run_to_completion(Command::new("usermod").args([flag, &range, USER]))? {
            bail!("cannot give {USER} a range in {file}");
        }
    }
    Ok(())
}
