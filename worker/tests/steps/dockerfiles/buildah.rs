//! buildah, with its storage and configuration in a directory of the test.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use camino::{Utf8Path, Utf8PathBuf};
use oast_model::container::{ContainerConfig, ContainerHealthCheck};
use oast_model::units::TimeSpan;
use serde_json::Value;

use super::tree::{self, FileTree};

/// The options of every build. buildah would otherwise raise the limits, which needs a capability.
const BUILD: &str = "build --quiet --pull=never --isolation=chroot --network=host --format=docker \
    --squash --disable-compression --ulimit=nofile=1024:1024 --ulimit=nproc=4096:4096";
/// buildah leaves these mount points behind.
const MOUNT_POINTS: [&str; 3] = ["dev", "proc", "sys"];

pub struct Buildah {
    program: PathBuf,
    home: Utf8PathBuf,
}

impl Buildah {
    pub fn new(program: PathBuf, home: Utf8PathBuf) -> Result<Buildah> {
        fs::create_dir_all(home.join("tmp"))?;
        let network = format!("[network]\nnetwork_config_dir = \"{home}/network\"\n");
        for (name, text) in [
            ("containers.conf", network.as_str()),
            (
                "registries.conf",
                "[[registry]]\nlocation = \"docker.io\"\nblocked = true\n",
            ),
            (
                "policy.json",
                r#"{ "default": [{ "type": "insecureAcceptAnything" }] }"#,
            ),
        ] {
            fs::write(home.join(name), text)?;
        }
        Ok(Buildah { program, home })
    }

    fn run(&self, arguments: &[&str]) -> Result<()> {
        let home = &self.home;
        let output = Command::new(&self.program)
            .env("CONTAINERS_CONF", home.join("containers.conf"))
            .env("CONTAINERS_REGISTRIES_CONF", home.join("registries.conf"))
            .env("TMPDIR", home.join("tmp"))
            .args([
                format!("--root={home}/root"),
                format!("--runroot={home}/run"),
            ])
            .arg("--storage-driver=vfs")
            .args(arguments)
            .output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "buildah {arguments:?}: {errors}");
        Ok(())
    }

    fn policy(&self) -> String {
        format!("--signature-policy={}/policy.json", self.home)
    }

    /// Makes an image of a registry on loopback available under its short name.
    pub fn pull(&self, host: &str, name: &str) -> Result<()> {
        let image = format!("{host}/library/{name}:latest");
        self.run(&[
            "pull",
            "--quiet",
            "--tls-verify=false",
            &self.policy(),
            &image,
        ])?;
        self.run(&["tag", &image, &format!("docker.io/library/{name}")])
    }

    /// Builds a Dockerfile, and returns the image's files and configuration.
    pub fn build(
        &self,
        dockerfile: &str,
        context: &Utf8Path,
        options: &[String],
    ) -> Result<(FileTree, ContainerConfig)> {
        let home = &self.home;
        fs::write(home.join("Dockerfile"), dockerfile)?;
        let own = [
            self.policy(),
            format!("--file={home}/Dockerfile"),
            format!("--tag=dir:{home}/image"),
        ];
        let mut arguments: Vec<&str> = BUILD.split(' ').collect();
        arguments.extend(own.iter().chain(options).map(String::as_str));
        arguments.push(context.as_str());
        self.run(&arguments)?;
        let image = home.join("image");
        let blob = |descriptor: &Value| -> Result<File> {
            let digest = descriptor["digest"].as_str().context("a digest")?;
            Ok(File::open(
                image.join(digest.trim_start_matches("sha256:")),
            )?)
        };
        let manifest: Value = serde_json::from_slice(&fs::read(image.join("manifest.json"))?)?;
        let config: Value = serde_json::from_reader(blob(&manifest["config"])?)?;
        let mut files = tree::of_archive(blob(&manifest["layers"][0])?)?;
        files.retain(|path, _| !MOUNT_POINTS.contains(&path.as_str()));
        fs::remove_dir_all(image)?;
        Ok((files, read_config(&config["config"])))
    }
}

fn read_config(config: &Value) -> ContainerConfig {
    let text = |value: &Value| {
        value
            .as_str()
            .filter(|text| !text.is_empty())
            .map(str::to_owned)
    };
    let list =
        |value: &Value| serde_json::from_value::<Vec<String>>(value.clone()).unwrap_or_default();
    let keys = |value: &Value| -> BTreeSet<String> {
        let maps = value.as_object().into_iter();
        maps.flat_map(|map| map.keys().cloned()).collect()
    };
    let variables = list(&config["Env"]);
    let variables = variables.iter().filter_map(|pair| pair.split_once('='));
    let mut labels: BTreeMap<String, String> =
        serde_json::from_value(config["Labels"].clone()).unwrap_or_default();
    labels.remove("io.buildah.version");
    let check = &config["Healthcheck"];
    let duration = |name: &str| Some(TimeSpan::from_millis(check[name].as_u64()? / 1_000_000));
    ContainerConfig {
        env: variables
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect(),
        user: text(&config["User"]),
        // buildah writes the default out for `scratch`.
        workdir: text(&config["WorkingDir"]).filter(|path| path != "/"),
        shell: list(&config["Shell"]),
        entrypoint: list(&config["Entrypoint"]),
        cmd: list(&config["Cmd"]),
        stop_signal: text(&config["StopSignal"]),
        exposed_ports: keys(&config["ExposedPorts"]),
        health_check: check.is_object().then(|| ContainerHealthCheck {
            test: list(&check["Test"]),
            interval: duration("Interval"),
            timeout: duration("Timeout"),
            start_period: duration("StartPeriod"),
            start_interval: duration("StartInterval"),
            retries: check["Retries"]
                .as_u64()
                .and_then(|count| count.try_into().ok()),
        }),
        volumes: keys(&config["Volumes"]),
        labels,
        on_build: list(&config["OnBuild"]),
    }
}
