//! Builds the Windows client, and installs it in a Wine prefix of its own.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use oast_tests::cli::Cli;
use oast_tests::need;
use oast_tests::wait::LONG;

use super::target_folder;
use crate::clients::run;

const TARGET: &str = "x86_64-pc-windows-msvc";
const MINGW: &str = "x86_64-w64-mingw32-gcc";

/// A user's Windows. Its processes end with it.
pub struct WindowsMachine {
    folder: tempfile::TempDir,
}

impl WindowsMachine {
    /// None if a prerequisite is missing, which counts as a skip.
    pub fn install(test: &str) -> Result<Option<WindowsMachine>> {
        let has_programs = need::program("wine") && need::program(MINGW);
        let has_library = std::env::var_os("OAST_CROSS_RUST").is_some();
        let what = "Wine, MinGW and Rust's library for Windows (`cargo xtask test` installs them)";
        if !need::have(has_programs && has_library, what, test) {
            return Ok(None);
        }
        let machine = WindowsMachine {
            folder: tempfile::tempdir()?,
        };
        let (folder, sources) = (
            machine.folder.path(),
            need::workspace().join("tests/tests/platforms"),
        );
        let target = target_folder()?.join("windows-build");
        let toolchain = || super::build_command(&sources.join("toolchain.sh"));
        run(toolchain()
            .args([
                "cargo",
                "build",
                "--locked",
                "--ignore-rust-version",
                "--package",
                "oast-client",
                "--target",
                TARGET,
            ])
            .env("CARGO_TARGET_DIR", &target))?;
        fs::copy(
            target.join(TARGET).join("debug/oast-client.exe"),
            folder.join("oast.exe"),
        )?;
        run(toolchain()
            .args(["rustc", "--edition=2024", "--target", TARGET, "-o"])
            .args([folder.join("git.exe"), sources.join("git_bridge.rs")]))?;
        run(Command::new(MINGW).args(["-shared", "-o"]).args([
            folder.join("bcryptprimitives.dll"),
            sources.join("random.c"),
        ]))?;
        // Wine's default browser is the host's `xdg-open`.
        for (name, line) in [
            ("oast", r#"exec wine "$HOME/oast.exe" "$@""#),
            ("xdg-open", r#"echo "$1" >>"${0%/*}/opened""#),
        ] {
            fs::write(folder.join(name), format!("#!/bin/sh\n{line}\n"))?;
            fs::set_permissions(folder.join(name), fs::Permissions::from_mode(0o755))?;
        }
        fs::write(machine.opened_pages(), "")?;
        fs::create_dir(folder.join("prefix"))?;
        machine
            .program(Path::new("wineserver"))
            .good(&["--persistent=60"])?;
        machine.program(Path::new("wine")).good(&["wineboot"])?;
        Ok(Some(machine))
    }

    fn program(&self, program: &Path) -> Cli {
        let folder = self.folder.path().display();
        let path = std::env::var("PATH").unwrap_or_default();
        Cli::new(program, self.folder.path())
            .env("PATH", &format!("{folder}:{path}"))
            .env("USER", "ann")
            .env("WINEPREFIX", &format!("{folder}/prefix"))
            .env("WINEDEBUG", "-all,err+module")
            // Wine would download .NET and a browser engine.
            .env("WINEDLLOVERRIDES", "mscoree,mshtml=")
            .limit(LONG)
    }

    /// The client.
    pub fn cli(&self) -> Cli {
        self.program(&self.folder.path().join("oast"))
    }

    /// A command line in a terminal, which Wine turns into a console.
    pub fn in_console(&self, line: &str) -> Command {
        let line = format!("stty columns 120 rows 24 && {line}");
        self.program(Path::new("script")).command(&[
            "--quiet",
            "--return",
            "--command",
            &line,
            "/dev/null",
        ])
    }

    /// Adds a CA to the user's certificate store.
    pub fn trust(&self, pem: &Path) -> Result<()> {
        let bundle = oast_tls::PemBundle::read(pem)?;
        let der = bundle.chain[0].der();
        let file = self.folder.path().join("ca.der");
        fs::write(&file, der)?;
        let hash = run(Command::new("sha1sum").arg(file))?[..40].to_uppercase();
        // Two properties, each with its ID, a 1 and its length: the hash, and the certificate.
        let length = u32::try_from(der.len())?.to_le_bytes();
        let certificate: String = length
            .iter()
            .chain(der.iter())
            .map(|byte| format!("{byte:02x}"))
            .collect();
        let blob = format!("030000000100000014000000{hash}2000000001000000{certificate}");
        let key = format!(r"HKCU\Software\Microsoft\SystemCertificates\Root\Certificates\{hash}");
        let words = [
            "reg",
            "add",
            &key,
            "/v",
            "Blob",
            "/t",
            "REG_BINARY",
            "/d",
            &blob,
        ];
        self.program(Path::new("wine")).good(&words).map(drop)
    }

    /// The file with a line for each URL that the default browser was given.
    pub fn opened_pages(&self) -> PathBuf {
        self.folder.path().join("opened")
    }

    /// Reads a file below `%APPDATA%`.
    pub fn read_app_data(&self, path: &str) -> Result<String> {
        let folder = self
            .folder
            .path()
            .join("prefix/drive_c/users/ann/AppData/Roaming");
        fs::read_to_string(folder.join(path)).with_context(|| format!("no {path} in APPDATA"))
    }
}

impl Drop for WindowsMachine {
    fn drop(&mut self) {
        // It ends only the server of this prefix, which may have ended by itself.
        let _ = self.program(Path::new("wineserver")).run(&["--kill"]);
    }
}
