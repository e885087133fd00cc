//! The applications in `examples/` on a farm, for the suite `examples` and for benchmarks.
//!
//! Their files are used as they are, except for the addresses in `farm.yaml`.

use std::cell::Cell;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use oast_proto::v1::{GetRunRequest, ListRunsRequest, Run};
use oast_registry::testing::{TestImage, TestRegistry};

use crate::api::call;
use crate::cli::Cli;
use crate::database::DatabaseServer;
use crate::documents::TEAM;
use crate::farm::{Farm, Plan};
use crate::git::Copy;
use crate::ports::Ports;
use crate::wait::{LONG, seen, until};
use crate::{http, need};

/// The first line of each example's page.
pub const HEADING: &str = "Notes";
/// Where Debian keeps the certificate authorities that a company has added.
const HOST_AUTHORITIES: &str = "/usr/local/share/ca-certificates";

/// An application in `examples/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Example {
    Php,
    Node,
    Go,
    Java,
    Dockerfile,
}

impl Example {
    pub const ALL: [Example; 5] = [
        Example::Php,
        Example::Node,
        Example::Go,
        Example::Java,
        Example::Dockerfile,
    ];

    /// The name of its folder.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Example::Php => "php",
            Example::Node => "node",
            Example::Go => "go",
            Example::Java => "java",
            Example::Dockerfile => "dockerfile",
        }
    }

    #[must_use]
    pub fn folder(self) -> PathBuf {
        need::workspace().join("examples").join(self.name())
    }

    /// The name of its repository, pipeline and image.
    #[must_use]
    pub fn pipeline(self) -> String {
        format!("notes-{}", self.name())
    }

    /// The file with its heading and its query.
    #[must_use]
    pub fn source(self) -> &'static str {
        match self {
            Example::Php => "public/index.php",
            Example::Node => "src/server.js",
            Example::Go => "main.go",
            Example::Java => "src/main/java/com/example/notes/Notes.java",
            Example::Dockerfile => "notes.py",
        }
    }
}

/// Which of an example's fleets a push reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExampleFleets {
    Both,
    /// Only the fleet of three.
    ProductionOnly,
}

/// A fleet of a deployed example. Its database and the database's user have its name.
#[derive(Clone, Debug)]
pub struct ExampleFleet {
    pub name: String,
    pub listen: SocketAddr,
}

/// A farm with PostgreSQL, and a registry that stands in for Docker Hub.
pub struct ExampleFarm {
    pub farm: Farm,
    pub database: DatabaseServer,
    pub registry: TestRegistry,
    /// The first is the database's.
    ports: Ports,
    used_ports: Cell<u16>,
}

impl std::fmt::Debug for ExampleFarm {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.farm.fmt(f)
    }
}

/// A repository whose first commit is still to be made, with the files of a folder.
///
/// # Errors
/// They cannot be copied.
pub fn checkout(folder: &Path) -> Result<Copy> {
    let copy = Copy::new()?;
    let mut cp = Command::new("cp");
    let copied = cp.arg("-r").arg(folder.join(".")).arg(copy.folder());
    ensure!(copied.status()?.success(), "copy {}", folder.display());
    Ok(copy)
}

/// [`ExampleFarm::finished_run`] on any farm.
///
/// # Errors
/// It does not end.
pub async fn finished_run_of(farm: &Farm, commit: &str) -> Result<Run> {
    let api = farm.api(1)?;
    let run = until("the end of the run", LONG, async || {
        let request = ListRunsRequest {
            commit: commit.to_owned(),
            ..ListRunsRequest::default()
        };
        let listed = api.runs().list_runs(call(request)).await?.into_inner();
        let run = listed.runs.into_iter().next().context("no run yet")?;
        Ok(seen(run.ended.then_some(run.id), run.phase))
    })
    .await?;
    let found = api.runs().get_run(call(GetRunRequest { run })).await?;
    Ok(found.into_inner())
}

/// Replaces a text that a file of the working copy must have.
fn edit(copy: &Copy, file: &str, old: &str, new: &str) -> Result<()> {
    let path = copy.folder().join(file);
    let text = fs::read_to_string(&path)?;
    ensure!(text.contains(old), "{file} lacks `{old}`");
    Ok(fs::write(path, text.replace(old, new))?)
}

impl ExampleFarm {
    /// One member, one worker and the local cloud.
    #[must_use]
    pub fn plan(oast: &Path) -> Plan {
        let tasks = ["source", "bake", "test", "publish", "batch"];
        let plan = Plan::new(oast).members(1).shared_base();
        plan.worker(&tasks).cloud()
    }

    /// Starts everything. `worker_extra` is added to the workers' configuration.
    ///
    /// # Errors
    /// The database or the farm does not start.
    pub async fn start(plan: Plan, worker_extra: &str) -> Result<ExampleFarm> {
        let ports = Ports::block()?;
        let database = DatabaseServer::postgres(ports.at(0))?;
        let registry = TestRegistry::start();
        let mut worker = format!("{}\n", worker_extra.trim_end());
        if !worker.contains("[bake]\n") {
            worker.push_str("[bake]\n");
        }
        if fs::read_dir(HOST_AUTHORITIES).is_ok_and(|mut files| files.next().is_some()) {
            let keys = format!("[bake]\nauthorities = [\"{HOST_AUTHORITIES}\"]\n");
            worker = worker.replace("[bake]\n", &keys);
        }
        let mirror = registry.url();
        let farm = plan
            .worker_extra(&format!(
                "{worker}[[bake.registries]]\nhost = \"docker.io\"\nmirror = \"{mirror}\"\n"
            ))
            .cloud_extra(&format!("permit.connect = [\"{}\"]\n", ports.at(0)))
            .start()
            .await?;
        farm.apply(TEAM).await?;
        Ok(ExampleFarm {
            farm,
            database,
            registry,
            ports,
            used_ports: Cell::new(0),
        })
    }

    /// The command line in a working copy.
    #[must_use]
    pub fn cli(&self, copy: &Copy) -> Cli {
        self.farm.cli().limit(LONG).at(copy.folder())
    }

    /// Another address for a fleet.
    #[must_use]
    pub fn next_address(&self) -> SocketAddr {
        self.used_ports.set(self.used_ports.get() + 1);
        self.ports.at(self.used_ports.get())
    }

    /// Publishes `examples/base` and shares it.
    ///
    /// # Errors
    /// Its run fails.
    pub async fn publish_base(&self) -> Result<()> {
        let copy = checkout(&need::workspace().join("examples/base"))?;
        let cli = self.cli(&copy);
        cli.good(&["apply", "-f", "farm.yaml", "--yes"])?;
        let commit = copy.commit("Add the base", &[])?;
        copy.push(&self.farm, 1, "platform/base")?;
        self.successful_run(&commit).await?;
        cli.good(&["image", "share", "base", "--all", "--team", "platform"])?;
        Ok(())
    }

    /// Creates an example's databases and fleets, pushes it, and waits until it serves.
    ///
    /// # Errors
    /// Its run fails.
    pub async fn deploy(
        &self,
        example: Example,
        fleets: ExampleFleets,
    ) -> Result<DeployedExample<'_>> {
        if example == Example::Dockerfile {
            let slim = TestImage::debian(&[]);
            self.registry.push("library/debian:12-slim", &slim);
        }
        let copy = checkout(&example.folder())?;
        let fleet = |kind: &str| ExampleFleet {
            name: format!("{}-{kind}", example.pipeline()),
            listen: self.next_address(),
        };
        let (staging, production) = (fleet("staging"), fleet("prod"));
        let database = self.ports.at(0).to_string();
        edit(&copy, "farm.yaml", "127.0.0.1:5432", &database)?;
        let written = fs::read_to_string(copy.folder().join("farm.yaml"))?;
        let listens = written.lines().filter(|line| line.starts_with("  listen:"));
        for (line, fleet) in listens.zip([&staging, &production]) {
            let listen = format!("  listen: {}", fleet.listen);
            edit(&copy, "farm.yaml", line, &listen)?;
        }
        if fleets == ExampleFleets::ProductionOnly {
            let entry = format!("{{ fleet: {} }}, ", staging.name);
            edit(&copy, "oast.yaml", &entry, "")?;
        }
        let cli = self.cli(&copy);
        cli.good(&["apply", "-f", "farm.yaml", "--yes"])?;
        for ExampleFleet { name, .. } in [&staging, &production] {
            let password = oast_daemon::random::request_id();
            let user = format!("CREATE ROLE \"{name}\" LOGIN PASSWORD '{password}'");
            self.database.sql(&user)?;
            let database = format!("CREATE DATABASE \"{name}\" OWNER \"{name}\"");
            self.database.sql(&database)?;
            let url = format!("postgres://{name}:{password}@127.0.0.1:5432/{name}?sslmode=disable");
            let set = ["secret", "set", "db", "--team", "demo", "--fleet", name];
            cli.clone().typed(&url).good(&set)?;
        }
        let commit = copy.commit("Add the service", &[])?;
        let deployed = DeployedExample {
            farm: self,
            example,
            copy,
            production,
            staging: (fleets == ExampleFleets::Both).then_some(staging),
        };
        deployed.push()?;
        self.successful_run(&commit).await?;
        Ok(deployed)
    }

    /// Waits until the run of a commit has ended, and returns it with its tasks.
    ///
    /// # Errors
    /// It does not end.
    pub async fn finished_run(&self, commit: &str) -> Result<Run> {
        finished_run_of(&self.farm, commit).await
    }

    /// [`ExampleFarm::finished_run`], which must have succeeded.
    ///
    /// # Errors
    /// It has not; with its reason and the end of its log.
    pub async fn successful_run(&self, commit: &str) -> Result<Run> {
        let run = self.finished_run(commit).await?;
        if run.phase == "succeeded" {
            return Ok(run);
        }
        let shown = self.farm.cli().run(&["run", "show", &run.id])?.said();
        let log = self.farm.cli().run(&["logs", &run.id])?.said();
        let lines: Vec<&str> = log.lines().collect();
        let end = lines[lines.len().saturating_sub(40)..].join("\n");
        anyhow::bail!("{shown}\n{end}")
    }

    /// # Errors
    /// The farm does not end.
    pub async fn finish(self) -> Result<()> {
        self.farm.finish().await
    }
}

/// An example that serves, and its working copy.
#[derive(Debug)]
pub struct DeployedExample<'a> {
    farm: &'a ExampleFarm,
    pub example: Example,
    pub copy: Copy,
    pub production: ExampleFleet,
    pub staging: Option<ExampleFleet>,
}

impl DeployedExample<'_> {
    /// Changes the one line with the heading, and returns the commit.
    ///
    /// # Errors
    /// The source has no such line.
    pub fn commit_heading(&self, heading: &str) -> Result<String> {
        let source = self.example.source();
        let text = fs::read_to_string(self.copy.folder().join(source))?;
        let mut lines = text.lines();
        let line = lines.find(|line| line.to_lowercase().contains("heading = \""));
        let line = line.context("the source has no heading")?;
        let old = line.split('"').nth(1).context("a quoted heading")?;
        let changed = line.replace(&format!("\"{old}\""), &format!("\"{heading}\""));
        edit(&self.copy, source, line, &changed)?;
        self.copy.commit("Change the heading", &[])
    }

    /// Makes the page read a table that does not exist, and returns the commit.
    ///
    /// # Errors
    /// The source has no query.
    pub fn commit_broken_query(&self) -> Result<String> {
        let source = self.example.source();
        edit(&self.copy, source, "FROM notes", "FROM missing")?;
        self.copy.commit("Break the page", &[])
    }

    /// # Errors
    /// The farm refuses it.
    pub fn push(&self) -> Result<()> {
        let repository = format!("demo/{}", self.example.pipeline());
        self.copy.push(&self.farm.farm, 1, &repository)
    }

    /// See [`ExampleFarm::finished_run`].
    ///
    /// # Errors
    /// The run does not end.
    pub async fn finished_run(&self, commit: &str) -> Result<Run> {
        self.farm.finished_run(commit).await
    }

    /// Asks each instance of a fleet for its page.
    ///
    /// # Errors
    /// One is missing, or has another heading.
    pub async fn expect_heading(&self, fleet: &ExampleFleet, heading: &str) -> Result<()> {
        let found = self.farm.farm.fleet(&fleet.name).await?;
        let count = found.instances.len();
        ensure!(count > 0 && count == found.total as usize, "{found:?}");
        for instance in &found.instances {
            let page = http::get(&instance.direct, "/")?;
            let is_right = page.status == 200 && page.body.lines().next() == Some(heading);
            ensure!(is_right, "{} of {}: {page:?}", instance.name, fleet.name);
        }
        Ok(())
    }
}
