//! Where a base comes from when the pipeline names no mirror.
//!
//! The test's server is the proxy for every request, and serves each host from `web/HOST`. So it
//! also stands for the public archives.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use oast_daemon::telemetry::error_chain;
use oast_debian::advice::SourceAdvice;
use oast_debian::distribution::{DistributionFamily, DistributionRelease};
use oast_debian::source::{ArchiveKeyring, ArchiveMirror};
use oast_debian::{BaseContext, BaseError, BaseRequest};

use crate::Notes;
use crate::archive::{Package, Publish, Signer};
use crate::bench::{Bench, DATE, dummy};
use crate::server::Fault;

const PUBLIC: &str = "http://deb.debian.org/debian";

/// Publishes a suite in which apt has this version. Version 99 is a vendor's, and 98 is in an
/// extract of Debian.
fn publish(bench: &Bench, signer: &Signer, url: &str, suite: &str, version: &str) -> Result<()> {
    let apt = dummy("apt", version);
    let (origin, packages): (&str, Vec<Package>) = match version {
        "99" => ("Vendor", vec![apt]),
        "98" => ("Debian", vec![apt]),
        _ if url.contains("ubuntu") => ("Ubuntu", vec![apt.essential()]),
        _ => ("Debian", vec![apt.essential()]),
    };
    Publish {
        suite,
        packages: &packages,
        signer,
        date: DATE,
        valid_until: None,
        detached: false,
        origin,
    }
    .write(&bench.web(url.trim_start_matches("http://")))
}

/// Publishes a release's public suites. Its security update of apt has version 2.
fn publish_public(bench: &Bench, base: &str) -> Result<()> {
    for archive in DistributionRelease::find(base)
        .context("a base")?
        .image_sources
    {
        for suite in archive.suites {
            let version = if suite.ends_with("-security") {
                "2"
            } else {
                "1"
            };
            publish(bench, &bench.signer, archive.uri, suite, version)?;
        }
    }
    Ok(())
}

/// A worker on a host with these apt sources, for which the test's key is the distributions'.
fn worker_on(bench: &Bench, name: &str, sources: &[&str]) -> Result<BaseContext> {
    let mut context = bench.context(name);
    let apt = bench.path(&format!("{name}-apt"));
    std::fs::create_dir_all(&apt)?;
    let key = bench.path("key.asc");
    let lines = sources
        .iter()
        .map(|source| format!("deb [signed-by={key}] {source} main"));
    std::fs::write(
        apt.join("sources.list"),
        lines.collect::<Vec<_>>().join("\n"),
    )?;
    context.fetch.proxy = Some(bench.server.url.clone());
    context.archives.apt_root = apt;
    context.archives.allows_public = true;
    context.archives.keyrings = vec![bench.path("key.gpg")];
    bench.server.clear();
    Ok(context)
}

fn mirror_at(url: &str) -> ArchiveMirror {
    ArchiveMirror {
        url: url.to_owned(),
        suites: Vec::new(),
        components: Vec::new(),
        keyring: ArchiveKeyring::Files(Vec::new()),
        check_valid_until: true,
    }
}

/// The version of apt in a base, and the notes in its log.
async fn resolve_apt(
    bench: &Bench,
    context: &BaseContext,
    base: &str,
) -> Result<(String, String), BaseError> {
    let request = BaseRequest {
        distribution: base.to_owned(),
        kernel: false,
        mirror: None,
        ..bench.request("")
    };
    let notes = Arc::new(Notes::default());
    let context = BaseContext {
        progress: notes.clone(),
        ..context.clone()
    };
    let resolved = oast_debian::resolve_base(&request, &context).await?;
    let notes = notes.0.lock().unwrap().join("\n");
    Ok((resolved.packages[0].version.clone(), notes))
}

async fn find_trixie(context: &BaseContext) -> Result<String, BaseError> {
    let context = context.clone();
    oast_debian::find_archive("debian-13", context.archives, context.fetch, context.clock).await
}

/// Checks that a bake and the quick check fail with these words in their cause or fix.
async fn expect_failure(
    bench: &Bench,
    context: &BaseContext,
    is_transient: bool,
    parts: &[&str],
) -> Result<()> {
    for error in [
        resolve_apt(bench, context, "debian-13").await.unwrap_err(),
        find_trixie(context).await.unwrap_err(),
    ] {
        let advice = SourceAdvice::for_error(&error).context("no advice")?;
        let text = format!("{}; {}", error_chain(&error), advice.fix);
        ensure!(advice.is_transient == is_transient, "{text}");
        ensure!(parts.iter().all(|part| text.contains(part)), "{text}");
    }
    Ok(())
}

fn was_asked(bench: &Bench, part: &str) -> bool {
    bench.server.asked().iter().any(|url| url.contains(part))
}

pub async fn every_base_falls_back_to_its_public_archive(bench: &Bench) -> Result<()> {
    let context = worker_on(bench, "public", &["http://unrelated.test/apt stable"])?;
    for base in DistributionRelease::names() {
        publish_public(bench, base)?;
        let (version, notes) = resolve_apt(bench, &context, base).await?;
        ensure!(
            version == "2" && notes.contains("come from"),
            "{base}: {version}, {notes}"
        );
    }
    ensure!(!was_asked(bench, "unrelated.test"));
    bench.server.clear();
    ensure!(find_trixie(&context).await? == PUBLIC);
    ensure!(
        bench
            .server
            .asked()
            .iter()
            .all(|url| url.ends_with("/InRelease"))
    );
    Ok(())
}

pub async fn configured_mirrors_precede_the_hosts_mirror_of_another_release(
    bench: &Bench,
) -> Result<()> {
    for (url, suite, version) in [
        ("http://near.test/main", "trixie", "3"),
        ("http://near.test/fixes", "trixie-security", "4"),
        ("http://own.test/main", "trixie", "5"),
        ("http://own.test/fixes", "trixie-security", "6"),
    ] {
        publish(bench, &bench.signer, url, suite, version)?;
    }
    publish(
        bench,
        &Signer::new()?,
        "http://alike.test/debian",
        "trixie",
        "7",
    )?;
    let sources = [
        "http://alike.test/debian bookworm",
        "http://near.test/main bookworm",
        "http://near.test/fixes bookworm-security",
    ];
    let mut context = worker_on(bench, "order", &sources)?;
    for (mirrors, expected, note) in [
        (&[][..], "4", "cannot trust http://alike.test"),
        (
            &["http://empty.test"],
            "4",
            "http://empty.test does not have trixie",
        ),
        (&["http://own.test/main"], "5", "lacks security updates"),
        (&["http://own.test/fixes", "http://own.test/main"], "6", ""),
    ] {
        context.archives.mirrors = mirrors.iter().map(|url| mirror_at(url)).collect();
        let (version, notes) = resolve_apt(bench, &context, "debian-13").await?;
        ensure!(
            version == expected && notes.contains(note),
            "{version}: {notes}"
        );
    }
    ensure!(!was_asked(bench, PUBLIC));
    Ok(())
}

pub async fn add_on_archives_get_the_public_archive_beneath_them(bench: &Bench) -> Result<()> {
    publish_public(bench, "debian-13")?;
    publish(bench, &bench.signer, "http://vendor.test", "trixie", "99")?;
    let mut context = worker_on(bench, "add-on", &["http://vendor.test trixie"])?;
    let (version, notes) = resolve_apt(bench, &context, "debian-13").await?;
    ensure!(
        version == "2" && notes.contains("are not used"),
        "{version}: {notes}"
    );
    context.archives.mirrors = vec![mirror_at("http://vendor.test")];
    let (version, notes) = resolve_apt(bench, &context, "debian-13").await?;
    ensure!(
        version == "99" && notes.contains(PUBLIC),
        "{version}: {notes}"
    );
    Ok(())
}

/// The digest of these hosts' indices in the layer keys of version 0.2.0.
fn released_digest(bench: &Bench, request: &BaseRequest, hosts: &[&str]) -> Result<String> {
    let mut lines = Vec::new();
    for host in hosts {
        let release = std::fs::read_to_string(bench.web(host).join("dists/trixie/InRelease"))?;
        let index = release.lines().find(|line| line.contains(" main/"));
        let sha256 = index.and_then(|line| line.split_whitespace().next());
        lines.push(format!("trixie main {}\n", sha256.context("an index")?));
    }
    lines.sort();
    let text = request.architecture.clone() + &lines.concat();
    Ok(blake3::hash(text.as_bytes()).to_string())
}

pub async fn a_packages_step_sees_both_the_distribution_and_a_configured_vendor(
    bench: &Bench,
) -> Result<()> {
    publish_public(bench, "debian-13")?;
    publish(bench, &bench.signer, "http://own.test", "trixie", "1")?;
    publish(bench, &bench.signer, "http://vendor.test", "trixie", "99")?;
    let request = BaseRequest {
        distribution: "debian-13".to_owned(),
        mirror: None,
        ..bench.request("")
    };
    for (name, sources) in [("debian", &["http://own.test trixie"][..]), ("other", &[])] {
        let mut context = worker_on(bench, name, sources)?;
        context.archives.mirrors = vec![mirror_at("http://vendor.test")];
        let folder = bench.path(&format!("{name}-lists"));
        let digest =
            oast_debian::apt::prepare_lists(&request, &context, &folder, vec!["apt".into()])
                .await?;
        if name == "debian" {
            ensure!(digest != released_digest(bench, &request, &["own.test", "vendor.test"])?);
            context.archives.mirrors.clear();
            let alone = bench.path("lists-without-vendor");
            let digest =
                oast_debian::apt::prepare_lists(&request, &context, &alone, Vec::new()).await?;
            ensure!(digest == released_digest(bench, &request, &["own.test"])?);
        }
        let suite = folder.join("var/lib/apt/lists/deb.debian.org_debian_dists_trixie");
        let release = std::fs::read_to_string(format!("{suite}_InRelease"))?;
        ensure!(release.contains("Origin: Debian"), "{name}: {release}");
        let list = format!("{suite}_main_binary-{}_Packages", request.architecture);
        let list = std::fs::read_to_string(list)?;
        let versions = list.split("\n\n").filter_map(|package| {
            let mut lines = package.lines();
            lines.find_map(|line| line.strip_prefix("Version: "))
        });
        ensure!(versions.eq(["1", "99"]), "{name}: {list}");
    }
    Ok(())
}

pub async fn a_forbidden_public_archive_is_not_asked(bench: &Bench) -> Result<()> {
    let mut context = worker_on(bench, "forbidden", &[])?;
    context.archives.allows_public = false;
    let apt = context.archives.apt_root.as_str();
    let parts = [
        "debian-13",
        apt,
        "is forbidden",
        "bake.mirrors",
        "OAST_WORKER_PUBLIC_ARCHIVES=true",
    ];
    expect_failure(bench, &context, false, &parts).await?;
    publish(bench, &bench.signer, "http://part.test", "trixie", "98")?;
    context.archives.mirrors = vec![mirror_at("http://part.test")];
    expect_failure(bench, &context, false, &["has no base system"]).await?;
    context.archives.mirrors = vec![mirror_at("http://late.test")];
    expect_failure(
        bench,
        &context,
        false,
        &["http://late.test does not have trixie"],
    )
    .await?;
    publish(bench, &bench.signer, "http://late.test", "trixie", "3")?;
    ensure!(resolve_apt(bench, &context, "debian-13").await?.0 == "3");
    ensure!(!was_asked(bench, PUBLIC));
    Ok(())
}

pub async fn an_outage_is_transient_and_replaces_no_declared_source(bench: &Bench) -> Result<()> {
    publish_public(bench, "debian-13")?;
    let mut context = worker_on(bench, "outage", &[])?;
    context.archives.mirrors = vec![mirror_at("http://down.test")];
    bench.server.fault(
        "http://down.test/dists/trixie/InRelease",
        Fault::Status(503),
    );
    expect_failure(bench, &context, true, &["down.test", "503"]).await?;
    ensure!(!was_asked(bench, PUBLIC));

    context.archives.mirrors.clear();
    let security = format!("{PUBLIC}-security/dists/trixie-security/InRelease");
    bench.server.fault(&security, Fault::Status(503));
    expect_failure(bench, &context, true, &[&security]).await?;

    context.fetch.proxy = Some(oast_daemon::testing::closed_address().to_string());
    expect_failure(bench, &context, true, &[PUBLIC, "check the network"]).await
}

pub async fn expired_and_unknown_keys_are_refused_until_they_are_replaced(
    bench: &Bench,
) -> Result<()> {
    publish_public(bench, "debian-13")?;
    let mut context = worker_on(bench, "keys", &[])?;
    context.archives.keyrings.clear();
    expect_failure(
        bench,
        &context,
        false,
        &["the built-in debian keyring", "OAST_WORKER_KEYRINGS"],
    )
    .await?;

    let (signer, file) = (Signer::expired()?, bench.path("expired.gpg"));
    signer.export(file.as_std_path())?;
    publish(bench, &signer, "http://old.test", "trixie", "3")?;
    context.archives.mirrors = vec![mirror_at("http://old.test")];
    context.archives.keyrings = vec![file];
    expect_failure(
        bench,
        &context,
        false,
        &["expired.gpg has expired", "current keys"],
    )
    .await?;

    publish(bench, &bench.signer, "http://old.test", "trixie", "3")?;
    context.archives.keyrings = vec![bench.path("key.asc")];
    ensure!(resolve_apt(bench, &context, "debian-13").await?.0 == "3");
    Ok(())
}

pub async fn the_built_in_keyrings_have_the_signing_keys_of_every_base(
    bench: &Bench,
) -> Result<()> {
    let debian = [
        "B8B80B5B623EAB6AD8775C45B7C5D7D6350947F8", // 12
        "05AB90340C0C5E797F44A8C8254CF3B5AEC0A8F0", // 12, security
        "04B54C3CDCA79751B16BC6B5225629DF75B188BD", // 13
        "5E04A1E3223A19A20706E20F9904613D4CCE68C6", // 13, security
    ];
    let ubuntu = ["F6ECB3762474EDA9D21B7022871920D1991BC93C"];
    for (family, fingerprints) in [
        (DistributionFamily::Debian, &debian[..]),
        (DistributionFamily::Ubuntu, &ubuntu),
    ] {
        let file = bench.path("built-in.gpg");
        std::fs::write(&file, family.archive_keys())?;
        let keys = String::from_utf8(bench.signer.gpg(&["--show-keys", file.as_str()])?)?;
        ensure!(fingerprints.iter().all(|key| keys.contains(key)), "{keys}");
    }
    Ok(())
}
