//! A real Prometheus and a real browser watch a whole quickstart: what the processes show is well
//! formed, every rule can be evaluated, every panel of every dashboard has something to show, and
//! every page follows what happens. In the end every documented command is typed.

mod documented;
mod insights;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use oast_tests::prometheus::{Programs, Prometheus};
use oast_tests::quickstart::Quickstart;
use oast_tests::wait::{seen, until_blocking};
use oast_tests::{http, need};

/// Until Prometheus is up, has scraped, has evaluated.
const SCRAPED: Duration = Duration::from_secs(60);
/// Debian's browser itself; the script of that name on PATH adds what no test wants.
const CHROMIUM: &str = "/usr/lib/chromium/chromium";
/// Prometheus's own port above the base.
const OWN: u16 = 20;

#[test]
fn a_real_prometheus_and_a_real_browser_understand_everything_that_a_farm_shows() -> Result<()> {
    let test = "a_real_prometheus_and_a_real_browser_understand_everything_that_a_farm_shows";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let Some(Programs {
        prometheus,
        promtool,
    }) = Programs::find(test)
    else {
        return Ok(());
    };
    let rules = need::workspace().join("deploy/prometheus");
    for verb in [
        &["check", "rules", "oast.rules.yml", "oast.alerts.yml"][..],
        &["check", "config", "prometheus.yml"],
        &["test", "rules", "oast.alerts.test.yml"],
    ] {
        judged(Command::new(&promtool).args(verb).current_dir(&rules), "")?;
    }

    let Some(browser) = Browser::find(test) else {
        return Ok(());
    };

    let farm = Quickstart::start(&oast, "watched")?;
    let mut server = Watcher::start(&prometheus, &farm, &rules)?;
    let watched = watch(&farm, &server, &promtool, &browser);
    let ended = farm.end();
    server.0.end()?;
    watched?;
    ended
}

fn watch(farm: &Quickstart, server: &Watcher, promtool: &Path, browser: &Browser) -> Result<()> {
    // Opened before the first push, so that whatever appears came by itself.
    let live = browser.open("live", farm)?;
    farm.wait_for_the_end_of_the_story()?;
    judged_child(live, "")?;
    make_what_no_story_has(farm)?;
    for address in farm.addresses() {
        let page = http::get(&address, "/metrics")?;
        ensure!(page.status == 200, "{address}: {page:?}");
        let mut check = Command::new(promtool);
        judged(check.args(["check", "metrics"]), &page.body).context(address)?;
    }
    server.scraped(farm.addresses().len())?;
    server.every_rule_is_evaluated()?;
    server.every_panel_shows_something()?;
    server.nobody_is_alarmed_without_a_reason()?;
    insights::describe_the_demo(farm)?;
    judged_child(browser.open("pages", farm)?, "")?;
    documented::everything(farm)
}

/// A backup, a delivery that nobody signed.
fn make_what_no_story_has(farm: &Quickstart) -> Result<()> {
    let refused = http::post(&farm.addresses()[0], "/webhook/github/web", &[], b"{}")?;
    ensure!(refused.status >= 400, "{refused:?}");
    let file = farm.folder().join("backup.oast").display().to_string();
    farm.cli()?.good(&["operator", "snapshot", "save", &file])?;
    Ok(())
}

/// Chromium, steered by Playwright.
struct Browser {
    /// Where npm's packages are.
    modules: PathBuf,
}

impl Browser {
    fn find(test: &str) -> Option<Browser> {
        let programs = std::env::var_os("OAST_TOOLS").map(PathBuf::from);
        let modules = programs.and_then(|bin| Some(bin.parent()?.to_owned()));
        let there = modules.is_some() && Path::new(CHROMIUM).exists();
        let what =
            "chromium and npm's packages of tests/tests/tools (`cargo xtask test` installs them)";
        let have = need::have(there, what, test);
        modules.filter(|_| have).map(|modules| Browser { modules })
    }

    /// Begins one of the script's acts.
    fn open(&self, act: &str, farm: &Quickstart) -> Result<Child> {
        let shots = need::cache().with_file_name("test-output").join("pages");
        fs::create_dir_all(&shots)?;
        let script = need::workspace().join("tests/tests/tools/pages.mjs");
        let child = Command::new("node")
            .arg(script)
            .args([act, &format!("http://{}", farm.addresses()[0])])
            .arg(shots)
            .env("OAST_MODULES", &self.modules)
            .env("CHROMIUM", CHROMIUM)
            .env("TOKEN", farm.token("admin")?)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        Ok(child)
    }
}

/// Runs a judge; what it says is the error.
fn judged(command: &mut Command, input: &str) -> Result<()> {
    let child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("{command:?}"))?;
    judged_child(child, input).with_context(|| format!("{command:?}"))
}

/// Gives a judge its input and waits for it; what it says is the error.
fn judged_child(mut child: Child, input: &str) -> Result<()> {
    use std::io::Write as _;
    let mut stdin = child.stdin.take().context("a pipe")?;
    stdin.write_all(input.as_bytes())?;
    drop(stdin);
    let done = child.wait_with_output()?;
    let said = [done.stdout, done.stderr].concat();
    let said = String::from_utf8_lossy(&said);
    ensure!(done.status.success(), "{said}");
    Ok(())
}

/// The server that watches the farm, with the rules of deploy/prometheus.
struct Watcher(Prometheus);

impl Watcher {
    fn start(program: &Path, farm: &Quickstart, rules: &Path) -> Result<Watcher> {
        let files = ["oast.rules.yml", "oast.alerts.yml"];
        let files = files.map(|name| format!("  - {}\n", rules.join(name).display()));
        let config = format!(
            "global: {{ scrape_interval: 1s, evaluation_interval: 2s }}\nrule_files:\n{}\
             scrape_configs:\n  - job_name: oast\n    static_configs:\n      - targets: {:?}\n",
            files.concat(),
            farm.addresses(),
        );
        let address = farm.ports().at(OWN).to_string();
        Prometheus::start(program, &address, &config).map(Watcher)
    }

    /// Every process has been scraped since the last thing was done.
    fn scraped(&self, processes: usize) -> Result<()> {
        let seen_all = |expr: &str, want: usize| {
            until_blocking(expr, SCRAPED, || {
                let found = self.0.query(expr)?.len();
                Ok(seen(
                    (found >= want).then_some(()),
                    format!("{found} of {want}"),
                ))
            })
        };
        seen_all("up == 1", processes)?;
        seen_all("oast_backup_timestamp_seconds > 0", 1)?;
        seen_all("oast_fleet_status{fleet=\"web-prod\"}", 1)?;
        seen_all("oast_pipeline_status", 1)?;
        seen_all("oast_webhook_deliveries_total{result=\"refused\"} > 0", 1)?;
        // Two samples of the newest series make a rate.
        seen_all(
            "rate(oast_webhook_deliveries_total{result=\"refused\"}[1m]) >= 0",
            1,
        )
    }

    fn every_rule_is_evaluated(&self) -> Result<()> {
        let data = until_blocking("every rule is evaluated", SCRAPED, || {
            let data = self.0.ask("/api/v1/rules")?;
            let text = data.to_string();
            let done = !text.contains("\"health\":\"unknown\"");
            Ok(seen(done.then_some(data), text))
        })?;
        let groups = data["groups"].as_array().context("groups")?;
        let rules = groups.iter().filter_map(|group| group["rules"].as_array());
        let mut count = 0;
        for rule in rules.flatten() {
            ensure!(rule["health"] == "ok", "{rule}");
            count += 1;
        }
        ensure!(count >= 40, "only {count} rules were loaded");
        Ok(())
    }

    fn every_panel_shows_something(&self) -> Result<()> {
        let folder = need::workspace().join("deploy/grafana/dashboards");
        let mut asked = 0;
        for entry in fs::read_dir(folder)? {
            let page = entry?.path();
            // Nothing here is on Azure; the suite `azure_fleet` shows that page.
            if !page.ends_with("oast-azure.json") {
                asked += self.0.shows(&page)?;
            }
        }
        ensure!(asked > 60, "only {asked} expressions");
        Ok(())
    }

    /// The demo kills processes and breaks a site; nothing else may be wrong.
    fn nobody_is_alarmed_without_a_reason(&self) -> Result<()> {
        let firing = self.0.query("ALERTS{alertstate=\"firing\"}")?;
        let names: Vec<&str> = firing
            .iter()
            .filter_map(|alert| alert["metric"]["alertname"].as_str())
            .collect();
        for name in &names {
            if !["OastRolledBack", "OastLeaderChanges"].contains(name) {
                bail!("{name} fires on a healthy farm: {firing:?}");
            }
        }
        ensure!(
            names.contains(&"OastRolledBack"),
            "push 3 rolled back: {names:?}"
        );
        Ok(())
    }
}
