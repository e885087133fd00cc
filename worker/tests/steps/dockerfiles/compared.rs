//! Builds each file of `crates/dockerfile/testdata` with Oast and with buildah, and compares the
//! files and the configurations.
//!
//! A line `# with KEY VALUE` gives a file an option: `args`, `target`, `secrets`, `contexts`, or
//! `ignore` for a line of `.dockerignore`. `OAST_DOCKERFILES` selects files by parts of their names,
//! separated by commas.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use camino::Utf8Path;
use oast_daemon::testing::have;
use oast_model::container::ContainerConfig;
use oast_model::pipeline::BaseImage;
use oast_registry::testing::TestImage;
use serde_json::json;

use super::buildah::Buildah;
use super::{DockerBench, TOKEN, tree};
use crate::bench::Bench;

const CASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../crates/dockerfile/testdata");
/// The files of the context. Each holds its own path.
const FILES: [&str; 11] = [
    ".hidden",
    "a.txt",
    "b.txt",
    "dir/one.txt",
    "dir/sub/skip.log",
    "dir/sub/two.txt",
    "pkg/api/package.json",
    "pkg/web/index.js",
    "pkg/web/package.json",
    "run.sh",
    "with space.txt",
];

fn stand_ins() -> [(&'static str, TestImage); 5] {
    let accounts = TestImage::busybox()
        .new_layer()
        .file(
            "/etc/passwd",
            0o644,
            "root:x:0:0::/root:/bin/sh\napp:x:1000:1001::/home/app:/bin/sh\n",
        )
        .file(
            "/etc/group",
            0o644,
            "root:x:0:\napp:x:1001:\nstaff:x:50:app\n",
        );
    let configured = accounts.clone().config(json!({
        "Env": ["PATH=/bin", "FROM_BASE=base"],
        "User": "app",
        "WorkingDir": "/var",
        "Entrypoint": ["entry"],
        "Cmd": ["serve"],
        "ExposedPorts": { "80/tcp": {} },
        "Labels": { "base": "yes" },
        "StopSignal": "SIGINT",
    }));
    [
        ("busybox", TestImage::busybox()),
        ("alpine", TestImage::musl()),
        ("distroless", TestImage::distroless()),
        ("accounts", accounts),
        ("configured", configured),
    ]
}

/// Writes the context with the modes that a commit has, whatever the umask.
fn write_context(context: &Utf8Path) -> Result<()> {
    for path in FILES {
        fs::create_dir_all(context.join(path).parent().context("a parent")?)?;
        fs::write(context.join(path), path)?;
    }
    for (link, target) in [
        ("link.txt", "a.txt"),
        ("dirlink", "dir"),
        ("dir/link", "one.txt"),
    ] {
        symlink(target, context.join(link))?;
    }
    let script = "tar -cf files.tar --numeric-owner --owner=12 --group=34 dir && tar -czf files.tar.gz \
        --numeric-owner --owner=0 --group=0 pkg && touch .dockerignore && chmod -R u=rwX,go=rX .";
    let status = Command::new("sh")
        .args(["-c", script])
        .current_dir(context)
        .status()?;
    ensure!(status.success(), "{script}");
    Ok(fs::set_permissions(
        context.join("run.sh"),
        fs::Permissions::from_mode(0o755),
    )?)
}

struct Comparison {
    docker: DockerBench,
    buildah: Buildah,
    /// The configuration of each stand-in.
    bases: BTreeMap<String, ContainerConfig>,
}

impl Comparison {
    /// The differences between the two results of a Dockerfile.
    async fn differences(&self, dockerfile: &str) -> Result<Vec<String>> {
        let bench = &self.docker.bench;
        let context = bench.repository().join("app");
        let (mut keys, mut flags, mut ignore) = (Vec::new(), Vec::new(), Vec::new());
        let options = dockerfile
            .lines()
            .filter_map(|line| line.strip_prefix("# with ")?.split_once(' '));
        for (key, text) in options {
            let (name, value) = text.split_once('=').unwrap_or((text, text));
            let (written, flag) = match key {
                "ignore" => {
                    ignore.push(text);
                    continue;
                }
                "target" => (text.to_owned(), format!("--target={text}")),
                "args" => (
                    format!("{{ {name}: {value} }}"),
                    format!("--build-arg={text}"),
                ),
                "secrets" => (
                    format!("{{ {name}: token }}"),
                    format!("--secret=id={name},src={}/secret-value", bench.farm.root),
                ),
                "contexts" => (
                    format!("{{ {name}: app/{value} }}"),
                    format!("--build-context={name}={context}/{value}"),
                ),
                _ => bail!("unknown option {key}"),
            };
            keys.push(format!("{key}: {written}"));
            flags.push(flag);
        }
        bench.file("app/.dockerignore", ignore.join("\n"))?;
        let (expected, expected_config) = self.buildah.build(dockerfile, &context, &flags)?;

        let done = self.docker.bake(dockerfile, &keys.join(", ")).await?;
        let found = tree::of_stage(&bench.farm.store, &done)?;
        let base_config = |base: &BaseImage| match base {
            BaseImage::Registry(image) => self.bases[&image.reference].clone(),
            _ => ContainerConfig::default(),
        };
        let configs = oast_dockerfile::lower(&mut done.bake.context("a pipeline")?, &base_config)?;

        let paths: BTreeSet<&String> = expected.keys().chain(found.keys()).collect();
        let pairs = paths
            .into_iter()
            .map(|path| (path, found.get(path), expected.get(path)));
        let mut differences: Vec<String> = pairs
            .filter(|(_, ours, theirs)| ours != theirs)
            .map(|(path, ours, theirs)| format!("/{path} is {ours:?}, in buildah {theirs:?}"))
            .collect();
        if configs["web"] != expected_config {
            differences.push(format!(
                "{:?}, in buildah {expected_config:?}",
                configs["web"]
            ));
        }
        Ok(differences)
    }
}

pub async fn files_and_configurations_equal_those_of_buildah(shared: &Bench) -> Result<()> {
    let programs = std::env::var_os("OAST_BUILDAH").map(PathBuf::from);
    let what = "a buildah that knows heredocs: run `cargo xtask test buildah`";
    let is_possible = have(programs.is_some(), what, "the comparison with buildah");
    let Some(programs) = programs.filter(|_| is_possible) else {
        return Ok(());
    };
    let docker = DockerBench::start(shared, "compared").await?;
    let (root, context) = (
        &docker.bench.farm.root,
        docker.bench.repository().join("app"),
    );
    write_context(&context)?;
    fs::write(root.join("secret-value"), TOKEN)?;
    let buildah = Buildah::new(programs.join("buildah"), root.join("buildah"))?;
    let mut bases = BTreeMap::new();
    for (name, image) in stand_ins() {
        docker
            .registry
            .push(&format!("library/{name}:latest"), &image);
        buildah.pull(&docker.registry.host(), name)?;
        let (_, config) = buildah.build(&format!("FROM {name}\n"), &context, &[])?;
        bases.insert(name.to_owned(), config);
    }
    let comparison = Comparison {
        docker,
        buildah,
        bases,
    };

    let mut cases = BTreeMap::new();
    for entry in Utf8Path::new(CASES).read_dir_utf8()? {
        let entry = entry?;
        cases.insert(
            entry.file_name().to_owned(),
            fs::read_to_string(entry.path())?,
        );
    }
    ensure!(cases.len() >= 40, "only {} files in {CASES}", cases.len());
    let selection = std::env::var("OAST_DOCKERFILES").unwrap_or_default();
    cases.retain(|name, _| selection.split(',').any(|part| name.contains(part)));
    ensure!(!cases.is_empty(), "no file matches {selection}");
    let mut problems = Vec::new();
    for (name, dockerfile) in &cases {
        match comparison.differences(dockerfile).await {
            Ok(found) => problems.extend(found.iter().map(|one| format!("{name}: {one}"))),
            Err(err) => problems.push(format!("{name}: {err:#}")),
        }
    }
    eprintln!("compared {} Dockerfiles with buildah", cases.len());
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}
