//! The demo's Git repository, commits and pushes, all through the `git` program.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, bail};
use oast_daemon::secret::Secret;
use tokio::process::Command;

/// A working copy with one remote, the farm.
#[derive(Clone, Debug)]
pub struct DemoRepository {
    folder: PathBuf,
    remotes: Vec<String>,
    authorization: std::sync::Arc<Secret<String>>,
}

impl DemoRepository {
    /// Opens or creates the working copy. `remotes` are the URLs of the same repository on each
    /// member.
    pub async fn open(
        folder: &Path,
        remotes: Vec<String>,
        token: &Secret<String>,
    ) -> anyhow::Result<DemoRepository> {
        let authorization = Secret::new(format!("Authorization: Bearer {}", token.expose())).into();
        let repository = DemoRepository {
            folder: folder.to_owned(),
            remotes,
            authorization,
        };
        if !folder.join(".git").exists() {
            std::fs::create_dir_all(folder)
                .with_context(|| format!("cannot create {}", folder.display()))?;
            repository
                .git(&["init", "--quiet", "--initial-branch=main"])
                .await?;
        }
        Ok(repository)
    }

    /// The folder with the files.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Commits everything and pushes it to whichever member responds. Returns the commit id.
    pub async fn push(&self, message: &str) -> anyhow::Result<String> {
        self.git(&["add", "--all"]).await?;
        self.git(&["commit", "--quiet", "--allow-empty", "--message", message])
            .await?;
        let commit = self.git(&["rev-parse", "HEAD"]).await?.trim().to_owned();
        let mut last = None;
        for remote in &self.remotes {
            match self
                .git(&["push", "--quiet", remote, "HEAD:refs/heads/main"])
                .await
            {
                Ok(_) => return Ok(commit),
                Err(err) => last = Some(err),
            }
        }
        Err(last.context("there is no member to push to")?)
    }

    async fn git(&self, arguments: &[&str]) -> anyhow::Result<String> {
        // Pass the token through the environment, because every user of the machine can read
        // arguments.
        let output = Command::new("git")
            .args(arguments)
            .current_dir(&self.folder)
            .env("GIT_CONFIG_NOSYSTEM", "1")
            .env("GIT_CONFIG_GLOBAL", "/dev/null")
            .env("GIT_TERMINAL_PROMPT", "0")
            .env("GIT_CONFIG_COUNT", "3")
            .env("GIT_CONFIG_KEY_0", "http.extraHeader")
            .env("GIT_CONFIG_VALUE_0", self.authorization.expose())
            .env("GIT_CONFIG_KEY_1", "user.name")
            .env("GIT_CONFIG_VALUE_1", "Quickstart")
            .env("GIT_CONFIG_KEY_2", "user.email")
            .env("GIT_CONFIG_VALUE_2", "quickstart@example.invalid")
            .stdin(Stdio::null())
            .output()
            .await
            .context("cannot start git")?;
        if !output.status.success() {
            bail!(
                "git {} failed: {}",
                arguments.first().unwrap_or(&""),
                String::from_utf8_lossy(&output.stderr).trim()
            );
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
