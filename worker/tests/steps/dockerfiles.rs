//! Dockerfiles through the source task and the bake, on stand-ins from a registry on loopback.

mod buildah;
pub mod buildkit;
pub mod compared;
mod tree;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};
use oast_registry::testing::{TestImage, TestRegistry};
use sha2::{Digest as _, Sha256};

use crate::bases::system;
use crate::bench::{Bench, Done, Given, contains};

/// The value of the team's secret `token`.
const TOKEN: &str = "a-value-of-20-bytes.";

/// A worker whose mirror of Docker Hub is a registry on loopback.
struct DockerBench {
    bench: Bench,
    registry: TestRegistry,
}

impl DockerBench {
    /// Starts them in the directory `name` of the shared bench.
    async fn start(shared: &Bench, name: &str) -> Result<DockerBench> {
        let registry = TestRegistry::start();
        let root = shared.farm.root.join(name);
        fs::create_dir(&root)?;
        fs::set_permissions(&root, fs::Permissions::from_mode(0o711))?;
        let mirror = registry.url();
        let more = format!("[[bake.registries]]\nhost = \"docker.io\"\nmirror = \"{mirror}\"\n");
        let bench = Bench::with_config(&root, &more).await?;
        bench.file("base/small.tar", system(shared, &[])?)?;
        Ok(DockerBench { bench, registry })
    }

    /// Bakes a Dockerfile as the stage `web`, with the context `app` and these further options.
    async fn bake(&self, dockerfile: &str, options: &str) -> Result<Done> {
        self.bench.file("Dockerfile", dockerfile)?;
        let text = format!(
            "apiVersion: oast/v1\nname: web\nteam: demo\ntriggers: [{{ git: {{}} }}]\nbake:\n  \
             from: {{ rootfs: {{ path: base/small.tar }} }}\n  \
             stages: {{ web: {{ dockerfile: {{ context: app, {options} }} }} }}\n\
             publish: {{ image: web, channel: candidate }}\n"
        );
        let given = Given {
            secrets: BTreeMap::from([("token".to_owned(), TOKEN.to_owned())]),
            ..Given::default()
        };
        self.bench.bake_file(&text, given).await
    }
}

/// The lines of the instructions that were not cached.
fn lines_run(done: &Done) -> Result<Vec<u32>> {
    done.image()?;
    let (bake, made) = (done.bake.as_ref().context("a pipeline")?, done.made());
    let steps = bake.numbered_steps();
    let run = steps.filter(|(number, step)| made.contains(number) && !step.action.is_setting());
    Ok(run.map(|(_, step)| step.line).collect())
}

const CACHED: &str = "FROM busybox AS build
WORKDIR /src
COPY deps .
RUN cp deps installed
ARG VERSION=1
COPY . .
RUN head -n 1 main > /result
FROM busybox
COPY --from=build /result /
RUN cp /result /checked
";

pub async fn each_instruction_is_cached_until_its_inputs_change(shared: &Bench) -> Result<()> {
    let docker = DockerBench::start(shared, "cached-instructions").await?;
    docker
        .registry
        .push("library/busybox:latest", &TestImage::busybox());
    let bench = &docker.bench;
    bench.file("app/.dockerignore", "*.md\n")?;
    bench.file("app/deps", "library")?;
    bench.file("app/main", "one\n")?;
    let expect = async |dockerfile: &str, options: &str, expected: &[u32]| -> Result<()> {
        let done = docker.bake(dockerfile, options).await?;
        let lines = lines_run(&done)?;
        ensure!(
            lines == expected,
            "{lines:?}, not {expected:?}\n{}",
            done.log
        );
        Ok(())
    };
    expect(CACHED, "", &[2, 3, 4, 6, 7, 9, 10]).await?;
    bench.file("app/README.md", "ignored")?;
    expect(&format!("# Moved.\n{CACHED}LABEL a=b\n"), "", &[]).await?;
    // An equal result keeps the last stage cached.
    bench.file("app/main", "one\ncomment\n")?;
    expect(CACHED, "", &[6, 7]).await?;
    expect(CACHED, "args: { VERSION: 2 }", &[7]).await?;
    bench.file("app/main", "two\n")?;
    expect(CACHED, "", &[6, 7, 9, 10]).await
}

pub async fn scripts_secrets_and_downloads_work_and_failures_name_their_line(
    shared: &Bench,
) -> Result<()> {
    let docker = DockerBench::start(shared, "other-instructions").await?;
    docker
        .registry
        .push("library/busybox:latest", &TestImage::busybox());
    let bench = &docker.bench;
    bench.file("app/a.txt", "")?;
    bench.serve("/tool", b"downloaded".to_vec());
    let sum = Sha256::digest(b"downloaded");
    let sum: String = sum.iter().map(|byte| format!("{byte:02x}")).collect();
    // buildah cannot build these in a chroot.
    let dockerfile = format!(
        "FROM busybox\nARG NAME=world\nRUN <<EOF\n#!/bin/awk -f\nBEGIN {{ print 6 * 7 > \"/answer\" }}\nEOF\n\
         COPY <<-EOF /greeting\n\thello, $NAME\n\tEOF\n\
         RUN --mount=type=secret,id=api,env=TOKEN echo \"${{#TOKEN}}\" > /length; echo \"is $TOKEN\"\n\
         ADD --checksum=sha256:{sum} {}/tool /opt/\n",
        bench.web
    );
    let secret = "secrets: { api: token }";
    let done = docker.bake(&dockerfile, secret).await?;
    let files = tree::of_stage(&bench.farm.store, &done)?;
    for (path, mode, content) in [
        ("answer", 0o644, "42\n"),
        ("greeting", 0o644, "hello, world\n"),
        ("length", 0o644, "20\n"),
        ("opt/tool", 0o600, "downloaded"),
    ] {
        let expected = tree::describe(mode, 0, 0, &tree::content(content.as_bytes()));
        ensure!(
            files.get(path) == Some(&expected),
            "{path}: {:?}",
            files.get(path)
        );
    }
    ensure!(!done.log.contains(TOKEN), "{}", done.log);

    for (instruction, expected) in [
        ("RUN exit 3", "RUN exit 3, line 3 of Dockerfile"),
        ("COPY --from=busybox /none /", "line 3 of Dockerfile"),
        ("COPY --from=busybox:none / /", "line 3 of Dockerfile"),
        (
            "RUN --mount=type=secret,id=api cp /run/secrets/api /leak",
            "/leak",
        ),
        ("EXPOSE $PATH", "Dockerfile:3: "),
    ] {
        let done = docker
            .bake(&format!("FROM busybox\n\n{instruction}\n"), secret)
            .await?;
        contains(&done.failure()?, &[expected])?;
    }
    Ok(())
}
