//! Mistakes of people and shortages of machines: one clear message that names the place and the way
//! out, the documented exit code, and nothing half-made.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use oast_daemon::testing::closed_address;
use oast_tests::cli::Cli;
use oast_tests::documents::TEAM;
use oast_tests::farm::Plan;
use oast_tests::git::Copy;
use oast_tests::ports::Ports;
use oast_tests::wait::{seen, until_blocking};
use oast_tests::{debian, need};

fn pipeline(bake: &str) -> String {
    format!(
        "apiVersion: oast/v1\nname: web\nteam: demo\nbake:\n{bake}publish: {{ image: web, channel: candidate }}\n"
    )
}

#[test]
fn a_wrong_pipeline_file_is_refused_with_every_place_at_once() -> Result<()> {
    let Some(oast) = need::oast("a_wrong_pipeline_file_is_refused_with_every_place_at_once") else {
        return Ok(());
    };
    let folder = tempfile::tempdir()?;
    let cli = Cli::new(&oast, folder.path());
    let broken = "apiVersion: oast/v1\nname: [web\nteam: demo\n";
    fs::write(folder.path().join("broken.yaml"), broken)?;
    cli.run(&["validate", "broken.yaml"])?
        .failed(1, &["broken.yaml:"])?;

    let mut unknown = pipeline("  from: debian-12\n  stepz: []\n  steps:\n    - run: \"true\"\n");
    unknown.push_str("on: push\n");
    fs::write(folder.path().join("unknown.yaml"), unknown)?;
    let done = cli.run(&["validate", "unknown.yaml"])?;
    // Both at once, each with its line.
    done.failed(1, &["stepz", "unknown.yaml:6", "`on`", "unknown.yaml:10"])?;
    let done = cli.run(&["validate", "no-such.yaml"])?;
    done.failed(done.code, &["no-such.yaml"])?;
    ensure!([1, 5].contains(&done.code), "{done:?}");
    cli.run(&["validate", "--no-such-flag"])?
        .failed(64, &["--no-such-flag", "Usage"])
}

#[test]
fn without_a_farm_the_commands_say_how_to_name_one() -> Result<()> {
    let Some(oast) = need::oast("without_a_farm_the_commands_say_how_to_name_one") else {
        return Ok(());
    };
    let folder = tempfile::tempdir()?;
    let cli = Cli::new(&oast, folder.path());
    let done = cli.run(&["list", "runs"])?;
    done.failed(done.code, &["OAST_ADDR"])?;
    ensure!(done.code != 0, "{done:?}");
    let nobody = closed_address().to_string();
    let cli = cli.env("OAST_ADDR", &nobody).env("OAST_TOKEN", "x");
    cli.run(&["list", "runs"])?
        .failed(3, &["no member of the farm responded"])
}

#[test]
fn quickstart_names_the_port_that_is_taken_and_starts_nothing() -> Result<()> {
    let Some(oast) = need::oast("quickstart_names_the_port_that_is_taken_and_starts_nothing")
    else {
        return Ok(());
    };
    let folder = tempfile::tempdir()?;
    let ports = Ports::block()?;
    let taken = TcpListener::bind(ports.at(1))?;
    let base = ports.base().to_string();
    let words = [
        "quickstart",
        "--exit",
        "--data",
        "data",
        "--port-base",
        &base,
    ];
    let done = Cli::new(&oast, folder.path()).run(&words)?;
    done.failed(1, &[&taken.local_addr()?.port().to_string(), "--port-base"])?;
    ensure!(
        !folder.path().join("data/members").exists(),
        "it began all the same"
    );
    Ok(())
}

#[test]
fn quickstart_does_not_clean_a_folder_with_the_users_files() -> Result<()> {
    let Some(oast) = need::oast("quickstart_does_not_clean_a_folder_with_the_users_files") else {
        return Ok(());
    };
    for names in [&["notes.txt"][..], &["config"], &["notes.txt", "lock"]] {
        let (home, data) = (tempfile::tempdir()?, tempfile::tempdir()?);
        for name in names {
            fs::write(data.path().join(name), "")?;
        }
        let words = [
            "quickstart",
            "--clean",
            "--data-dir",
            &data.path().to_string_lossy(),
        ];
        let done = Cli::new(&oast, home.path()).run(&words)?;
        done.failed(1, &["nothing was removed", names[0]])?;
        ensure!(data.path().read_dir()?.count() == names.len());
    }
    Ok(())
}

#[test]
fn a_full_disk_is_found_before_anything_starts() -> Result<()> {
    let test = "a_full_disk_is_found_before_anything_starts";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    if !need::have(need::root(), "root, to mount a small file system", test) {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    let ports = Ports::block()?;
    // The mount is seen by this shell alone and goes with it.
    let script = "mount -t tmpfs -o size=8m,mode=755 oast-small \"$1\" && shift && exec \"$@\"";
    let output = within(&["unshare", "--mount", "sh", "-c", script, "sh"])
        .arg(folder.path())
        .arg(&oast)
        .args([
            "quickstart",
            "--exit",
            "--port-base",
            &ports.base().to_string(),
            "--data",
        ])
        .arg(folder.path().join("data"))
        .output()?;
    let said = said(&output);
    ensure!(output.status.code() == Some(1), "{said}");
    ensure!(said.contains("disk") && said.contains("--data"), "{said}");
    Ok(())
}

#[test]
fn without_user_namespaces_the_fix_is_named() -> Result<()> {
    let test = "without_user_namespaces_the_fix_is_named";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    if !need::have(need::root(), "root, to limit namespaces", test) {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    let ports = Ports::block()?;
    // The limit holds in the namespace in which it is set and below it.
    let script = "echo 0 > /proc/sys/user/max_user_namespaces && exec \"$@\"";
    let output = within(&[
        "unshare",
        "--user",
        "--map-root-user",
        "--mount",
        "sh",
        "-c",
        script,
        "sh",
    ])
    .arg(&oast)
    .args([
        "quickstart",
        "--exit",
        "--port-base",
        &ports.base().to_string(),
        "--data",
    ])
    .arg(folder.path().join("data"))
    .output()?;
    let said = said(&output);
    ensure!(output.status.code() == Some(1), "{said}");
    ensure!(said.contains("max_user_namespaces"), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_farm_rejects_bad_input_and_keeps_working() -> Result<()> {
    let test = "a_farm_rejects_bad_input_and_keeps_working";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    // A mirror that nobody answers at; the machine's own configuration is out of reach.
    let gone = closed_address();
    let keyring = tempfile::NamedTempFile::new()?;
    let extra = format!(
        "[bake]\napt_root = \"/nonexistent\"\n[[bake.mirrors]]\nurl = \"http://{gone}/debian\"\nkeyrings = [{:?}]\n",
        keyring.path()
    );
    let farm = Plan::new(&oast)
        .members(1)
        .worker(&["source", "bake"])
        .worker_extra(&extra)
        .start()
        .await?;
    farm.apply(TEAM).await?;
    let cli = farm.cli().limit(Duration::from_secs(120));

    // A folder that is no repository.
    let plain = tempfile::tempdir()?;
    fs::write(
        plain.path().join("oast.yaml"),
        pipeline("  from: debian-12\n  steps:\n    - run: \"true\"\n"),
    )?;
    let done = cli.clone().at(plain.path()).run(&["run"])?;
    farm.explain(done.failed(done.code, &["repository"]))?;
    ensure!(done.code != 0, "{done:?}");
    ensure!(
        cli.good(&["list", "runs", "-o", "json"])?
            .trim_start()
            .starts_with('[')
    );

    // A pipeline file that is wrong never becomes a run.
    let copy = Copy::new()?;
    copy.commit(
        "wrong",
        &[("oast.yaml", "apiVersion: oast/v1\nname: web\nsteps: []\n")],
    )?;
    let done = cli.clone().at(copy.folder()).run(&["run"])?;
    farm.explain(done.failed(1, &["oast.yaml"]))?;

    // A mirror that does not answer: the run ends and names it.
    let good = pipeline("  from: debian-12\n  steps:\n    - run: \"true\"\n");
    copy.commit("unreachable", &[("oast.yaml", &good)])?;
    let done = cli.clone().at(copy.folder()).run(&["run"])?;
    farm.explain(done.failed(1, &[&gone.to_string()]))?;
    no_half_made(farm.folder())?;
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bake_that_cannot_go_on_names_its_step_and_leaves_nothing() -> Result<()> {
    let test = "a_bake_that_cannot_go_on_names_its_step_and_leaves_nothing";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let farm = Plan::new(&oast)
        .members(1)
        .shared_base()
        .worker(&["source", "bake", "test", "publish"])
        .start()
        .await?;
    farm.apply(TEAM).await?;
    let cli = farm.cli().limit(Duration::from_secs(300));
    let copy = Copy::new()?;

    let with_steps = |steps: &str| pipeline(&format!("{}\n  steps:\n{steps}", debian::base_keys()));

    // What is to be copied is not in the commit.
    let missing = "    - copy: { from: web/sight, to: /srv }\n";
    copy.commit("missing", &[("oast.yaml", &with_steps(missing))])?;
    let done = cli.clone().at(copy.folder()).run(&["run"])?;
    farm.explain(done.failed(1, &["step 1", "web/sight", "not exist in this commit"]))?;
    no_half_made(farm.folder())?;

    // A command fails: its words, its status and what it said.
    let failing = "    - run: echo warm > /oven\n    - env: { COOK: ada }\n    - run: echo the oven is cold >&2; exit 7\n";
    copy.commit("failing", &[("oast.yaml", &with_steps(failing))])?;
    let done = cli.clone().at(copy.folder()).run(&["run"])?;
    farm.explain(done.failed(1, &["the oven is cold", "exit code 7"]))?;
    no_half_made(farm.folder())?;

    // To debug the failure, open a shell where the step began.
    let runs: serde_json::Value =
        serde_json::from_str(&cli.good(&["list", "runs", "-o", "json"])?)?;
    let run = runs[0]["id"].as_str().context("the newest run")?.to_owned();
    let look =
        "echo \"$((40 + 2)) $COOK $(cat /oven)\"; grep -c oven /run/oast-step; rm /oven; exit 5\n";
    let done = cli.clone().typed(look).run(&["bake", "shell", &run])?;
    let wanted = ["before step 3", "42 ada warm", "exited with code 5"];
    farm.explain(done.failed(1, &wanted))?;
    let again = cli
        .clone()
        .typed("cat /oven\n")
        .run(&["bake", "shell", &run])?;
    farm.explain(match again.code == 0 && again.out.contains("warm") {
        true => Ok(()),
        false => Err(anyhow::anyhow!("{again:?}")),
    })?;
    let done = cli.run(&["bake", "shell", &run, "--step", "9"])?;
    farm.explain(done.failed(done.code, &["steps 1 to 3"]))?;
    no_half_made(farm.folder())?;

    let images = cli.good(&["list", "images", "-o", "json"])?;
    ensure!(!images.contains("\"web:1\""), "{images}");
    farm.finish().await
}

fn no_half_made(folder: &Path) -> Result<()> {
    let work = folder.join("worker-1/work");
    // A worker tells how a task ended, and then removes its folder.
    until_blocking("an empty work folder", Duration::from_secs(20), || {
        let left = fs::read_dir(&work).with_context(|| format!("look into {}", work.display()))?;
        let left: Vec<_> = left.flatten().map(|entry| entry.path()).collect();
        Ok(seen(left.is_empty().then_some(()), format!("{left:?}")))
    })
}

fn within(words: &[&str]) -> Command {
    let mut command = Command::new("timeout");
    command.arg("60").args(words);
    command.envs([oast_daemon::testing::NO_PUBLIC_ARCHIVES]);
    command
}

fn said(output: &std::process::Output) -> String {
    let text = [output.stdout.clone(), output.stderr.clone()].concat();
    String::from_utf8_lossy(&text).into_owned()
}
