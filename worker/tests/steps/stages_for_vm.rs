//! Stages run on the worker before a bake in a VM, which receives their results as files.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result, ensure};
use camino::Utf8Path;
use oast_artifacts::{FileSource, SourceFile};
use oast_model::azure::AzureBakeOptions;
use oast_model::bake::{BakedImage, TrustScope};
use oast_model::pipeline::{self, AzureImage};
use oast_registry::RegistryCredentials;
use oast_worker::bake::cloud::CloudBaker;
use oast_worker::bake::conformance::BakeHarness;
use oast_worker::bake::{BakeContext, BakeRequest, BakeStages};
use oast_worker::runner::{AttemptError, TaskAttempt};
use url::Url;

use crate::bench::Bench;
use crate::conformance::disk_engine;

const PIPELINE: &str = "apiVersion: oast/v1
name: web
team: shop
bake:
  stages:
    build:
      from: scratch
      steps: [{ copy: { from: site, to: /out } }, { copy: { from: site, to: /spare } }]
  from: { azure: { publisher: Debian, offer: debian-12, sku: 12-gen2 } }
  steps:
    - copy: { stage: build, from: /out/index.html, to: /srv, owner: www-data }
    - copy: { stage: build, from: /out, to: /srv }
    - copy: { stage: build, from: \"/out/*.html\", to: /srv/ }
publish: { image: web, channel: candidate }
";

/// Fails each bake with a list of the files that it was given.
#[derive(Debug)]
struct ListingCloud;

#[tonic::async_trait]
impl CloudBaker for ListingCloud {
    async fn bake(
        &self,
        _: &TaskAttempt,
        _: &BakeContext,
        request: &BakeRequest,
    ) -> Result<BakedImage, AttemptError> {
        let listings = request.stages.exports.values().map(|export| {
            let path = export.folder.join(&export.source);
            let Ok(entries) = path.read_dir_utf8() else {
                return format!("{} {:?}", export.source, fs::read_to_string(path).ok());
            };
            let names = entries.flatten().map(|entry| entry.file_name().to_owned());
            let mut names: Vec<String> = names.collect();
            names.sort();
            names.join(" ")
        });
        Err(AttemptError::failed(Vec::from_iter(listings).join("; ")))
    }

    async fn check(&self, _: &BakeRequest) -> Result<(), AttemptError> {
        Ok(())
    }

    async fn registry_login(&self, _: &Url) -> Result<RegistryCredentials, AttemptError> {
        Err(AttemptError::errored("this cloud has no registries"))
    }

    async fn disk(
        &self,
        _: &TaskAttempt,
        _: u16,
        _: &AzureImage,
        _: &AzureBakeOptions,
        _: &Utf8Path,
    ) -> Result<(), AttemptError> {
        Err(AttemptError::errored("this cloud has no disks"))
    }
}

pub async fn a_vm_gets_the_results_also_after_a_stage_was_resumed(bench: &Bench) -> Result<()> {
    let engine = disk_engine(&bench.farm.root.join("stages-for-vm"))?;
    let files = ["site/index.html", "site/logo.svg"].map(|path| SourceFile {
        path: path.to_owned(),
        source: FileSource::Bytes {
            bytes: b"hello".to_vec(),
            executable: false,
        },
    });
    let pipeline = pipeline::parse_pipeline("oast.yaml", PIPELINE).value;
    let mut request = BakeRequest {
        bake: pipeline.context("a valid pipeline")?.bake,
        tree: engine.store.put_files(files.into())?.blob,
        trust: TrustScope::Protected,
        done: Vec::new(),
        image: "web".to_owned(),
        images: Vec::new(),
        no_cache: false,
        registry: Default::default(),
        limited: BTreeMap::new(),
        stages: BakeStages::default(),
        publish: Default::default(),
    };
    let harness = BakeHarness::new(
        engine.store.clone(),
        engine.clock.clone(),
        engine.tasks.clone(),
        async |attempt: &TaskAttempt, context: &BakeContext, request: &BakeRequest| {
            let baking = engine.bake_in_cloud(&ListingCloud, attempt, context, request.clone());
            baking.await
        },
    );
    let listed = "files/index.html Some(\"hello\"); index.html logo.svg; index.html";
    let first = harness.bake(&harness.worker(&[]), &request).await;
    ensure!(
        first.result == Err(AttemptError::failed(listed)),
        "{first:?}"
    );
    ensure!(first.executed == [0, 1, 2], "{first:?}");

    let done = [("build".to_owned(), first.layers[..2].to_vec())];
    request.stages = BakeStages::resumed(done.into());
    let resumed = harness.bake(&harness.worker(&[]), &request).await;
    ensure!(resumed.result == first.result, "{resumed:?}");
    ensure!(resumed.finished == [2], "{resumed:?}");
    Ok(())
}
