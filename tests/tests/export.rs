//! The leader of three members exports to the simulated Log Analytics and to a trace collector.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use oast_azure_sim::wire::http::Method;
use oast_tests::azure::cloud::Cloud;
use oast_tests::collector::Collector;
use oast_tests::farm::{Farm, Plan};
use oast_tests::git::Copy;
use oast_tests::small::{self, Small};
use oast_tests::wait::{Seen, seen, until};
use oast_tests::{http, need};
use serde_json::{Value, json};

const TEST: &str = "export::records_arrive_across_outages_and_leaders";
const LIMIT: Duration = Duration::from_secs(90);
const SIGTERM: i32 = 15;
const MEMBERS: [&str; 3] = ["member-1", "member-2", "member-3"];
const WRONG_RULE: (u16, &str) = (404, "NotFound");
const ROLLOUT: &str = "rollout:\n  - fleet: web\n    strategy: { soak: 100ms }\n";
/// The farm's name in the records of the leader, and in those of `oast ship`.
const LEADER: &str = "test";
const SHIP: &str = "ship";

struct Scene {
    farm: Farm,
    cloud: Cloud,
    collector: Collector,
    copy: Copy,
}

/// Dropping it ends the process.
struct ShipProcess(Child);

impl Drop for ShipProcess {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Leads every address of Azure, including that of the metadata service, to the simulator.
fn cloud_key(cloud: &Cloud) -> String {
    let services = ["manager", "metadata", "authority", "analytics"];
    let services = services.map(|name| format!("{name} = 'http://{}'", cloud.address));
    format!("cloud = {{ {} }}", services.join(", "))
}

#[tokio::test(flavor = "multi_thread")]
async fn records_arrive_across_outages_and_leaders() -> Result<()> {
    let Some(oast) = need::oast(TEST) else {
        return Ok(());
    };
    let (cloud, collector) = (Cloud::new().await?, Collector::start()?);
    // Clients count a token's life in real time.
    let life = json!({"lifeSeconds": 30 * 24 * 3600});
    cloud.tell(Method::Post, "/__sim/tokens", &life)?;
    let streams =
        json!({"Custom-OastEvents": [], "Custom-OastLines": [], "Custom-OastInstances": []});
    let rule = json!({"id": "dcr-1", "streams": streams});
    cloud.tell(Method::Post, "/__sim/rules", &rule)?;
    let settings = format!(
        "[export]\nendpoint = 'http://{}'\nrule = 'dcr-1'\ntraces = 'http://{}'\nflush_every = '100ms'\nazure = {{ {} }}\n",
        cloud.address,
        collector.address,
        cloud_key(&cloud)
    );
    let plan = Plan::new(&oast).member_extra(&settings).cloud();
    let plan = plan.worker(&["source", "bake", "test", "publish", "batch"]);
    let scene = Scene {
        farm: plan.start().await?,
        cloud,
        collector,
        copy: Copy::new()?,
    };
    let result = async {
        let first = scene.the_leader_sends_what_ship_sends().await?;
        scene.a_new_leader_sends_what_waited(&first).await?;
        scene.phases_survive_a_restart_of_all(&first).await?;
        scene
            .finished_work_survives_the_loss_of_all_phases()
            .await?;
        scene.rejections_are_counted_until_forgotten().await
    };
    scene.farm.explain(result.await)?;
    scene.farm.finish().await
}

impl Scene {
    /// Runs the pipeline, and returns the run's id.
    fn run(&self, version: &str, rest: &str) -> Result<String> {
        let pipeline = small::pipeline("demo", "web", "", rest);
        let files = [("oast.yaml", pipeline.as_str()), (small::VERSION, version)];
        self.copy.commit(version, &files)?;
        let cli = self.farm.cli().at(self.copy.folder()).limit(LIMIT);
        cli.good(&["run"])?;
        let runs = cli.good(&["run", "list", "-o", "name"])?;
        Ok(runs.lines().next().context("a run")?.to_owned())
    }

    /// Makes Log Analytics answer with this error, or work again.
    fn answer(&self, error: Option<(u16, &str)>) -> Result<()> {
        // One lock, so that no request passes between two faults.
        let mut world = self.cloud.sim.world();
        world.faults.clear();
        if let Some((status, code)) = error {
            let answer = json!({"status": status, "code": code});
            let rule =
                json!({"path": "/dataCollectionRules/", "times": 1_000_000, "answer": answer});
            world.faults.add(&rule).map_err(anyhow::Error::msg)?;
        }
        Ok(())
    }

    fn rows(&self, farm: &str) -> Result<Vec<Value>> {
        let all = self.cloud.tell(Method::Get, "/__sim/rows", &Value::Null)?;
        let all = all["rows"].as_array().context("rows")?.iter();
        let own = all.map(|one| &one["row"]).filter(|row| row["Farm"] == farm);
        Ok(own.cloned().collect())
    }

    /// The ids of a sender's rows, without its name.
    fn ids(&self, farm: &str) -> Result<BTreeSet<String>> {
        let rows = self.rows(farm)?;
        let ids = rows.iter().filter_map(|row| row["EventId"].as_str());
        Ok(ids.map(|id| id[farm.len()..].to_owned()).collect())
    }

    /// Each kind and phase that the leader has sent for a run.
    fn phases(&self, run: &str) -> Result<BTreeSet<String>> {
        let rows = self.rows(LEADER)?;
        let events = rows.iter().filter(|row| row["Run"] == run);
        let events = events.filter(|row| row["Kind"].is_string());
        let phases = events.map(|row| format!("{} {}", row["Kind"], row["Phase"]));
        Ok(phases.collect())
    }

    async fn row(&self, farm: &str, columns: Value) -> Result<()> {
        let columns = columns.as_object().context("columns")?;
        until(&format!("{farm} sends {columns:?}"), LIMIT, async || {
            let rows = self.rows(farm)?;
            let is_wanted = |row: &Value| columns.iter().all(|(name, value)| row[name] == *value);
            Ok(seen(rows.iter().any(is_wanted).then_some(()), rows.len()))
        })
        .await
    }

    /// Waits for the end of a run, each line of its log, and its spans.
    async fn has_arrived(&self, run: &str) -> Result<()> {
        let end = json!({"Kind": "run", "Run": run, "Ended": true});
        self.row(LEADER, end).await?;
        let request = oast_proto::v1::TailLogsRequest {
            run: run.to_owned(),
            ..Default::default()
        };
        // The generated client does not repeat a call that meets an election.
        let lines = until("the run's log", LIMIT, async || {
            let api = self.farm.api(self.farm.leader().await?)?;
            let mut log = api.runs().tail_logs(request.clone()).await?.into_inner();
            let mut lines = 0;
            while let Some(message) = log.message().await? {
                lines += message.lines.len();
            }
            Ok(Seen::This(lines))
        })
        .await?;
        ensure!(lines > 0, "{run} has no log");
        until("every line and the spans", LIMIT, async || {
            let rows = self.rows(LEADER)?;
            let sent = rows
                .iter()
                .filter(|row| row["Run"] == run && row["Text"].is_string());
            let sent: BTreeSet<String> = sent.map(|row| row["EventId"].to_string()).collect();
            let spans = Value::from(self.collector.spans()).to_string();
            let is_whole = sent.len() == lines && spans.contains(&format!("\"{run}\""));
            Ok(seen(
                is_whole.then_some(()),
                format!("{} of {lines}", sent.len()),
            ))
        })
        .await
    }

    /// Waits until `oast operator export list` shows such an export to Log Analytics.
    async fn listed(&self, what: &str, holds: impl Fn(&Value) -> bool) -> Result<Value> {
        until(what, LIMIT, async || {
            let listed = self
                .farm
                .cli()
                .run(&["operator", "export", "list", "-o", "json"])?;
            let all: Value = serde_json::from_str(&listed.out).unwrap_or_default();
            let own = Some(all[0].clone()).filter(|one| one["destination"] == "log-analytics");
            Ok(seen(own.filter(&holds), listed.said()))
        })
        .await
    }

    fn metric(&self, member: usize, series: &str) -> Result<Option<f64>> {
        let page = http::get(&self.farm.address(member), "/metrics")?.body;
        let value = page.lines().find_map(|line| line.strip_prefix(series));
        Ok(value.and_then(|value| value.trim().parse().ok()))
    }

    /// Each leader sends a record once. A busy machine may have had more than one leader.
    fn no_leader_repeats(&self, rows: &[Value]) -> Result<()> {
        let mut leaders = 0.0;
        for member in 1..=MEMBERS.len() {
            let won = self.metric(member, "oast_raft_elections_won_total")?;
            leaders += won.context("the count of elections")?;
        }
        let mut copies = BTreeMap::<&str, u32>::new();
        for row in rows {
            *copies
                .entry(row["EventId"].as_str().context("an id")?)
                .or_default() += 1;
        }
        copies.retain(|_, count| f64::from(*count) > leaders);
        ensure!(
            copies.is_empty(),
            "duplicates from {leaders} leaders: {copies:?}"
        );
        Ok(())
    }

    async fn is_above_zero(&self, member: usize, series: &str) -> Result<()> {
        until(series, LIMIT, async || {
            let value = self.metric(member, series)?;
            Ok(seen(
                value.filter(|value| *value > 0.0).map(drop),
                format!("{value:?}"),
            ))
        })
        .await
    }

    fn start_ship(&self) -> Result<ShipProcess> {
        let folder = self.farm.folder();
        let config = format!(
            "farm = '{SHIP}'\nendpoint = 'http://{}'\nrule = 'dcr-1'\nflush_every = '100ms'\ndata_dir = '{}'\n{}\n",
            self.cloud.address,
            folder.join("ship").display(),
            cloud_key(&self.cloud)
        );
        fs::write(folder.join("ship.toml"), config)?;
        let mut ship = self.farm.cli().command(&["ship", "--config"]);
        ship.arg(folder.join("ship.toml")).stdout(Stdio::null());
        ship.stderr(fs::File::create(folder.join("logs/ship.log"))?);
        Ok(ShipProcess(ship.spawn()?))
    }

    /// While both run, their rows have the same ids, so an overlap leaves only known duplicates.
    async fn the_leader_sends_what_ship_sends(&self) -> Result<String> {
        self.farm.newest_version().await?;
        self.listed("an export", |_| true).await?;
        let _ship = self.start_ship()?;
        let team = "apiVersion: oast/v1\nkind: Team\nname: demo\nspec: {}\n";
        self.farm.apply(team).await?;
        self.row(SHIP, json!({"Kind": "audit"})).await?;
        let fleet = small::fleet("demo", "web", "web", &self.farm.fleet_address(), 1);
        self.farm.apply(&fleet).await?;
        Small::make()?.lay_out(self.copy.folder())?;
        let run = self.run("1", ROLLOUT)?;
        self.has_arrived(&run).await?;
        let end = json!({"Kind": "run", "Run": run, "Ended": true});
        self.row(SHIP, end).await?;
        until(
            "the leader sends each row of `oast ship`",
            LIMIT,
            async || {
                let (ship, leader) = (self.ids(SHIP)?, self.ids(LEADER)?);
                let missing: Vec<&String> = ship.difference(&leader).collect();
                Ok(seen(
                    missing.is_empty().then_some(()),
                    format!("{missing:?}"),
                ))
            },
        )
        .await?;
        let rows = self.rows(LEADER)?;
        self.no_leader_repeats(&rows)?;
        for kind in ["audit", "fleet", "rollout", "batch", "bake", "step"] {
            ensure!(rows.iter().any(|row| row["Kind"] == kind), "no {kind}");
        }
        Ok(run)
    }

    /// The new leader continues from the ledger's position, with the phases that it has collected.
    async fn a_new_leader_sends_what_waited(&self, first: &str) -> Result<()> {
        self.answer(Some((503, "ServiceUnavailable")))?;
        let run = self.run("2", ROLLOUT)?;
        let old = self.farm.leader().await?;
        let delay = r#"oast_export_delay_seconds{destination="log-analytics"}"#;
        self.is_above_zero(old, delay).await?;
        self.farm.kill(&format!("member-{old}")).await?;
        // A wrong rule rejects every request, which must not discard them.
        self.answer(Some(WRONG_RULE))?;
        let new = self.farm.leader_but(old).await?;
        let failed = r#"oast_export_requests_total{destination="log-analytics",result="failed"}"#;
        self.is_above_zero(new, failed).await?;
        self.listed("a backlog", |it| it["backlog"] != 0 && it["delayMs"] != 0)
            .await?;
        ensure!(self.phases(&run)?.is_empty());

        self.answer(None)?;
        self.has_arrived(&run).await?;
        self.nothing_is_lost(first, &run).await?;
        self.farm.begin(&format!("member-{old}")).await
    }

    /// The run has the same phases as the first, which met no fault.
    async fn nothing_is_lost(&self, first: &str, run: &str) -> Result<()> {
        let export = self.listed("no backlog", |it| it["backlog"] == 0).await?;
        let none = json!({"gap": 0, "pruned": 0, "rejected": 0, "unreadable": 0});
        ensure!(export["losses"] == none, "{export}");
        let of_work = |run: &str| -> Result<BTreeSet<String>> {
            let mut phases = self.phases(run)?;
            phases.retain(|phase| phase.starts_with("\"run\"") || phase.starts_with("\"bake\""));
            Ok(phases)
        };
        until("every phase", LIMIT, async || {
            let (before, now) = (of_work(first)?, of_work(run)?);
            let is_whole = before.len() > 3 && before == now;
            Ok(seen(is_whole.then_some(()), format!("{before:?} {now:?}")))
        })
        .await
    }

    /// Runs the pipeline during an outage, and stops every member before the outage ends.
    async fn run_and_stop_all(&self, version: &str, rest: &str) -> Result<String> {
        self.answer(Some(WRONG_RULE))?;
        let run = self.run(version, rest)?;
        for member in MEMBERS {
            self.farm.end(member, SIGTERM).await?;
        }
        self.answer(None)?;
        Ok(run)
    }

    /// Correcting a wrong rule takes such a restart.
    async fn phases_survive_a_restart_of_all(&self, first: &str) -> Result<()> {
        let run = self.run_and_stop_all("3", ROLLOUT).await?;
        for member in MEMBERS {
            self.farm.begin(member).await?;
        }
        self.has_arrived(&run).await?;
        self.nothing_is_lost(first, &run).await
    }

    /// No member has the run's earlier phases any more, which is counted.
    async fn finished_work_survives_the_loss_of_all_phases(&self) -> Result<()> {
        let run = self.run_and_stop_all("4", "").await?;
        for member in MEMBERS {
            fs::remove_file(self.farm.folder().join(member).join("export-phases"))?;
            self.farm.begin(member).await?;
        }
        self.has_arrived(&run).await?;
        self.listed("a gap", |it| it["losses"]["gap"] == 1).await?;
        let gaps = r#"oast_export_losses{cause="gap",destination="log-analytics"}"#;
        self.is_above_zero(self.farm.leader().await?, gaps).await
    }

    async fn rejections_are_counted_until_forgotten(&self) -> Result<()> {
        self.answer(Some((400, "InvalidRequestContent")))?;
        let cli = self.farm.cli();
        cli.good(&["operator", "token", "create", "reader"])?;
        let is_counted = |it: &Value| it["losses"]["rejected"] != 0 && it["backlog"] == 0;
        self.listed("a rejection", is_counted).await?;
        let table = cli.good(&["operator", "export", "list"])?;
        ensure!(table.contains("gap: 1, rejected: "), "{table}");

        self.answer(None)?;
        cli.good(&["operator", "export", "forget", "log-analytics", "--yes"])?;
        self.listed("a new export", |it| it["losses"]["rejected"] == 0)
            .await?;
        self.row(LEADER, json!({"Kind": "audit", "Phase": "forgot"}))
            .await
    }
}
