//! A VM copies the result of a build stage.

use std::os::unix::fs::MetadataExt;

use camino::Utf8Path;
use oast_artifacts::Digest;
use oast_disk::layer::{PackOptions, manifest, pack};
use oast_model::bake::CachedLayer;
use oast_model::pipeline::{
    BakeStep, BaseImage, BuildStage, CopyFiles, CopySource, OsFamily, StepAction,
};
use oast_model::time::Timestamp;
use oast_worker::bake::{BakeRequest, FinishedStage, StageExport};
use serde_json::json;

use crate::bakes::request;
use crate::farm::{Death, Farm, Stage};
use crate::network;

/// A bake that copies one file from a finished stage, whose only layer has this key.
fn copying(stage: &Stage, folder: &Utf8Path, key: &str, content: &str) -> BakeRequest {
    std::fs::create_dir_all(folder.join("files")).expect("a directory");
    std::fs::write(folder.join("files/app"), content).expect("a file");
    let options = PackOptions {
        key: Digest::of(key.as_bytes()),
        parent: None,
        host_base: folder.metadata().expect("its owner").uid(),
        since: None,
    };
    let (record, _) = pack(&stage.store, folder, &options).expect("packed");
    let layer = CachedLayer {
        key: record.key,
        parent: None,
        below: None,
        manifest: manifest::store_record(&stage.store, &record).expect("stored"),
        size: record.size,
        title: key.to_owned(),
        worker: "w-1".parse().expect("a name"),
        made_at: Timestamp::from_millis(1),
    };
    let name = "build".to_owned();
    let mut asked = request(stage, OsFamily::Linux, "");
    asked.bake.stages = vec![BuildStage::new(&name, BaseImage::Scratch)];
    asked.bake.steps = vec![BakeStep::new(StepAction::Copy(CopyFiles {
        source: CopySource::Stage {
            stage: name.clone(),
        },
        ..CopyFiles::new("/files/app", "/usr/local/bin/")
    }))];
    let layers = vec![layer];
    asked.stages.publish(FinishedStage {
        name,
        steps: layers.clone(),
        layers,
        source_layers: 0,
        recipe: asked.bake.clone(),
    });
    let export = StageExport {
        folder: folder.to_owned(),
        source: "files/app".to_owned(),
    };
    asked.stages.exports.insert(0, export);
    asked
}

#[tokio::test]
async fn a_vm_copies_a_stages_result_again_only_if_it_has_changed() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let more = json!({"subnet": network(&farm).await});
    let (worker, _) = farm.worker_with(i64::MAX, Death::Before, more);
    let folder = tempfile::tempdir().expect("a directory");
    let folder = Utf8Path::from_path(folder.path()).expect("UTF-8");
    for (token, key, content, copies) in
        [(1, "a", "one", 1), (2, "b", "one", 1), (3, "c", "two", 2)]
    {
        let asked = copying(&stage, folder, key, content);
        farm.bake(&worker, token, &asked).await.expect("baked");
        assert_eq!(farm.runs("/.oast-stages/0/files/app"), copies, "{key}");
    }
    // Step 0 is the stage's base, which no VM builds.
    assert!(farm.records_of(1).iter().all(|record| record.step != 0));
}
