//! An ASP.NET Core program in IIS, from a commit to scale sets on the simulated Azure.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use oast_azure_sim::wire::http::Method;
use oast_tests::azure::cloud::{Cloud, GONE, SUBNET};
use oast_tests::cli::Cli;
use oast_tests::documents::TEAM;
use oast_tests::farm::{Farm, Plan};
use oast_tests::git::Copy;
use oast_tests::ports::Ports;
use oast_tests::wait::{LONG, seen, until};
use oast_tests::{http, need};
use serde_json::{Value, json};

use super::guests::WindowsGuests;
use super::machine::{WindowsTools, suite_file, write_program};
use super::{AWKWARD, BASE};
use crate::azure_fleet::logs::declare_rules;

const RUN: Duration = Duration::from_secs(600);
const SETTLING: Duration = Duration::from_secs(150);
const FLEET: &str = "shop-prod";
/// Part of every secret.
const SECRET_MARK: &str = "Password=walnut-tree";

/// The farm, and what its user has.
struct WindowsShop<'a> {
    cloud: &'a Cloud,
    farm: &'a Farm,
    guests: WindowsGuests,
    copy: Copy,
    cli: Cli,
    port: u16,
    /// The fleet's further `azure` keys.
    azure: String,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_gets_its_settings_in_a_flexible_set() -> Result<()> {
    play("a_site_gets_its_settings_in_a_flexible_set", "flexible").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_gets_its_settings_in_a_uniform_set() -> Result<()> {
    play("a_site_gets_its_settings_in_a_uniform_set", "uniform").await
}

async fn play(test: &str, orchestration: &str) -> Result<()> {
    let (Some(oast), Some(tools)) = (need::oast(test), WindowsTools::find(test)) else {
        return Ok(());
    };
    let (ports, cloud) = (Ports::block()?, Cloud::new().await?);
    let guests = WindowsGuests::new(&tools, ports.at(0).port())?;
    cloud.sim.world().settings.network = ports.loopback_network();
    cloud.sim.world().guests.runner = Some(Box::new(guests.clone()));
    cloud.tell(Method::Post, "/__sim/leaks", &json!({"text": SECRET_MARK}))?;
    let farm = Plan::new(&oast)
        .members(1)
        .worker(&["source", "bake", "test", "publish", "batch"])
        .worker_extra(
            &(cloud.worker(ports.at(1)) + "workspace = \"11111111-2222-3333-4444-555555555555\"\n"),
        )
        .start()
        .await?;
    farm.apply(TEAM).await?;
    let copy = Copy::new()?;
    let shop = WindowsShop {
        cli: farm.cli().limit(RUN).at(copy.folder()),
        azure: format!(", orchestration: {orchestration}{}", declare_rules(&cloud)?),
        port: ports.at(0).port(),
        cloud: &cloud,
        farm: &farm,
        guests,
        copy,
    };
    let played = async {
        shop.publish_program(&tools)?;
        shop.first_deployment().await?;
        shop.second_day().await?;
        shop.diagnose()?;
        if orchestration == "flexible" {
            shop.add_service().await?;
        }
        shop.check_azure().await
    };
    let played = played.await;
    shop.guests.keep_only(&[]);
    farm.explain(played)?;
    farm.finish().await
}

impl WindowsShop<'_> {
    /// Publishes the program as the pipeline of `oast init --windows` would. No test can reach the image
    /// of the SDK, so the stage only assembles its output.
    fn publish_program(&self, tools: &WindowsTools) -> Result<()> {
        let project = tempfile::tempdir()?;
        for name in ["Shop.csproj", "Program.cs"] {
            fs::copy(suite_file("shop").join(name), project.path().join(name))?;
        }
        self.cli
            .clone()
            .at(project.path())
            .good(&["init", "--windows", "--name", "shop"])?;
        self.cli.clone().at(project.path()).good(&["validate"])?;
        let pipeline = fs::read_to_string(project.path().join("oast.yaml"))?;
        let (_, line) = pipeline.split_once("dotnet publish ").context("a stage")?;
        let line = line.split([',', '"']).next().unwrap_or_default();
        let line = line.replace("/out", &self.copy.folder().join("out").to_string_lossy());
        let mut dotnet = tools.command("dotnet", project.path());
        dotnet
            .arg("publish")
            .args(line.split(' '))
            .arg("--source")
            .arg(project.path());
        let built = dotnet.current_dir(project.path()).output()?;
        ensure!(
            built.status.success(),
            "{}",
            String::from_utf8_lossy(&built.stdout)
        );
        Ok(())
    }

    fn pipeline(&self) -> String {
        let port = self.port;
        format!(
            r"apiVersion: oast/v1
name: shop
team: demo
bake:
  stages:
    build:
      from: scratch
      steps:
        - copy: {{ from: out, to: /out }}
        - copy: {{ from: page.txt, to: /out/ }}
  from: {BASE}
  steps:
    - run: Install-WindowsFeature Web-Server
    - copy: {{ stage: build, from: /out, to: 'C:\inetpub\wwwroot' }}
app:
  workdir: C:\inetpub\wwwroot
  needs: [ConnectionStrings__Default]
  services: {{ web: {{ site: Default Web Site }} }}
  commands: {{ migrate: {{ command: dotnet Shop.dll migrate }} }}
test:
  - boot:
      in: azure
      settings: {{ env: {{ ConnectionStrings__Default: none, DATABASE: tested }} }}
      before: [migrate]
      checks: [{{ tcp: {{ port: {port} }} }}, {{ file: {{ path: 'C:\inetpub\wwwroot\tested', contains: 'test:0' }} }}]
publish: {{ image: shop, channel: candidate, regions: [westeurope] }}
rollout: [{{ fleet: {FLEET} }}]
"
        )
    }

    async fn declare_fleet(&self, title: &str) -> Result<()> {
        let (azure, port) = (&self.azure, self.port);
        let settings = json!({
            "env": {"TITLE": title, "ConnectionStrings__Default": {"secret": "db"},
                "DATABASE": self.farm.folder().join("database")},
            "files": {"note.txt": AWKWARD},
        });
        let fleet = format!(
            "apiVersion: oast/v1\nkind: Fleet\nname: {FLEET}\nspec:\n  team: demo\n  provider: azure\n  \
             azure: {{ size: Standard_D2s_v5, subnet: {SUBNET}{azure} }}\n  \
             sets: [{{ name: a, region: westeurope, count: 2 }}]\n  serve: {{ port: {port} }}\n  \
             health: {{ http: {{ port: {port} }}, interval: 200ms, timeout: 5s, healthyAfter: 1 }}\n  \
             drain: {{ timeout: 100ms }}\n  channel: {{ image: shop, channel: candidate }}\n  \
             settings: {settings}\n  hooks: {{ before: [migrate] }}\n  \
             rollout: {{ strategy: {{ soak: 100ms, healthyDeadline: 45s }} }}\n"
        );
        self.farm.apply(&fleet).await
    }

    fn set_secret(&self, number: u32) -> Result<()> {
        let cli = self.cli.clone().typed(&format!("{SECRET_MARK}-{number}"));
        cli.good(&["secret", "set", "db", "--fleet", FLEET])
            .map(drop)
    }

    /// Waits until the fleet is idle, and its two instances show this version, title and secret.
    async fn until_serves(&self, version: u32, title: &str, secret: u32) -> Result<()> {
        let expected = json!({
            "page": format!("page {version}"), "version": format!("shop:{version}"), "title": title,
            "connection": format!("{SECRET_MARK}-{secret}"), "note": AWKWARD,
        });
        until("both instances", SETTLING, async || {
            let running = self.cloud.sim.running_machines();
            self.guests.keep_only(&self.cloud.sim.running_machines());
            let addresses = running.iter().filter_map(|one| one.address);
            let pages =
                addresses.filter_map(|at| http::get(&format!("{at}:{}", self.port), "/").ok());
            let pages: Vec<Value> = pages
                .filter_map(|page| serde_json::from_str(&page.body).ok())
                .collect();
            let fleet = self.farm.fleet(FLEET).await?;
            let is_done =
                fleet.active_rollout.is_empty() && pages == [expected.clone(), expected.clone()];
            Ok(seen(is_done.then_some(()), format!("{pages:?}")))
        })
        .await
    }

    fn migrations(&self) -> Result<String> {
        Ok(fs::read_to_string(self.farm.folder().join("database"))?)
    }

    /// The number of Run Commands that had this text.
    fn scripts_with(&self, text: &str) -> Result<usize> {
        let runs = self.cloud.tell(Method::Get, "/__sim/runs", &Value::Null)?;
        let runs = runs["value"].as_array().context("a list")?.iter();
        let scripts = runs.filter_map(|run| run["script"].as_str());
        Ok(scripts.filter(|script| script.contains(text)).count())
    }

    async fn first_deployment(&self) -> Result<()> {
        self.declare_fleet(AWKWARD).await?;
        self.set_secret(1)?;
        self.copy.commit(
            "first",
            &[("oast.yaml", &self.pipeline()), ("page.txt", "page 1")],
        )?;
        let output = self.cli.good(&["run"])?;
        ensure!(!output.contains(SECRET_MARK), "{output}");
        self.until_serves(1, AWKWARD, 1).await?;
        ensure!(self.migrations()? == "shop:1\n");

        let running = self.cloud.sim.running_machines();
        let own = running.iter().find(|one| one.id.contains(FLEET));
        self.guests.reboot(own.context("an instance")?)?;
        self.until_serves(1, AWKWARD, 1).await
    }

    async fn second_day(&self) -> Result<()> {
        self.declare_fleet("Sale").await?;
        self.until_serves(1, "Sale", 1).await?;

        let snapshots = || {
            self.cloud
                .there("Microsoft.Compute/snapshots")
                .map(|all| all.len())
        };
        let before = snapshots()?;
        self.copy.commit("second", &[("page.txt", "page 2")])?;
        self.cli.good(&["run"])?;
        self.until_serves(2, "Sale", 1).await?;
        // Only the copy and the generalization were repeated.
        ensure!(self.scripts_with("-OastCommand 'Install-WindowsFeature")? == 1);
        ensure!(snapshots()? == before + 2);
        self.set_secret(2)?;
        self.cli.good(&["fleet", "restart", FLEET, "--yes"])?;
        self.until_serves(2, "Sale", 2).await?;

        self.copy.commit("third", &[("page.txt", "broken")])?;
        let broken = self.cli.run(&["run"])?;
        ensure!(
            broken.code != 0 && broken.said().contains("500"),
            "{}",
            broken.said()
        );
        self.until_serves(2, "Sale", 2).await?;
        let back = self.cli.run(&["rollout", "rollback", FLEET, "--yes"])?;
        ensure!(
            back.code == 0 && back.err.contains("shop:1+2 becomes shop:1+3"),
            "{}",
            back.said()
        );
        self.until_serves(1, "Sale", 2).await?;
        let migrations = self.migrations()?;
        ensure!(migrations == "shop:1\nshop:2\nshop:3\n", "{migrations}");
        Ok(())
    }

    /// The site answers the health check, so only the instance can tell that the service has exited.
    async fn add_service(&self) -> Result<()> {
        // Version 4 exits when the script that has started it ends.
        let lines = r#"[ "$OAST_VERSION" = shop:4 ] || exec sleep 600
flock "$OAST_FILES/../lock" true"#;
        let program = self.farm.folder().join("queue.exe");
        write_program(&program, lines)?;
        let service = format!(
            "services: {{ queue: {{ command: sh {} }},",
            program.display()
        );
        let pipeline = self.pipeline().replace("services: {", &service);
        let files = [("oast.yaml", pipeline.as_str()), ("page.txt", "page 4")];
        self.copy.commit("fourth", &files)?;
        let broken = self.cli.run(&["run"])?;
        let is_named = broken
            .said()
            .contains("service queue exited during the soak");
        ensure!(broken.code != 0 && is_named, "{}", broken.said());
        self.until_serves(1, "Sale", 2).await?;
        self.copy.commit("fifth", &[("page.txt", "page 5")])?;
        self.cli.good(&["run"])?;
        self.until_serves(5, "Sale", 2).await?;
        let shown = self.cli.good(&["fleet", "show", FLEET])?;
        ensure!(shown.contains("services checked"), "{shown}");
        Ok(())
    }

    fn diagnose(&self) -> Result<()> {
        let line = "cat page.txt -; echo $ConnectionStrings__Default >&2; exit 9";
        let cli = self.cli.clone().typed(" and input");
        let done = cli.run(&["fleet", "exec", FLEET, "--", "sh", "-c", line])?;
        ensure!(
            done.code == 9 && done.out == "page 1 and input",
            "{}",
            done.said()
        );
        ensure!(done.err.ends_with("***\n"), "{}", done.said());
        let missing = ["fleet", "exec", FLEET, "-n", "--", "missing.exe"];
        let missing = self.cli.run(&missing)?;
        let is_named = missing.err.contains("missing.exe was not found");
        ensure!(missing.code == 127 && is_named, "{}", missing.said());
        let terminal = self.cli.run(&["fleet", "exec", FLEET, "--tty"])?;
        ensure!(
            terminal.said().contains("has no terminal"),
            "{}",
            terminal.said()
        );
        let manual = self.cli.good(&["fleet", "run", FLEET, "migrate"])?;
        ensure!(manual.contains("migrated with ***"), "{manual}");

        let now = std::time::UNIX_EPOCH.elapsed()?.as_secs() * 1_000_000;
        let row = json!([
            now - 90_000_000,
            "a-0",
            "shop:1",
            ".NET Runtime",
            true,
            "Unhandled",
            now
        ]);
        let answer = json!({"contains": "RenderedDescription", "rows": [row]});
        self.cloud.tell(Method::Post, "/__sim/answers", &answer)?;
        let logs = self.cli.run(&["fleet", "logs", FLEET])?;
        ensure!(
            logs.out.contains("Unhandled") && logs.said().contains("90 s late"),
            "{}",
            logs.said()
        );
        let token = [
            "operator", "token", "create", "reader", "--role", "viewer", "--team", "demo",
        ];
        let viewer = self
            .cli
            .clone()
            .env("OAST_TOKEN", self.cli.good(&token)?.trim());
        let refused = viewer.run(&["fleet", "logs", FLEET])?;
        ensure!(
            refused.said().contains("the role `operator`"),
            "{}",
            refused.said()
        );
        Ok(())
    }

    /// No request had a secret, nothing temporary stays, and Windows does not update itself.
    async fn check_azure(&self) -> Result<()> {
        let look = |what: &str| {
            self.cloud
                .tell(Method::Get, &format!("/__sim/{what}"), &Value::Null)
        };
        until(
            "Run Commands and their sets are gone",
            GONE.max(LONG),
            async || {
                let left = look("resources")?.to_string();
                let is_clean = !left.contains("/cmd-") && !left.contains("/runCommands/");
                Ok(seen(is_clean.then_some(()), left))
            },
        )
        .await?;
        let (leaks, violations) = (look("leaks")?, look("violations")?);
        ensure!(
            leaks["found"] == json!([]) && leaks["requests"] != 0,
            "{leaks}"
        );
        ensure!(violations["value"] == json!([]), "{violations}");
        let running = self.cloud.sim.running_machines();
        let machine = running
            .iter()
            .find(|one| one.id.contains(FLEET))
            .context("an instance")?;
        let owner = machine
            .id
            .rsplit_once("/virtualMachines/")
            .context("an ID")?
            .0;
        let id = if owner.contains("ScaleSets") {
            owner
        } else {
            &machine.id
        };
        let body = self.cloud.tell(
            Method::Get,
            &format!("{id}?api-version=2024-07-01"),
            &Value::Null,
        )?;
        ensure!(
            body.to_string()
                .contains(r#""enableAutomaticUpdates":false"#),
            "{body}"
        );
        Ok(())
    }
}
