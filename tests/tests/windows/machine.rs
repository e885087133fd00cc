//! A Windows machine: a directory as its drive `C:`, real PowerShell, and the doubles of `doubles.ps1`.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result, ensure};
use oast_tests::need;
use oast_worker::windows::WindowsScript;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};

/// Accepts the options of learn.microsoft.com/windows-hardware/manufacture/desktop/sysprep-command-line-options
/// that leave a VM running and generalized.
const SYSPREP: &str = r#"[ "$*" = '/oobe /generalize /mode:vm /quiet /quit' ] || exit 1
echo IMAGE_STATE_GENERALIZE_RESEAL_TO_OOBE > "$OAST_TEST_MACHINE/state""#;
/// Wine's `cmd.exe` finds a file of Linux on `Z:`.
const CMD: &str = r#"export WINEPREFIX=$OAST_TEST_MACHINE/run/wine WINEDEBUG=-all WINEDLLOVERRIDES=mscoree,mshtml=
[ "$1 $2 $3" = '/d /s /c' ] || exit 9
set -- $4
file=Z:$(echo "$1" | tr / '\\'); shift
wine cmd /d /c "$file" "$@"; status=$?
wineserver --kill; exit $status"#;

/// The programs from conda-forge.
#[derive(Clone, Debug)]
pub struct WindowsTools(PathBuf);

impl WindowsTools {
    /// None if they are missing, which counts as a skip.
    pub fn find(test: &str) -> Option<WindowsTools> {
        let found = std::env::var_os("OAST_POWERSHELL").map(|path| WindowsTools(path.into()));
        let what = "PowerShell and .NET (`cargo xtask test` installs them)";
        need::have(found.is_some(), what, test).then_some(found)?
    }

    /// The directory of .NET.
    pub fn dotnet_root(&self) -> PathBuf {
        self.0.join("../lib/dotnet")
    }

    /// One of the programs, which reports nothing to its maker.
    pub fn command(&self, program: &str, home: &Path) -> Command {
        let mut command = Command::new(program);
        let (own, dotnet) = (self.0.display(), self.dotnet_root());
        let path = format!(
            "{}/bin:{}:{own}:/usr/bin:/bin",
            home.display(),
            dotnet.display()
        );
        command.env_clear().stdin(Stdio::null());
        command
            .env("PATH", path)
            .env("HOME", home)
            .env("DOTNET_ROOT", dotnet);
        command.envs([
            ("LANG", "C.UTF-8"),
            ("NO_COLOR", "1"),
            ("POWERSHELL_TELEMETRY_OPTOUT", "1"),
            ("POWERSHELL_UPDATECHECK", "Off"),
            ("DOTNET_CLI_TELEMETRY_OPTOUT", "1"),
            ("DOTNET_CLI_WORKLOAD_UPDATE_NOTIFY_DISABLE", "1"),
            ("DOTNET_SYSTEM_GLOBALIZATION_INVARIANT", "1"),
        ]);
        command
    }
}

/// The files of this suite.
pub fn suite_file(name: &str) -> PathBuf {
    need::workspace().join("tests/tests/windows").join(name)
}

/// How a script ended.
#[derive(Debug)]
pub struct ScriptRun {
    pub exit: i64,
    pub stdout: String,
    pub stderr: String,
}

/// Its processes end with it.
#[derive(Debug)]
pub struct WindowsHost {
    tools: WindowsTools,
    folder: tempfile::TempDir,
    /// Where its site listens.
    url: String,
    scripts: AtomicU32,
}

pub fn write_program(path: &Path, lines: &str) -> Result<()> {
    fs::create_dir_all(path.parent().context("a directory")?)?;
    fs::write(path, format!("#!/bin/sh\n{lines}\n"))?;
    Ok(fs::set_permissions(
        path,
        fs::Permissions::from_mode(0o755),
    )?)
}

fn copy_disk(from: &Path, to: &Path) -> Result<()> {
    let parts = ["c", "system.json"].map(|part| from.join(part));
    ensure!(
        Command::new("cp")
            .arg("-a")
            .args(parts)
            .arg(to)
            .status()?
            .success()
    );
    Ok(())
}

impl WindowsHost {
    /// A new machine, or one with a saved disk. Nothing runs on it yet.
    pub fn new(tools: &WindowsTools, disk: Option<&Path>, url: &str) -> Result<WindowsHost> {
        let host = WindowsHost {
            tools: tools.clone(),
            folder: tempfile::Builder::new().prefix("oast-windows-").tempdir()?,
            url: url.to_owned(),
            scripts: AtomicU32::new(0),
        };
        let folder = host.folder.path();
        for part in ["c/Windows/Temp", "run", "bin"] {
            fs::create_dir_all(folder.join(part))?;
        }
        write_program(&host.path("Windows/System32/Sysprep/Sysprep.exe"), SYSPREP)?;
        write_program(&folder.join("bin/cmd.exe"), CMD)?;
        write_program(&folder.join("bin/powershell.exe"), r#"exec pwsh "$@""#)?;
        symlink(tools.0.join("bsdtar"), folder.join("bin/tar.exe"))?;
        fs::write(folder.join("state"), "IMAGE_STATE_COMPLETE")?;
        let system = json!({"Services": {}, "Sites": {}, "Pools": {}, "Lists": {}, "Firewall": {}});
        fs::write(folder.join("system.json"), system.to_string())?;
        disk.map_or(Ok(()), |disk| copy_disk(disk, folder))?;
        Ok(host)
    }

    /// A path on `C:`, with slashes.
    pub fn path(&self, path: &str) -> PathBuf {
        self.folder.path().join("c").join(path)
    }

    /// The configuration of its services, sites, pools, access lists and firewall.
    pub fn system(&self) -> Result<Value> {
        let text = fs::read(self.folder.path().join("system.json"))?;
        Ok(serde_json::from_slice(&text)?)
    }

    pub fn save_disk(&self, to: &Path) -> Result<()> {
        fs::create_dir_all(to)?;
        copy_disk(self.folder.path(), to)
    }

    /// Attaches a disk without partitions.
    pub fn attach(&self, content: &[u8]) -> Result<()> {
        let device = self.folder.path().join(r"run/\\.\PhysicalDrive2");
        Ok(fs::write(device, content)?)
    }

    pub fn run(&self, script: &WindowsScript) -> Result<ScriptRun> {
        let parameters = script.protected_parameters();
        let key = parameters.first().map(|(_, key)| key.expose().as_str());
        self.run_text(&script.text, key, false)
    }

    /// Runs a script as the handler does, after a boot if `boots`.
    pub fn run_text(&self, text: &str, key: Option<&str>, boots: bool) -> Result<ScriptRun> {
        ensure!(
            text.is_ascii(),
            "Windows would read the script in its code page"
        );
        let (folder, number) = (
            self.folder.path(),
            self.scripts.fetch_add(1, Ordering::Relaxed),
        );
        let file = |ending: &str| folder.join(format!("run/script-{number}.ps1{ending}"));
        fs::write(file(""), text)?;
        let mut command = self.tools.command("pwsh", folder);
        command.args(["-NoProfile", "-NonInteractive", "-File"]);
        command.args([suite_file("handler.ps1"), file("")]);
        command.args(key).args(boots.then_some("-Boot"));
        command.current_dir(folder.join("run"));
        command
            .env("OAST_TEST_MACHINE", folder)
            .env("ASPNETCORE_URLS", &self.url);
        command
            .env("SystemRoot", r"C:\Windows")
            .env("TEMP", self.path("Windows/Temp"));
        // Not pipes, which a program that outlives the script would keep open.
        command.stdout(fs::File::create(file(".out"))?);
        command.stderr(fs::File::create(file(".err"))?).status()?;
        let read = |ending: &str| fs::read_to_string(file(ending)).unwrap_or_default();
        Ok(ScriptRun {
            exit: read(".exit").trim().parse().unwrap_or(-1),
            stdout: read(".out"),
            stderr: read(".err"),
        })
    }

    /// Loses power, and starts what is configured to start.
    pub fn reboot(&self) -> Result<()> {
        self.power_off();
        let booted = self.run_text("", None, true)?;
        ensure!(booted.exit == 0, "{booted:?}");
        Ok(())
    }

    fn power_off(&self) {
        let files = fs::read_dir(self.folder.path().join("run"));
        for file in files
            .into_iter()
            .flatten()
            .flatten()
            .map(|file| file.path())
        {
            let extension = file.extension().unwrap_or_default();
            if extension == "pid" {
                let id = fs::read_to_string(&file).unwrap_or_default().trim().parse();
                let id = id.ok().and_then(Pid::from_raw);
                // It may have ended by itself.
                let _ = id.map(|id| kill_process_group(id, Signal::KILL));
            }
            if extension == "pid" || extension == "started" {
                let _ = fs::remove_file(&file);
            }
        }
    }
}

impl Drop for WindowsHost {
    fn drop(&mut self) {
        self.power_off();
    }
}
