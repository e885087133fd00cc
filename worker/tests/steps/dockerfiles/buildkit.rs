//! Compares what each case of `buildkit.cases` leaves in `/out` with BuildKit's recorded result.
//!
//! A case is equal and silent, unless it has a line `# warned: TEXT` or `# refused: TEXT`. With
//! `# twice`, it is built again after `page` has changed. If `OAST_RECORD_DOCKER` names the client
//! of an engine without cached builds, the results are recorded first.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use super::DockerBench;
use super::tree::{self, FileTree};
use crate::bases::busybox;
use crate::bench::{Bench, contains};

const CASES: &str = include_str!("buildkit.cases");
const RECORD: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/steps/dockerfiles/buildkit.json"
);
const START: &str = "ARG GLOBAL=global
FROM scratch AS start
COPY --chmod=755 busybox /bin/
RUN [\"/bin/busybox\", \"--install\", \"-s\", \"/bin\"]
WORKDIR /out
";
const MAKE_CONTEXT: &str = "mkdir -p site/deep && echo style > site/style && echo icon > site/deep/icon \
    && touch page && chmod -R u=rwX,go=rX . && tar -cf site.tar --numeric-owner --owner=12 --group=34 site";

#[derive(Default, Serialize, Deserialize)]
struct BuildKitRecord {
    docker: String,
    /// The files after each build; none if BuildKit refuses it.
    builds: BTreeMap<String, Option<FileTree>>,
}

fn only_results(mut files: FileTree) -> FileTree {
    files.retain(|path, _| path.starts_with("out/"));
    files
}

fn build_with_docker(client: &str, bench: &Bench, dockerfile: &str) -> Result<Option<FileTree>> {
    bench.file("Dockerfile", dockerfile)?;
    let options =
        "build --network=none --build-arg=GIVEN=given --output=type=tar,dest=- -f Dockerfile app";
    let mut command = Command::new(client);
    let output = command
        .args(options.split(' '))
        .current_dir(bench.repository())
        .output()?;
    if !output.status.success() {
        eprintln!("{}", String::from_utf8_lossy(&output.stderr));
        return Ok(None);
    }
    Ok(Some(only_results(tree::of_archive(&output.stdout[..])?)))
}

async fn compare(
    docker: &DockerBench,
    dockerfile: &str,
    expected: Option<&FileTree>,
) -> Result<()> {
    let noted = |mark: &str| dockerfile.lines().find_map(|line| line.strip_prefix(mark));
    let done = docker.bake(dockerfile, "args: { GIVEN: given }").await?;
    if let Some(text) = noted("# refused: ") {
        return contains(&done.failure()?, &[text]);
    }
    let found = only_results(tree::of_stage(&docker.bench.farm.store, &done)?);
    if let Some(text) = noted("# warned: ") {
        ensure!(Some(&found) != expected, "the results are equal");
        return contains(&done.log, &["warning", text]);
    }
    ensure!(
        Some(&found) == expected,
        "{found:#?}, but in BuildKit {expected:#?}"
    );
    ensure!(!done.log.contains("Docker would"), "{}", done.log);
    Ok(())
}

pub async fn each_case_is_equal_refused_or_warned_of(shared: &Bench) -> Result<()> {
    let docker = DockerBench::start(shared, "buildkit").await?;
    let bench = &docker.bench;
    bench.file("app/busybox", busybox(shared)?)?;
    let mut shell = Command::new("sh");
    shell
        .args(["-c", MAKE_CONTEXT])
        .current_dir(bench.repository().join("app"));
    ensure!(shell.status()?.success(), "{MAKE_CONTEXT}");
    let client = std::env::var("OAST_RECORD_DOCKER").ok();
    let mut record = BuildKitRecord::default();
    match &client {
        Some(client) => {
            let version = Command::new(client)
                .args(["version", "--format={{.Server.Version}}"])
                .output()?;
            String::from_utf8(version.stdout)?
                .trim()
                .clone_into(&mut record.docker);
        }
        None => record = serde_json::from_slice(&fs::read(RECORD)?)?,
    }
    let mut problems = Vec::new();
    for case in CASES.split("== ").skip(1) {
        let (name, instructions) = case.split_once('\n').context("a name")?;
        let dockerfile = format!("{START}{instructions}");
        for build in 1..=1 + u8::from(case.contains("# twice")) {
            let name = format!("{name}, build {build}");
            // BuildKit copies the file's own date, and busybox compares whole seconds.
            if client.is_some() && build > 1 {
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
            bench.file("app/page", &name)?;
            if let Some(client) = &client {
                record
                    .builds
                    .insert(name.clone(), build_with_docker(client, bench, &dockerfile)?);
                fs::write(RECORD, serde_json::to_string_pretty(&record)? + "\n")?;
            }
            let expected = record
                .builds
                .get(&name)
                .with_context(|| format!("record `{name}`"))?;
            if let Err(err) = compare(&docker, &dockerfile, expected.as_ref()).await {
                problems.push(format!("{name}: {err:#}"));
            }
        }
    }
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}
