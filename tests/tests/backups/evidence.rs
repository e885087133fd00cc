//! What a farm holds before its backup, and must hold again after a restore.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use oast_artifacts::StoreObject;
use oast_model::digest::Digest;
use oast_proto::v1::{RepairStoreObjectRequest, SetSecretRequest, SubmitRunRequest};
use oast_tests::account::{CONTAINER, TestAccount};
use oast_tests::api::call;
use oast_tests::documents::TEAM;
use oast_tests::farm::{Farm, START};
use oast_tests::git::Copy;
use oast_tests::small::{self, Small};
use oast_tests::{http, load};
use serde_json::json;

use super::{backup, config, files_below};

const SECRET: &str = "kept through a restore";
const REPOSITORY: &str =
    "apiVersion: oast/v1\nkind: Repository\nname: site\nspec: { team: demo, url: 'farm:site' }\n";
/// An LFS object, and its SHA-256.
const LARGE: (&str, &str) = (
    "hello",
    "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824",
);

pub(super) struct Evidence {
    small: Small,
    copy: Copy,
    commit: String,
    run: String,
    log: String,
    disk: Digest,
}

impl Evidence {
    /// Gives a new farm a secret, a hosted repository with an LFS object, and the version `web:1`.
    pub(super) async fn create(farm: &Farm) -> Result<Evidence> {
        farm.apply(TEAM).await?;
        farm.apply(REPOSITORY).await?;
        let secret = SetSecretRequest {
            team: "demo".to_owned(),
            name: "key".to_owned(),
            value: SECRET.as_bytes().to_vec().into(),
            ..SetSecretRequest::default()
        };
        farm.api(1)?.resources().set_secret(call(secret)).await?;
        let (small, copy) = (Small::make()?, Copy::new()?);
        let run = bake(farm, &small, "one").await?;
        let commit = copy.commit("no pipeline", &[("README", "site")])?;
        copy.push(farm, 1, "site")?;
        lfs_object(farm, "PUT", LARGE.0)?;
        let log = farm.cli().good(&["logs", &run])?;
        ensure!(!log.is_empty());
        Ok(Evidence {
            small,
            copy,
            commit,
            run,
            log,
            disk: export(farm)?,
        })
    }

    /// Bakes, pushes and collects.
    pub(super) async fn load(&self, farm: &Farm) -> Result<()> {
        for version in ["two", "three"] {
            self.copy.commit(version, &[("README", version)])?;
            self.copy.push(farm, 2, "site")?;
            bake(farm, &self.small, version).await?;
            let collect = [
                "operator",
                "store",
                "collect",
                "--older-than",
                "1s",
                "--yes",
            ];
            farm.cli().good(&collect)?;
        }
        Ok(())
    }

    /// Empties and damages the folder of a running farm, and repairs it from a fresh backup.
    pub(super) async fn survives_a_repair(&self, farm: &Farm, dir: &Path) -> Result<()> {
        let (cli, store) = (farm.cli(), farm.folder().join("store"));
        let manifests = files_below(&store.join("manifests"))?;
        for manifest in &manifests {
            fs::remove_file(manifest)?;
        }
        for (place, chunk) in files_below(&store.join("chunks"))?.iter().enumerate() {
            match place % 2 {
                0 => fs::remove_file(chunk)?,
                _ => fs::write(chunk, "altered")?,
            }
        }
        let checked = cli.run(&["operator", "store", "check"])?;
        let names_the_fix = checked.out.contains("oast operator backup repair");
        ensure!(checked.code == 1 && names_the_fix, "{checked:?}");

        let forged = RepairStoreObjectRequest {
            name: manifests[0].strip_prefix(&store)?.display().to_string(),
            data: "other bytes".into(),
        };
        let mut operator = farm.api(2)?.operator();
        let mut answer = operator
            .repair_store_object(call(forged))
            .await?
            .into_inner();
        ensure!(answer.message().await.is_err() && !manifests[0].exists());

        let (objects, aside) = (dir.join("objects"), dir.with_file_name("aside"));
        fs::rename(&objects, &aside)?;
        backup(&cli, "repair", dir, &[])?.failed(1, &["is missing", "still damaged"])?;
        fs::rename(&aside, &objects)?;
        let repaired = backup(&cli, "repair", dir, &["--read-all"])?;
        ensure!(
            repaired.code == 0 && repaired.out.contains("Restored"),
            "{repaired:?}"
        );
        cli.good(&["operator", "store", "check", "--read-all"])?;
        ensure!(export(farm)? == self.disk, "the disk differs");
        Ok(())
    }

    /// Loses an LFS object's chunk, then its bytes, and then a log, in a running farm's account.
    pub(super) fn losses_are_named(
        &self,
        farm: &Farm,
        account: &TestAccount,
        dir: &Path,
    ) -> Result<()> {
        let (cli, account) = (farm.cli(), account.simulator());
        let create = || backup(&cli, "create", dir, &["--state-only"]);
        let made = create()?;
        let has_repositories = made.out.contains("1, included in the state");
        ensure!(made.code == 0 && has_repositories, "{made:?}");
        let verify = || backup(&cli, "verify", dir, &["--config", &config(farm, 1)]);
        let verified = verify()?;
        let is_truthful = verified.said().contains("contents were not read");
        ensure!(verified.code == 0 && is_truthful, "{verified:?}");

        // The member has just stored this chunk, and remembers it.
        let chunk = StoreObject::Chunk(Digest::of(LARGE.0.as_bytes())).name();
        ensure!(!offers_upload(farm)?);
        account.remove(CONTAINER, &chunk).context("the chunk")?;
        ensure!(offers_upload(farm)?);
        lfs_object(farm, "PUT", LARGE.0)?;
        cli.good(&["operator", "store", "check"])?;

        account.overwrite(CONTAINER, &chunk, b"torn");
        verify()?.failed(1, &[&chunk, "is damaged"])?;
        let checked = cli.run(&["operator", "store", "check"])?;
        let is_named = checked.out.contains(LARGE.1) && checked.out.contains("git lfs push");
        ensure!(checked.code == 1 && is_named, "{checked:?}");
        account.overwrite(CONTAINER, &chunk, b"torn");
        create()?.failed(1, &[&chunk, LARGE.1])?;
        lfs_object(farm, "PUT", LARGE.0)?;

        let prefix = format!("logs/{}/", self.run);
        let mut logs = account.names(CONTAINER);
        logs.retain(|name| name.starts_with(&prefix));
        logs.sort_by_key(|name| (name.len(), name.clone()));
        // The first log is that of the source, which is optional.
        let log = logs.into_iter().nth(1).context("the bake's log")?;
        ensure!(!self.log.contains("is missing from the farm's store"));
        account.remove(CONTAINER, &log);
        create()?.failed(1, &[&log, "counts as complete"])?;
        ensure!(create()?.code == 0);
        let shown = cli.good(&["logs", &self.run])?;
        let notices = shown.matches("is missing from the farm's store").count();
        ensure!(notices == 1, "{shown}");
        Ok(())
    }

    /// Checks a restored farm, and that it works on.
    pub(super) async fn is_in(&self, farm: &Farm) -> Result<()> {
        let cli = farm.cli();
        ensure!(export(farm)? == self.disk, "the disk differs");
        cli.good(&["image", "verify", "web:1"])?;
        let doctor = cli.run(&["doctor"])?.said();
        ensure!(!doctor.contains("no complete backup"), "{doctor}");
        ensure!(
            cli.good(&["logs", &self.run])? == self.log,
            "the log differs"
        );
        let clone = Copy::new()?;
        clone.pull(farm, 1, "site")?;
        clone.git(&["fsck", "--strict"])?;
        clone.git(&["merge-base", "--is-ancestor", &self.commit, "HEAD"])?;
        ensure!(lfs_object(farm, "GET", "")? == LARGE.0);
        clone.commit("restored", &[("README", "restored")])?;
        clone.push(farm, 1, "site")?;
        // Its step checks the secret's value.
        bake(farm, &self.small, "restored").await?;
        cli.good(&["image", "verify", "web"])?;
        cli.good(&["operator", "store", "check"]).map(drop)
    }
}

async fn bake(farm: &Farm, small: &Small, version: &str) -> Result<String> {
    let step = format!(
        "    - run: \"know KEY {}\\nwrite /srv/baked {version}\"\n      secrets: [{{ name: key, env: KEY }}]\n",
        small::hash(SECRET)
    );
    let (api, pipeline) = (farm.api(1)?, small::pipeline("demo", "web", &step, ""));
    let submission = SubmitRunRequest {
        team: "demo".to_owned(),
        tree: small.upload(&api, &pipeline, version).await?,
        ..SubmitRunRequest::default()
    };
    let id = api
        .runs()
        .submit_run(call(submission))
        .await?
        .into_inner()
        .id;
    let run = load::ended(farm, &id, 1, START).await?;
    ensure!(run.phase == "succeeded", "{run:?}");
    Ok(id)
}

fn export(farm: &Farm) -> Result<Digest> {
    let disk = farm.folder().join("web.raw").display().to_string();
    farm.cli().good(&[
        "image", "export", "web:1", "--format", "raw", "--output", &disk, "--force",
    ])?;
    Ok(Digest::of(&fs::read(disk)?))
}

fn offers_upload(farm: &Farm) -> Result<bool> {
    let objects = [json!({ "oid": LARGE.1, "size": LARGE.0.len() })];
    let batch = json!({ "operation": "upload", "objects": objects }).to_string();
    let bearer = format!("Bearer {}", farm.token("admin"));
    let headers = [("Authorization", bearer.as_str())];
    let path = "/git/site.git/info/lfs/objects/batch";
    let answer = http::request(&farm.address(1), "POST", path, &headers, batch.as_bytes())?;
    ensure!(answer.status == 200, "{answer:?}");
    Ok(answer.body.contains("href"))
}

fn lfs_object(farm: &Farm, method: &str, body: &str) -> Result<String> {
    let path = format!("/git/site.git/info/lfs/objects/{}", LARGE.1);
    let bearer = format!("Bearer {}", farm.token("admin"));
    let headers = [("Authorization", bearer.as_str())];
    let answer = http::request(&farm.address(1), method, &path, &headers, body.as_bytes())?;
    ensure!(answer.status == 200, "{answer:?}");
    Ok(answer.body)
}
