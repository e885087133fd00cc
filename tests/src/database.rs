//! Real database servers on loopback, which end with the thread that started them.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::need;
use crate::wait::{LONG, seen, until_blocking};

/// The user and group `nobody`. The servers refuse to run as root.
const NOBODY: u32 = 65_534;
const MARIADB: &str = "/usr/sbin/mariadbd";

/// A running server, with its data in a temporary folder.
#[derive(Debug)]
pub struct DatabaseServer {
    process: Child,
    /// The client and its arguments, up to the statement.
    client: Vec<String>,
    folder: TempDir,
}

impl Drop for DatabaseServer {
    fn drop(&mut self) {
        // It has already ended if these fail.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The folder of Debian's newest PostgreSQL programs.
fn postgres_programs() -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").ok()?.flatten();
    let folders = versions.map(|version| version.path().join("bin"));
    folders.filter(|bin| bin.join("initdb").exists()).max()
}

/// Whether PostgreSQL is installed. If not, the test counts as skipped.
#[must_use]
pub fn have_postgres(test: &str) -> bool {
    need::have(
        postgres_programs().is_some(),
        "the package postgresql",
        test,
    )
}

/// Whether MariaDB is installed. If not, the test counts as skipped.
#[must_use]
pub fn have_mariadb(test: &str) -> bool {
    let is_installed = Path::new(MARIADB).exists() && need::program("mariadb");
    need::have(
        is_installed,
        "the packages mariadb-server-core and mariadb-client-core",
        test,
    )
}

fn server_folder() -> Result<TempDir> {
    let folder = tempfile::Builder::new()
        .prefix("oast-database-")
        .tempdir()?;
    if need::root() {
        chown(folder.path(), Some(NOBODY), Some(NOBODY))?;
    }
    Ok(folder)
}

/// A command of the servers' user that dies with this thread.
fn unprivileged(program: &Path, folder: &Path) -> Command {
    let mut command = Command::new("setpriv");
    if need::root() {
        command.args([format!("--reuid={NOBODY}"), format!("--regid={NOBODY}")]);
        command.arg("--clear-groups");
    }
    command
        .arg("--pdeathsig=KILL")
        .arg(program)
        .current_dir(folder);
    command
}

fn output_of(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("start {command:?}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} failed: {errors}");
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

impl DatabaseServer {
    /// Starts PostgreSQL. Connections to `address` need a password.
    ///
    /// # Errors
    /// It is not installed or does not start.
    pub fn postgres(address: SocketAddr) -> Result<DatabaseServer> {
        let programs = postgres_programs().context("PostgreSQL is not installed")?;
        let folder = server_folder()?;
        let (path, port) = (
            folder.path().display().to_string(),
            address.port().to_string(),
        );
        let mut create = unprivileged(&programs.join("initdb"), folder.path());
        create.args([
            "--no-sync",
            "--auth-local=trust",
            "--auth-host=scram-sha-256",
        ]);
        output_of(create.args([
            "--no-locale",
            "--encoding=UTF8",
            "--username=postgres",
            "data",
        ]))?;
        let mut server = unprivileged(&programs.join("postgres"), folder.path());
        server.args([
            "-F",
            "-D",
            "data",
            "-k",
            &path,
            "-p",
            &port,
            "-h",
            &address.ip().to_string(),
        ]);
        // Killing it then leaves nothing in /dev/shm.
        server.args(["-c", "dynamic_shared_memory_type=mmap"]);
        let psql = programs.join("psql").display().to_string();
        let client = [
            &psql, "-XAtq", "-U", "postgres", "-h", &path, "-p", &port, "-c",
        ];
        DatabaseServer::start(server, &client, folder)
    }

    /// Starts MariaDB.
    ///
    /// # Errors
    /// It is not installed or does not start.
    pub fn mariadb(address: SocketAddr) -> Result<DatabaseServer> {
        let folder = server_folder()?;
        let path = folder.path().display().to_string();
        let (data, socket) = (
            format!("--datadir={path}/data"),
            format!("--socket={path}/socket"),
        );
        let mut create = unprivileged(Path::new("mariadb-install-db"), folder.path());
        create.args(["--no-defaults", &data, "--skip-test-db"]);
        output_of(create.arg("--auth-root-authentication-method=normal"))?;
        let mut server = unprivileged(Path::new(MARIADB), folder.path());
        server.args(["--no-defaults", &data, &socket, "--skip-name-resolve"]);
        server.args([
            format!("--bind-address={}", address.ip()),
            format!("--port={}", address.port()),
        ]);
        let client = ["mariadb", "--no-defaults", &socket, "-uroot", "-NB", "-e"];
        DatabaseServer::start(server, &client, folder)
    }

    fn start(mut server: Command, client: &[&str], folder: TempDir) -> Result<DatabaseServer> {
        let log = File::create(folder.path().join("log"))?;
        let process = server.stdout(log.try_clone()?).stderr(log).spawn()?;
        let client = client.iter().map(|word| (*word).to_owned()).collect();
        let server = DatabaseServer {
            process,
            client,
            folder,
        };
        until_blocking("the database answers", LONG, || {
            let log = fs::read_to_string(server.folder.path().join("log"))?;
            Ok(seen(server.sql("SELECT 1").ok(), log))
        })?;
        Ok(server)
    }

    /// The administrator's client with its arguments, up to the option that takes a statement.
    #[must_use]
    pub fn client(&self) -> &[String] {
        &self.client[..self.client.len() - 1]
    }

    /// Runs a statement as the administrator, and returns its rows, one per line.
    ///
    /// # Errors
    /// The server rejects it.
    pub fn sql(&self, statement: &str) -> Result<String> {
        let (program, arguments) = self.client.split_first().context("a client")?;
        output_of(Command::new(program).args(arguments).arg(statement))
    }
}
