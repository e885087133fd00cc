//! Build stages in real sandboxes.

use anyhow::{Result, ensure};
use oast_model::task::TaskReport;

use crate::bases::system;
use crate::bench::{Bench, Done, Given, contains};

const SMALL: &str = "{ rootfs: { path: base/stages.tar } }";

/// Bakes an image on the small system. The stages begin at line 7.
async fn bake(bench: &Bench, stages: &str, steps: &str) -> Result<Done> {
    bench.file("base/stages.tar", system(bench, &[("opt/stages", "x")])?)?;
    let text = format!(
        "apiVersion: oast/v1\nname: web\nteam: demo\ntriggers: [{{ git: {{}} }}]\nbake:\n  stages:\n{stages}  from: SMALL\n  steps: [{steps}]\npublish: {{ image: web, channel: candidate }}\n"
    );
    let text = text.replace("SMALL", SMALL);
    bench.bake_file(&text, Given::default()).await
}

/// The steps that ran, by number, without the bases of the small system.
fn ran(done: &Done) -> Vec<u16> {
    let steps = done.steps.iter();
    let steps = steps.filter(|(_, cached, layer)| !cached && layer.parent.is_some());
    let mut numbers: Vec<u16> = steps.map(|(number, ..)| *number).collect();
    numbers.sort_unstable();
    numbers
}

/// A command that ends once the page exists.
fn wait_for_page(bench: &Bench, page: &str) -> String {
    let web = bench.web.replace("127.0.0.1", "127.1");
    format!("until busybox wget -q -O /dev/null {web}{page}; do busybox sleep 0.1; done")
}

/// Serves a page as soon as all these steps have started, counting the reports from `first`.
async fn serve_when_started(bench: &Bench, first: usize, steps: &[u16], page: &str) -> Result<()> {
    let leader = &bench.farm.leader;
    let started = leader.until("steps side by side", |leader| {
        let reports = leader.reports().split_off(first);
        let has_started = |step: &u16| {
            let wanted = TaskReport::StepStarted { step: *step };
            reports.iter().any(|(_, _, report)| *report == wanted)
        };
        steps.iter().all(has_started).then_some(())
    });
    let started = started.await;
    bench.serve(page, Vec::new());
    started
}

pub async fn only_results_reach_the_image_and_equal_ones_keep_it_cached(
    bench: &Bench,
) -> Result<()> {
    let stages = "    deps:
      from: SMALL
      env: { GREETING: hello }
      steps: [{ workdir: /src }, { run: echo compiler > /compiler }]
    build:
      from: { stage: deps }
      steps:
        - copy: { from: staged, to: /src }
        - run: busybox mkdir out; (echo $GREETING; busybox grep -v '^#' code) > out/app
";
    let steps = "{ copy: { stage: build, from: /src/out, to: /app } }, { run: busybox cat /app/app > /seen; test ! -e /compiler }";
    bench.file("staged/code", "one\n")?;
    let first = bake(bench, stages, steps).await?;
    let image = first.image()?;
    ensure!(ran(&first) == [2, 4, 5, 7, 8], "{}", first.log);
    ensure!(first.text(8, "seen")? == "hello\none\n");
    ensure!(image.layers.len() == 3, "{image:?}");
    contains(&first.log, &["2 deps: run echo compiler", "5 build: run"])?;

    bench.file("staged/code", "# a comment\none\n")?;
    let commented = bake(bench, stages, steps).await?;
    ensure!(ran(&commented) == [4, 5], "{}", commented.log);
    ensure!(commented.image()?.layers == image.layers);

    bench.file("staged/code", "two\n")?;
    let changed = bake(bench, stages, steps).await?;
    ensure!(ran(&changed) == [4, 5, 7, 8], "{}", changed.log);
    ensure!(changed.text(8, "seen")? == "hello\ntwo\n");

    let missing = "{ copy: { stage: build, from: /src/dist, to: /app } }";
    let failed = bake(bench, stages, missing).await?;
    contains(
        &failed.failure()?,
        &["step 7", "line 17", "/src/dist", "build"],
    )
}

pub async fn independent_stages_and_the_image_run_at_the_same_time(bench: &Bench) -> Result<()> {
    let wait = wait_for_page(bench, "/all-started");
    let stages = format!(
        "    one: {{ from: SMALL, steps: [{{ run: \"{wait}; echo 1 > /one\" }}] }}
    two: {{ from: SMALL, steps: [{{ run: \"{wait}; echo 2 > /two\" }}] }}
    both: {{ from: scratch, steps: [{{ copy: {{ stage: one, from: /one, to: /out/ }} }}] }}
"
    );
    let steps =
        format!("{{ run: \"{wait}\" }}, {{ copy: {{ stage: both, from: /out, to: /in }} }}");
    let first = bench.farm.leader.reports().len();
    let (done, started) = tokio::join!(
        bake(bench, &stages, &steps),
        serve_when_started(bench, first, &[1, 3, 7], "/all-started"),
    );
    let done = done?;
    done.image()?;
    started?;
    ensure!(done.text(8, "in/one")? == "1\n");
    // Nothing copies from `two`, but it runs.
    ensure!(ran(&done) == [1, 3, 5, 7, 8], "{}", done.log);
    Ok(())
}

pub async fn a_failing_stage_stops_the_others_and_is_named(bench: &Bench) -> Result<()> {
    let (soon, never) = (
        wait_for_page(bench, "/fail"),
        wait_for_page(bench, "/never"),
    );
    let stages = format!(
        "    slow: {{ from: SMALL, steps: [{{ run: \"{never}\" }}] }}
    test: {{ from: SMALL, steps: [{{ name: unit tests, run: \"{soon}; exit 3\" }}] }}
"
    );
    let first = bench.farm.leader.reports().len();
    let (done, started) = tokio::join!(
        bake(bench, &stages, ""),
        serve_when_started(bench, first, &[1, 3], "/fail"),
    );
    started?;
    let done = done?;
    contains(&done.failure()?, &["step 3 (test: unit tests, line 8"])?;
    contains(&done.log, &["1 stopped because another step failed"])?;
    let reports = bench.farm.leader.reports().split_off(first);
    let was_abandoned = |step: u16| {
        let wanted = TaskReport::StepAbandoned { step };
        reports.iter().any(|(_, _, report)| *report == wanted)
    };
    ensure!(was_abandoned(1) && !was_abandoned(3), "{reports:?}");
    Ok(())
}

pub async fn a_moved_environment_and_a_foreign_module_are_warned_of(bench: &Bench) -> Result<()> {
    let stages = "    same: { from: SMALL, steps: [{ run: busybox mkdir /venv; busybox touch /venv/pyvenv.cfg /venv/fast.so }] }
    other: { from: { stage: same }, steps: [{ run: echo ID=fedora > /etc/os-release }] }
";
    let steps = "{ copy: { stage: same, from: /venv, to: /venv } }, { copy: { stage: other, from: /venv, to: /opt/venv } }";
    let done = bake(bench, stages, steps).await?;
    done.image()?;
    ensure!(!done.log.contains("5 warning"), "{}", done.log);
    contains(
        &done.log,
        &[
            "6 warning: the virtual environment /opt/venv was created at another path in stage \
             other",
            "6 warning: /opt/venv/fast.so was built on fedora, and may not load on alpine-3.20",
        ],
    )
}

pub async fn a_distribution_in_a_stage_has_apt_but_no_kernel_or_init(bench: &Bench) -> Result<()> {
    let stages = "    build:
      from: debian-12
      packages: [hello]
      steps:
        - run: (hello; dpkg-query -W 'linux-image*' systemd apt 2>/dev/null | awk 'NF == 2 { print $1 }') > /found
";
    let steps = "{ copy: { stage: build, from: /found, to: /found } }";
    let done = bake(bench, stages, steps).await?;
    done.image()?;
    let found = done.text(3, "found")?;
    ensure!(found == "Hello, world!\napt\n", "{found}");

    let done = bake(bench, &stages.replace("[hello]", "[no-such-tool]"), steps).await?;
    contains(&done.failure()?, &["oast.yaml:9", "no-such-tool"])
}
