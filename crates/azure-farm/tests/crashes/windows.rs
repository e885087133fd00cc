//! What a Windows bake refuses before it starts a VM.

use oast_artifacts::{FileSource, SourceFile};
use oast_model::pipeline::{OsFamily, expand_app, parse_pipeline};
use oast_model::task::NamedImage;
use oast_worker::bake::BakeRequest;
use serde_json::json;

use crate::farm::Stage;
use crate::site::TestSite;

pub const WINDOWS: &str = "{ azure: { publisher: MicrosoftWindowsServer, offer: WindowsServer, \
                           sku: 2022-datacenter-g2, version: 0.20260101.1, os: windows } }";

/// A bake with these keys of `bake` and of the pipeline, and with files that contain `content`.
pub fn request(
    stage: &Stage,
    (bake, rest): (&str, &str),
    paths: &[&str],
    content: &str,
) -> BakeRequest {
    let text = format!(
        "apiVersion: oast/v1\nname: shop\nteam: shop\nbake: {{ {bake} }}\n{rest}\n\
         publish: {{ image: shop, channel: candidate }}\n"
    );
    let parsed = parse_pipeline("oast.yaml", &text);
    let mut pipeline = parsed
        .value
        .unwrap_or_else(|| panic!("{:?}", parsed.problems));
    expand_app(&mut pipeline);
    let files = paths.iter().map(|path| SourceFile {
        path: (*path).to_owned(),
        source: FileSource::Bytes {
            bytes: content.into(),
            executable: false,
        },
    });
    BakeRequest {
        bake: pipeline.bake,
        tree: stage.store.put_files(files.collect()).expect("a tree").blob,
        image: "shop".to_owned(),
        ..crate::bakes::request(stage, OsFamily::Windows, "")
    }
}

#[tokio::test]
async fn steps_are_checked_against_the_system_of_a_parent_image() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let scripts = || site.farm.bench.look("runs")["value"].to_string();
    let app = r"app: { workdir: 'C:\a', services: { web: { site: Parent } } }";
    let golden = format!("from: {WINDOWS}, steps: [{{ run: dir }}]");
    let windows = request(&stage, (&golden, app), &[], "");
    let windows = site
        .farm
        .bake(&site.worker, 1, &windows)
        .await
        .expect("baked");
    let linux = site.request(OsFamily::Linux, &json!({}));
    let linux = site
        .farm
        .bake(&site.worker, 2, &linux)
        .await
        .expect("baked");
    let mut token = 2;
    for (parent, steps, rest, expected) in [
        (
            &windows,
            "{ packages: [curl] }",
            "",
            "not supported on Windows",
        ),
        (
            &windows,
            "{ systemd: { enable: [a.service] } }",
            "",
            "not supported on Windows",
        ),
        (&windows, "{ user: a }", "", "steps run as SYSTEM"),
        (
            &windows,
            "",
            "app: { services: { a: { command: b } } }",
            "with a drive",
        ),
        (&linux, r"{ workdir: 'C:\a' }", "", "is a Windows path"),
        (
            &linux,
            "{ run: { command: dir, shell: cmd } }",
            "",
            "a shell of Windows",
        ),
        (&linux, "", app, "is a Windows path"),
        (&windows, "{ run: { exec: [msiexec, /qn] } }", "", ""),
    ] {
        let bake = format!(
            "from: {{ image: golden, channel: stable }}, engine: azure-vm, steps: [{steps}]"
        );
        let mut child = request(&stage, (&bake, rest), &[], "");
        child.images = vec![NamedImage {
            version: "golden:1".parse().expect("a version"),
            channel: "stable".parse().expect("a name"),
            image: parent.clone(),
            revoked: None,
        }];
        let before = scripts();
        token += 1;
        match site.farm.bake(&site.worker, token, &child).await {
            Ok(_) => assert!(expected.is_empty() && scripts().contains("-OastProgram 'msiexec'")),
            Err(error) => {
                let is_named = !expected.is_empty() && format!("{error:?}").contains(expected);
                assert!(is_named && scripts() == before, "{steps} {rest}: {error:?}");
            }
        }
    }
}

#[tokio::test]
async fn files_that_windows_cannot_store_are_refused_before_a_vm_starts() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let bake =
        format!("from: {WINDOWS}, steps: [{{ run: dir }}, {{ copy: {{ from: site, to: /a }} }}]");
    for (token, paths, expected) in [
        (
            1,
            &["site/Logo.png", "site/logo.png"][..],
            "`site/Logo.png` and `site/logo.png` differ only in case",
        ),
        (2, &["site/aux/a.js"], "`site/aux/a.js` uses the name AUX"),
    ] {
        let asked = request(&stage, (&bake, ""), paths, "a");
        let error = site
            .farm
            .bake(&site.worker, token, &asked)
            .await
            .expect_err("refused");
        assert!(format!("{error:?}").contains(expected), "{error:?}");
        assert_eq!(site.farm.bench.look("runs")["value"], json!([]));
    }
}
