//! Stages that start from images in real registries on loopback.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};
use camino::Utf8PathBuf;
use oast_http::testing::ScriptedServer;
use oast_model::pipeline::ImagePins;
use oast_model::task::{AttemptOutcome, TaskReport};
use oast_registry::testing::{TestImage, TestRegistry};
use serde_json::json;

use crate::bases::system;
use crate::bench::{Bench, Done, Given, contains};

const LOGIN: &str = "ada:a-long-password";

/// A worker of its own in the directory `name`, with these entries of `bake.registries`.
async fn start(shared: &Bench, name: &str, entries: &[String]) -> Result<Bench> {
    let root = shared.farm.root.join(name);
    fs::create_dir_all(&root)?;
    fs::set_permissions(&root, fs::Permissions::from_mode(0o711))?;
    let tables = entries
        .iter()
        .map(|entry| ["[[bake.registries]]\n", entry, "\n"].concat());
    let bench = Bench::with_config(&root, &tables.collect::<String>()).await?;
    bench.file("small.tar", system(shared, &[])?)?;
    Ok(bench)
}

fn mirror(host: &str, registry: &TestRegistry) -> String {
    format!("host = \"{host}\"\nmirror = \"{}\"", registry.url())
}

fn plain(registry: &TestRegistry) -> String {
    format!("host = \"{}\"\nplain_http = true", registry.host())
}

/// Bakes a stage on an image, which stands in line 8. Its base is step 0.
async fn bake(bench: &Bench, image: &str, steps: &str, more: &str, given: Given) -> Result<Done> {
    let text = format!(
        "apiVersion: oast/v1\nname: web\nteam: demo\ntriggers: [{{ git: {{}} }}]\nbake:\n  stages:\n    \
         build:\n      from: {{ registry: \"{image}\" }}\n      steps: [{steps}]\n  \
         from: {{ rootfs: {{ path: small.tar }} }}\n  {more}\n\
         publish: {{ image: web, channel: candidate }}\n"
    );
    bench.bake_file(&text, given).await
}

/// The pins of the last report.
fn reported_pins(bench: &Bench) -> Result<ImagePins> {
    let mut reports = bench.farm.leader.reports().into_iter().rev();
    let pins = reports.find_map(|(_, _, report)| match report {
        TaskReport::ImagesResolved(pins) => Some(pins),
        _ => None,
    });
    pins.context("no image was resolved")
}

fn versioned(version: &str) -> TestImage {
    TestImage::busybox()
        .file("/app/removed", 0o644, "")
        .remove("/app/removed")
        .file("/app/version", 0o644, version)
        .config(
            json!({ "Env": ["PATH=/bin", "MODE=fast"], "User": "nobody", "WorkingDir": "/app" }),
        )
}

pub async fn a_tag_is_resolved_for_each_run_and_its_settings_are_inherited(
    shared: &Bench,
) -> Result<()> {
    let root = shared.farm.root.join("tags");
    fs::create_dir(&root)?;
    let registry = TestRegistry::with_tls(root.join("company.crt").as_std_path());
    let entry = mirror("docker.io", &registry).replace("http://", "https://");
    let bench = start(shared, "tags", &[entry]).await?;
    let other = TestImage::empty()
        .architecture("s390x")
        .file("/other", 0o644, "");
    let first = registry.push_with("library/tool:1", &[&other, &versioned("one")], &[]);
    let step = "{ run: 'echo \"has $(cat version) $(ls) $MODE $(id -un)\"' }";

    let done = bake(&bench, "tool:1", step, "", Given::default()).await?;
    done.image()?;
    let line = format!("docker.io/library/tool:1 is {first}");
    contains(&done.log, &[&line, "has one version fast nobody"])?;
    let pins = reported_pins(&bench)?;
    ensure!(pins == BTreeMap::from([("docker.io/library/tool:1".to_owned(), first.clone())]));

    // The key is the content, not the name.
    let by_digest = format!("tool@{first}");
    let done = bake(&bench, &by_digest, step, "", Given::default()).await?;
    done.image()?;
    ensure!(done.made().is_empty(), "{}", done.log);

    registry.push("library/tool:1", &versioned("two"));
    let later_attempt = Given {
        pins,
        ..Given::default()
    };
    let done = bake(&bench, "tool:1", step, "", later_attempt).await?;
    done.image()?;
    ensure!(done.made().is_empty(), "{}", done.log);

    let done = bake(&bench, "tool:1", step, "", Given::default()).await?;
    ensure!(done.made() == [0, 1], "{}", done.log);
    contains(&done.log, &["has two version"])?;
    ensure!(!done.log.contains(", 0 bytes cached"), "{}", done.log);

    let bootable = TestImage::of_archive(bench.repository().join("small.tar").into());
    registry.push("library/system:1", &bootable);
    let steps = "    - run: echo booted > /made\n";
    let done = bench
        .bake_from("{ registry: \"system:1\" }", steps, Given::default())
        .await?;
    ensure!(done.image()?.base == "registry system:1");
    Ok(())
}

pub async fn logins_come_from_a_secret_or_the_worker_and_never_from_the_cache(
    shared: &Bench,
) -> Result<()> {
    let (user, password) = LOGIN.split_once(':').context("a login")?;
    let (private, public) = (
        TestRegistry::with_login(user, password),
        TestRegistry::start(),
    );
    let small = TestImage::empty().file("/etc/name", 0o644, "small");
    private.push("shop/web:1", &small);
    public.push_with("shop/open:1", &[&small], &["--dest-compress-format=zstd"]);
    let file: Utf8PathBuf = shared.farm.root.join("registry-login");
    fs::write(&file, format!("{LOGIN}\n"))?;
    let lent = |host: &str, team: &str| {
        let entry = mirror(host, &private);
        format!("{entry}\ncredentials_file = \"{file}\"\nteams = [\"{team}\"]")
    };
    let fallback = format!(
        "{}\nmirror = \"{}\"\nfallback = true",
        plain(&public),
        private.url()
    );
    let entries = [
        plain(&private),
        lent("lent.test", "demo"),
        lent("kept.test", "other"),
        mirror("mirrored.test", &private),
        format!(
            "{}\nforward_logins = true",
            mirror("trusted.test", &private)
        ),
        fallback,
    ];
    let bench = start(shared, "logins", &entries).await?;
    let (host, image) = (private.host(), format!("{}/shop/web:1", private.host()));
    let with_secret = async |keys: &str, value: Option<&str>| {
        let given = Given {
            secrets: value
                .iter()
                .map(|value| ("hub".to_owned(), (*value).to_owned()))
                .collect(),
            ..Given::default()
        };
        let more = format!("registries: {{ \"{host}\": {{ {keys} }} }}");
        bake(&bench, &image, "", &more, given).await
    };
    let anonymous = async |image: &str| bake(&bench, image, "", "", Given::default()).await;

    with_secret("secret: hub", Some(LOGIN)).await?.image()?;
    with_secret("secret: hub, user: ada", Some(password))
        .await?
        .image()?;
    anonymous("lent.test/shop/web:1").await?.image()?;
    anonymous(&format!("{}/shop/open:1", public.host()))
        .await?
        .image()?;

    // The mirror would accept the login, so its refusal shows that it got none.
    let through_mirror = async |host: &str| {
        let given = Given {
            secrets: [("hub".to_owned(), LOGIN.to_owned())].into(),
            ..Given::default()
        };
        let more = format!("registries: {{ {host}: {{ secret: hub }} }}");
        bake(&bench, &format!("{host}/shop/web:1"), "", &more, given).await
    };
    through_mirror("trusted.test").await?.image()?;
    let withheld = through_mirror("mirrored.test").await?;
    contains(&withheld.failure()?, &["denied access", "`forward_logins`"])?;

    // The layer is cached now, but each run needs a login of its own.
    let place = "(line 8 of the pipeline file)";
    for (done, fix) in [
        (anonymous(&image).await?, "{ secret: NAME }"),
        (anonymous("kept.test/shop/web:1").await?, "{ secret: NAME }"),
        (
            with_secret("secret: hub", Some("ada:outdated")).await?,
            "`oast secret set hub`",
        ),
        (
            with_secret("secret: hub", Some(password)).await?,
            "must contain USER:PASSWORD",
        ),
        (
            with_secret("secret: hub", None).await?,
            "needs the secret hub",
        ),
    ] {
        let failure = done.failure()?;
        contains(&failure, &["cannot pull", place, fix])?;
        ensure!(!failure.contains(password) && !failure.contains("outdated"));
        ensure!(done.steps.is_empty(), "{}", done.log);
    }
    Ok(())
}

pub async fn a_failed_pull_names_its_line_and_the_fix(shared: &Bench) -> Result<()> {
    let (registry, tokens) = (
        TestRegistry::start(),
        TestRegistry::with_tokens("ada", "secret"),
    );
    let entries = [mirror("docker.io", &registry), plain(&tokens)];
    let bench = start(shared, "failed-pulls", &entries).await?;
    let small = TestImage::empty().file("/etc/name", 0o644, "small");
    registry.push("library/other:1", &small.clone().architecture("s390x"));
    registry.push("library/damaged:1", &small);
    let layers = &registry.inspect("library/damaged:1", &[])["Layers"];
    let blob = registry.blob_file(layers[0].as_str().context("a layer")?);
    fs::write(&blob, vec![0; fs::read(&blob)?.len()])?;
    let unlisted = tokens.token_host().context("a token service")?;

    for (image, expected) in [
        (
            "other:2".to_owned(),
            [
                "not found in the registry",
                "check the repository and the tag",
            ],
        ),
        (
            format!("other@sha256:{}", "0".repeat(64)),
            ["not found in the registry", "and the digest"],
        ),
        (
            "other:1".to_owned(),
            ["available for linux/s390x", "`bake.arch`"],
        ),
        (
            "damaged:1".to_owned(),
            ["with the digest sha256:", "push the image again"],
        ),
        (
            format!("{unlisted}/web"),
            ["is a loopback address", "[[bake.registries]]"],
        ),
        // A listed registry cannot send the worker to another address.
        (
            format!("{}/web", tokens.host()),
            [unlisted.as_str(), "bake.proxy_allow"],
        ),
    ] {
        let failure = bake(&bench, &image, "", "", Given::default())
            .await?
            .failure()?;
        contains(&failure, &[&image, "(line 8 of the pipeline file)"])?;
        contains(&failure, &expected)?;
    }
    Ok(())
}

pub async fn a_busy_or_absent_registry_is_an_outage(shared: &Bench) -> Result<()> {
    let busy = ["429 Too Many Requests", "503 Service Unavailable"]
        .map(|status| ScriptedServer::start(&[(status, ""); 8]));
    let absent = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let urls = busy.iter().map(|server| server.url(""));
    let hosts = urls.map(|url| url.replace("http://", ""));
    let hosts: Vec<String> = hosts.chain([absent.to_string()]).collect();
    let entry = |host: &String| format!("host = \"{host}\"\nplain_http = true");
    let bench = start(shared, "outages", &Vec::from_iter(hosts.iter().map(entry))).await?;
    for host in hosts {
        let done = bake(&bench, &format!("{host}/web"), "", "", Given::default()).await?;
        let outcome = &done.outcome;
        let is_outage = matches!(
            outcome,
            AttemptOutcome::Errored {
                is_outage: true,
                ..
            }
        );
        ensure!(is_outage, "{outcome:?}");
    }
    Ok(())
}
