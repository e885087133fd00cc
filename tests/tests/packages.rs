//! A package is traced to its fleet, and the published version is scanned again.

use std::time::Duration;

use anyhow::{Result, ensure};
use oast_tests::documents::TEAM;
use oast_tests::farm::Plan;
use oast_tests::git::Copy;
use oast_tests::need;
use oast_tests::small::{self, Small};
use oast_tests::wait::{seen, until};
use serde_json::Value;

/// Time for a bake and its rollout on a busy machine.
const BAKE: Duration = Duration::from_secs(300);
const FILES: &str = "    - copy: { from: app, to: /srv/app }\n";
/// The scanner passes only while its image has the directory `/srv/app`.
const SCAN: &str =
    "test: [scan: { image: scanners, channel: stable, command: write /srv/app/x y, rescan: 1d }]\n";

#[tokio::test(flavor = "multi_thread")]
async fn a_package_is_found_on_its_fleet_and_a_newer_scanner_rejects_it() -> Result<()> {
    let name = "a_package_is_found_on_its_fleet_and_a_newer_scanner_rejects_it";
    let Some(oast) = need::oast(name) else {
        return Ok(());
    };
    let plan = Plan::new(&oast).members(1).cloud();
    let kinds = ["source", "bake", "test", "publish", "batch"];
    let farm = plan.worker(&kinds).start().await?;
    farm.apply(TEAM).await?;
    let fleet = small::fleet("demo", "shop", "web", &farm.fleet_address(), 1);
    farm.apply(&fleet).await?;
    let copy = Copy::new()?;
    Small::make()?.lay_out(copy.folder())?;
    let cli = farm.cli().at(copy.folder()).limit(BAKE);
    let publish = |image: &str, steps: &str, rest: &str| -> Result<String> {
        let pipeline = small::pipeline("demo", image, steps, rest);
        let package = r#"{"name":"left","version":"1.2.0"}"#;
        let files = [
            ("oast.yaml", pipeline.as_str()),
            (small::VERSION, image),
            ("app/node_modules/left/package.json", package),
        ];
        copy.commit(image, &files)?;
        cli.good(&["run"])
    };
    publish("scanners", FILES, "")?;
    publish(
        "web",
        FILES,
        &format!("{SCAN}rollout: [{{ fleet: shop }}]\n"),
    )?;

    let search = [
        "image",
        "instances",
        "--package",
        "npm:left@1.*",
        "-o",
        "json",
    ];
    let found = until("the package on an instance", BAKE, async || {
        let found: Value = serde_json::from_str(&cli.good(&search)?)?;
        let is_observed = found["packages"][0]["instances"][0].is_string();
        Ok(seen(is_observed.then(|| found.clone()), found))
    });
    let found = farm.explain(found.await)?;
    let used = &found["packages"][0];
    ensure!(
        used["fleet"] == "shop" && used["version"] == "web:1",
        "{found}"
    );
    let location = &used["package"]["locations"][0];
    ensure!(location == "/srv/app/node_modules/left/package.json");
    for words in [&["left@2"][..], &["left", "scanners:1"]] {
        let none = cli.good(&[&search[..3], words].concat())?;
        ensure!(none.starts_with("No fleet runs"), "{none}");
    }

    let passed = cli.good(&["image", "rescan", "web"])?;
    ensure!(passed.contains("by scanners:1"), "{passed}");
    publish("scanners", "", "")?;
    let rejected = cli.run(&["image", "rescan", "web"])?;
    rejected.failed(1, &["web:1 failed its rescan", "scan with scanners:2"])?;
    let report = cli.good(&["image", "scan", "web"])?;
    ensure!(report.contains("write /srv/app/x"), "{report}");
    let shown = cli.good(&["image", "show", "web", "--packages"])?;
    ensure!(shown.contains("failed") && shown.contains("npm"), "{shown}");
    let audit = cli.good(&["audit"])?;
    ensure!(audit.contains("recorded a failed rescan of"), "{audit}");
    let refused = cli.run(&["image", "rescan", "scanners"])?;
    ensure!(refused.code != 0 && refused.err.contains("has no recorded scan"));
    farm.finish().await
}
