//! A real Chromium as the browser that `oast login` opens.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::cli::{Cli, Done};
use crate::need;
use crate::wait::{seen, until_blocking};

/// Debian's browser itself, without the flags that its start script adds.
pub const CHROMIUM: &str = "/usr/lib/chromium/chromium";
/// How long a sign-in may take on a busy machine.
const PATIENCE: Duration = Duration::from_secs(180);

/// Chromium and the packages that steer it.
#[derive(Debug)]
pub struct LoginBrowser {
    /// The folder of npm's packages.
    pub modules: PathBuf,
}

impl LoginBrowser {
    /// `None` if the test must be skipped.
    #[must_use]
    pub fn find(test: &str) -> Option<LoginBrowser> {
        let tools = std::env::var_os("OAST_TOOLS").map(PathBuf::from);
        let modules = tools.and_then(|bin| Some(bin.parent()?.to_owned()));
        let is_installed = modules.is_some() && Path::new(CHROMIUM).exists();
        let what =
            "chromium and npm's packages of tests/tests/tools (`cargo xtask test` installs them)";
        let modules = need::have(is_installed, what, test).then_some(modules)??;
        Some(LoginBrowser { modules })
    }

    /// Runs a command while a user with this login and password signs in. Also returns the text of
    /// the browser's last page.
    ///
    /// # Errors
    /// The command or the browser did not end.
    pub fn sign_in(
        &self,
        cli: &Cli,
        words: &[&str],
        (login, password): (&str, &str),
    ) -> Result<(Done, String)> {
        let folder = tempfile::tempdir()?;
        let (program, log) = (folder.path().join("browser"), folder.path().join("log"));
        let script = format!(
            "#!/bin/sh\nOAST_MODULES='{}' CHROMIUM={CHROMIUM} node '{}' {login} {password} \"$1\" >'{log}' 2>&1\necho closed >>'{log}'\n",
            self.modules.display(),
            need::workspace()
                .join("tests/tests/tools/browser.mjs")
                .display(),
            log = log.display()
        );
        fs::write(&program, script)?;
        fs::set_permissions(&program, fs::Permissions::from_mode(0o700))?;
        let cli = cli.clone().env("BROWSER", &program.display().to_string());
        let shown = || fs::read_to_string(&log).unwrap_or_default();
        let done = cli.limit(PATIENCE).run(words).with_context(shown)?;
        let page = until_blocking("the browser's end", PATIENCE, || {
            let text = shown();
            Ok(seen(
                text.ends_with("closed\n").then_some(text),
                format!("{done:?}"),
            ))
        })?;
        Ok((done, page))
    }
}
