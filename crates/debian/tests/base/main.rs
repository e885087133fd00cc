//! Bases from a *generated* signed archive that stands for Ubuntu 24.04's, over loopback HTTP.
//!
//! It proves the engine's part on Ubuntu's names and formats, not Ubuntu itself. Without a
//! harness, because the test binary is also the helper that a sandbox re-executes. Needs gpg,
//! gpgv and dpkg; the tests that configure packages need root (or the farm's namespace) and say
//! so when they are left out. `cargo test -p oast-worker --test base [NAME]`.

#![expect(
    clippy::result_large_err,
    reason = "tests match on the error of the library"
)]
#![expect(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "a test may panic; its server's threads end with the process"
)]

mod archive;
mod bench;
mod cancellation;
mod fallback;
mod server;

use std::future::Future;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use oast_daemon::testing::ScenarioRunner;
use oast_debian::advice::SourceAdvice;
use oast_debian::archive::AptArchiveError;
use oast_debian::fetch::FetchError;
use oast_debian::release::ReleaseError;
use oast_debian::signature::SignatureError;
use oast_debian::source::{ArchiveKeyring, ArchiveMirror};
use oast_debian::{BaseError, BootstrapEvent, BootstrapProgress, distribution};

use archive::{Entry, Package, Publish, Signer};
use bench::{Bench, DATE, dummy, system};
use cancellation::{a_cancelled_build_leaves_nothing_half_made, a_dropped_build_ends_its_scripts};
use fallback::{
    a_forbidden_public_archive_is_not_asked,
    a_packages_step_sees_both_the_distribution_and_a_configured_vendor,
    add_on_archives_get_the_public_archive_beneath_them,
    an_outage_is_transient_and_replaces_no_declared_source,
    configured_mirrors_precede_the_hosts_mirror_of_another_release,
    every_base_falls_back_to_its_public_archive,
    expired_and_unknown_keys_are_refused_until_they_are_replaced,
    the_built_in_keyrings_have_the_signing_keys_of_every_base,
};
use server::Fault;

type Test = for<'a> fn(&'a Bench) -> Pin<Box<dyn Future<Output = Result<()>> + 'a>>;

macro_rules! tests {
    ($($name:ident),* $(,)?) => {
        &[$((stringify!($name), |bench| Box::pin($name(bench)))),*]
    };
}

const TESTS: &[(&str, Test)] = tests![
    a_base_is_resolved_and_then_known_without_asking_again,
    a_changed_release_file_is_refused,
    a_release_file_of_an_unknown_key_is_refused,
    an_expired_release_file_is_refused,
    armoured_keys_and_detached_signatures_serve,
    a_damaged_index_is_refused,
    an_interrupted_fetch_is_continued,
    a_damaged_package_is_refused_and_not_kept,
    an_unreachable_mirror_is_named,
    an_outage_after_the_release_file_is_transient,
    a_dependency_that_nothing_satisfies_is_named,
    a_package_that_leaves_its_root_is_refused,
    packages_that_ship_the_same_file_are_refused,
    vendor_archives_in_apt_sources_are_used_only_for_missing_packages,
    a_package_that_the_mirror_has_replaced_is_taken_in_its_new_version,
    every_base_falls_back_to_its_public_archive,
    configured_mirrors_precede_the_hosts_mirror_of_another_release,
    add_on_archives_get_the_public_archive_beneath_them,
    a_forbidden_public_archive_is_not_asked,
    an_outage_is_transient_and_replaces_no_declared_source,
    expired_and_unknown_keys_are_refused_until_they_are_replaced,
    the_built_in_keyrings_have_the_signing_keys_of_every_base,
];

const ROOT_TESTS: &[(&str, Test)] = tests![
    a_packages_step_sees_both_the_distribution_and_a_configured_vendor,
    a_base_is_configured_and_left_clean,
    a_failing_script_is_shown_and_leaves_no_changes,
    a_preinst_script_finds_its_pre_dependencies_configured,
    a_cancelled_build_leaves_nothing_half_made,
    a_dropped_build_ends_its_scripts,
];

fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.first().is_some_and(|arg| arg == "internal") {
        oast_sandbox::monitor_main();
    }
    let runtime = tokio::runtime::Runtime::new()?;
    let bench = Bench::new()?;
    let run = |runner: &mut ScenarioRunner, tests: &[(&str, Test)]| {
        for (name, test) in tests {
            bench.server.clear();
            runtime.block_on(runner.run(name, test(&bench)));
        }
    };
    let mut runner = ScenarioRunner::new(args.into_iter());
    run(&mut runner, TESTS);
    runner.require(bench.idmap.is_some(), "root or the farm's namespace");
    run(&mut runner, ROOT_TESTS);
    Ok(runner.finish()?)
}

async fn a_base_is_resolved_and_then_known_without_asking_again(bench: &Bench) -> Result<()> {
    let (request, context) = (bench.request("ubuntu"), bench.context("resolve"));
    let resolved = oast_debian::resolve_base(&request, &context).await?;
    let find = |name: &str| {
        resolved
            .packages
            .iter()
            .find(|package| package.name == name)
    };
    ensure!(
        find("dbus").is_some_and(|p| p.version == "1.14.10-4ubuntu4.1"),
        "not the update"
    );
    ensure!(
        find("initramfs-tools").is_none() && find("dash").is_some(),
        "{resolved:#?}"
    );
    ensure!(
        bench
            .server
            .asked()
            .iter()
            .all(|path| !path.ends_with(".deb")),
        "fetched packages"
    );
    bench.server.clear();
    let again = oast_debian::resolve_base(&request, &context).await?;
    ensure!(again == resolved, "another answer");
    // That the archive has no `noble-security` is remembered, too.
    let asked = bench.server.asked();
    ensure!(asked.is_empty(), "asked for {asked:?}");
    Ok(())
}

async fn a_changed_release_file_is_refused(bench: &Bench) -> Result<()> {
    bench.publish("changed", Vec::new())?;
    let path = bench.web("changed/dists/noble/InRelease");
    let text = std::fs::read_to_string(&path)?;
    std::fs::write(&path, text.replace("Origin: Test", "Origin: Evil"))?;
    let error =
        oast_debian::resolve_base(&bench.request("changed"), &bench.context("changed")).await;
    let Err(BaseError::Archive(AptArchiveError::Release(ReleaseError::Signature {
        source: SignatureError::Bad { what, .. },
    }))) = &error
    else {
        bail!("{error:?}")
    };
    ensure!(what.ends_with("/changed/dists/noble/InRelease"), "{what}");
    // Text around the signed part must not be believed either.
    std::fs::write(&path, format!("Origin: Evil\n\n{text}"))?;
    let error =
        oast_debian::resolve_base(&bench.request("changed"), &bench.context("changed")).await;
    ensure!(error.is_err(), "believed unsigned text");
    Ok(())
}

async fn a_release_file_of_an_unknown_key_is_refused(bench: &Bench) -> Result<()> {
    let stranger = Signer::new()?;
    let path = bench.path("stranger.gpg");
    stranger.export(path.as_std_path())?;
    let mut request = bench.request("ubuntu");
    if let Some(mirror) = &mut request.mirror {
        mirror.keyring = ArchiveKeyring::Files(vec![path.clone()]);
    }
    let error = oast_debian::resolve_base(&request, &bench.context("stranger"))
        .await
        .unwrap_err();
    let BaseError::Archive(AptArchiveError::Release(ReleaseError::Signature {
        source: SignatureError::Untrusted { keyring, .. },
    })) = &error
    else {
        bail!("{error:?}")
    };
    ensure!(keyring == path.as_str(), "{error}");
    Ok(())
}

async fn an_expired_release_file_is_refused(bench: &Bench) -> Result<()> {
    Publish {
        suite: "noble",
        packages: &system()?,
        signer: &bench.signer,
        date: DATE,
        valid_until: Some("Fri, 02 Jan 2026 00:00:00 UTC"),
        detached: false,
        origin: "Test",
    }
    .write(&bench.web("expired"))?;
    let mut request = bench.request("expired");
    let error = oast_debian::resolve_base(&request, &bench.context("expired"))
        .await
        .unwrap_err();
    ensure!(
        matches!(
            &error,
            BaseError::Archive(AptArchiveError::Release(ReleaseError::Expired { valid_until, .. }))
                if valid_until.starts_with("Fri, 02 Jan")
        ),
        "{error:?}"
    );
    if let Some(mirror) = &mut request.mirror {
        mirror.check_valid_until = false;
    }
    oast_debian::resolve_base(&request, &bench.context("expired")).await?;
    Ok(())
}

async fn armoured_keys_and_detached_signatures_serve(bench: &Bench) -> Result<()> {
    Publish {
        suite: "noble",
        packages: &system()?,
        signer: &bench.signer,
        date: DATE,
        valid_until: None,
        detached: true,
        origin: "Test",
    }
    .write(&bench.web("detached"))?;
    let mut request = bench.request("detached");
    if let Some(mirror) = &mut request.mirror {
        mirror.keyring = ArchiveKeyring::Files(vec![bench.path("key.asc")]);
    }
    oast_debian::resolve_base(&request, &bench.context("detached")).await?;
    if let Some(mirror) = &mut request.mirror {
        mirror.keyring = ArchiveKeyring::Inline(std::fs::read_to_string(bench.path("key.asc"))?);
    }
    oast_debian::resolve_base(&request, &bench.context("detached-inline")).await?;
    Ok(())
}

async fn a_damaged_index_is_refused(bench: &Bench) -> Result<()> {
    bench.publish("index", Vec::new())?;
    let architecture = distribution::native_architecture();
    let folder = bench
        .web("index")
        .join(format!("dists/noble/main/binary-{architecture}"));
    for entry in std::fs::read_dir(folder.join("by-hash/SHA256"))? {
        let path = entry?.path();
        let served = format!("/{}", path.strip_prefix(bench.web(""))?.display());
        bench.server.fault(&served, Fault::Damage);
    }
    let error = oast_debian::resolve_base(&bench.request("index"), &bench.context("index"))
        .await
        .unwrap_err();
    let BaseError::Archive(AptArchiveError::Fetch(FetchError::Mismatch { url, .. })) = &error
    else {
        bail!("{error:?}")
    };
    ensure!(url.contains("/by-hash/SHA256/"), "{url}");
    Ok(())
}

fn kernel_path() -> &'static str {
    "/ubuntu/pool/libc6_2.39-0ubuntu8.deb"
}

async fn an_interrupted_fetch_is_continued(bench: &Bench) -> Result<()> {
    bench
        .server
        .fault(kernel_path(), Fault::TruncateOnce(100_000));
    let context = bench.context("resume");
    let request = bench.request("ubuntu");
    oast_debian::unpack_tools(&request, &context, &["libc6"]).await?;
    let state = bench.server.state.lock().unwrap();
    let ranges: Vec<_> = state
        .requests
        .iter()
        .filter(|(path, _)| path == kernel_path())
        .map(|(_, range)| range.clone())
        .collect();
    ensure!(
        ranges == [None, Some("bytes=100000-".to_owned())],
        "{ranges:?}"
    );
    Ok(())
}

async fn a_damaged_package_is_refused_and_not_kept(bench: &Bench) -> Result<()> {
    bench.server.fault(kernel_path(), Fault::Damage);
    let (request, context) = (bench.request("ubuntu"), bench.context("damage"));
    let error = oast_debian::unpack_tools(&request, &context, &["libc6"])
        .await
        .unwrap_err();
    let BaseError::Fetch(FetchError::Mismatch { url, .. }) = &error else {
        bail!("{error:?}")
    };
    ensure!(url.ends_with(kernel_path()), "{url}");
    bench.server.clear();
    oast_debian::unpack_tools(&request, &context, &["libc6"]).await?;
    // What is stored is hashed again: a damaged store heals.
    let bytes: Vec<_> = walk(context.cache_dir.join("files").as_std_path())?;
    for path in &bytes {
        std::fs::write(path, "damaged")?;
    }
    std::fs::remove_dir_all(context.cache_dir.join("tools"))?;
    oast_debian::unpack_tools(&request, &context, &["libc6"]).await?;
    Ok(())
}

async fn an_unreachable_mirror_is_named(bench: &Bench) -> Result<()> {
    let mut request = bench.request("ubuntu");
    if let Some(mirror) = &mut request.mirror {
        mirror.url = format!("http://{}/ubuntu", oast_daemon::testing::closed_address());
    }
    let error = oast_debian::resolve_base(&request, &bench.context("nobody"))
        .await
        .unwrap_err();
    let BaseError::Archive(AptArchiveError::Release(ReleaseError::Fetch {
        source:
            FetchError::Unreachable {
                url,
                attempts,
                reason,
            },
        ..
    })) = &error
    else {
        bail!("{error:?}")
    };
    ensure!(
        url.ends_with("/dists/noble/InRelease") && *attempts == 2,
        "{error:?}"
    );
    ensure!(reason.to_lowercase().contains("refused"), "{reason}");
    // A server in trouble is asked again, then reported with its answer.
    bench
        .server
        .fault("/ubuntu/dists/noble/InRelease", Fault::Status(503));
    let error = oast_debian::resolve_base(&bench.request("ubuntu"), &bench.context("trouble"))
        .await
        .unwrap_err();
    let asked = bench.server.state.lock().unwrap().requests.len();
    ensure!(
        asked >= 2 && format!("{error:?}").contains("503"),
        "{asked}: {error:?}"
    );
    Ok(())
}

async fn an_outage_after_the_release_file_is_transient(bench: &Bench) -> Result<()> {
    let request = bench.request("ubuntu");
    oast_debian::resolve_base(&request, &bench.context("paths")).await?;
    let asked = bench.server.asked();
    let index = asked.iter().find(|path| path.contains("/binary-"));
    let paths = [index.context("no index was fetched")?, kernel_path()];
    for (number, path) in paths.into_iter().enumerate() {
        for (name, fault, is_transient) in [
            ("busy", Fault::Status(503), true),
            ("updating", Fault::Damage, true),
            ("refused", Fault::Status(403), false),
        ] {
            bench.server.clear();
            bench.server.fault(path, fault);
            let context = bench.context(&format!("{name}-{number}"));
            let unpacked = oast_debian::unpack_tools(&request, &context, &["libc6"]).await;
            let error = unpacked.unwrap_err();
            let advice = SourceAdvice::for_error(&error);
            ensure!(
                advice.is_some_and(|advice| advice.is_transient) == is_transient,
                "{path}: {error:?}"
            );
        }
    }
    Ok(())
}

async fn a_dependency_that_nothing_satisfies_is_named(bench: &Bench) -> Result<()> {
    let mut request = bench.request("ubuntu");
    request.packages = vec!["nginx".to_owned()];
    let error = oast_debian::resolve_base(&request, &bench.context("unknown"))
        .await
        .unwrap_err()
        .to_string();
    ensure!(error.contains("find package nginx"), "{error}");
    let broken = dummy("nginx", "1").field("Depends", "libssl3 (>= 3.0)");
    bench.publish("unsatisfiable", vec![broken])?;
    let mut request = bench.request("unsatisfiable");
    request.packages = vec!["nginx".to_owned()];
    let error = oast_debian::resolve_base(&request, &bench.context("unsatisfiable"))
        .await
        .unwrap_err()
        .to_string();
    ensure!(
        error.contains("install nginx: nothing satisfies `libssl3 (>= 3.0)`"),
        "{error}"
    );
    Ok(())
}

async fn a_package_that_leaves_its_root_is_refused(bench: &Bench) -> Result<()> {
    for (name, path) in [("up", "./usr/../../escaped"), ("absolute", "/escaped")] {
        let evil = Package::new("evil", "1").entry(path, Entry::Raw(b"x".to_vec()));
        bench.publish(name, vec![evil])?;
        let request = bench.request(name);
        let error = oast_debian::unpack_tools(&request, &bench.context(name), &["evil"])
            .await
            .unwrap_err();
        ensure!(
            error.to_string().contains("the package was rejected"),
            "{error:?}"
        );
    }
    ensure!(
        !bench.path("escaped").exists() && !Path::new("/escaped").exists(),
        "it escaped"
    );
    Ok(())
}

/// Keeps what is said of a base.
#[derive(Default)]
struct Notes(std::sync::Mutex<Vec<String>>);

impl BootstrapProgress for Notes {
    fn event(&self, _event: BootstrapEvent) {}

    fn note(&self, text: &str) {
        self.0.lock().unwrap().push(text.to_owned());
    }
}

async fn vendor_archives_in_apt_sources_are_used_only_for_missing_packages(
    bench: &Bench,
) -> Result<()> {
    let publish = |name: &str, origin: &str, packages: &[Package]| {
        Publish {
            suite: "noble",
            packages,
            signer: &bench.signer,
            date: DATE,
            valid_until: None,
            detached: false,
            origin,
        }
        .write(&bench.web(name))
    };
    publish("own", "Ubuntu", &system()?)?;
    publish("private", "Acme", &system()?)?;
    publish(
        "vendor",
        "Vendor",
        &[dummy("dbus", "99"), dummy("agent", "1")],
    )?;
    let url = |name: &str| format!("{}/{name}", bench.server.url);
    let asked = async |name: &str, archives: &[&str], named: &[&str], packages: &[&str]| {
        let apt = bench.path(&format!("{name}-apt"));
        std::fs::create_dir_all(&apt)?;
        // The vendor's key is a file of its own.
        let line = |archive: &&str| {
            let key = if *archive == "vendor" {
                "key.asc"
            } else {
                "key.gpg"
            };
            format!(
                "deb [signed-by={}] {} noble main\n",
                bench.path(key),
                url(archive)
            )
        };
        std::fs::write(
            apt.join("sources.list"),
            archives.iter().map(line).collect::<String>(),
        )?;
        let notes = Arc::new(Notes::default());
        let mut context = bench.context(name);
        context.archives.apt_root = apt;
        context.progress = notes.clone();
        context.archives.mirrors = named
            .iter()
            .map(|archive| ArchiveMirror {
                url: url(archive),
                suites: vec!["noble".to_owned()],
                components: vec!["main".to_owned()],
                keyring: ArchiveKeyring::Files(vec![bench.path("key.asc")]),
                check_valid_until: true,
            })
            .collect();
        let mut request = bench.request("none");
        request.mirror = None;
        request.packages = packages.iter().map(|name| (*name).to_owned()).collect();
        let resolved = oast_debian::resolve_base(&request, &context).await?;
        for name in packages {
            let mut planned = resolved.packages.iter();
            ensure!(planned.any(|package| package.name == *name), "no {name}");
        }
        let dbus = resolved
            .packages
            .iter()
            .find(|package| package.name == "dbus");
        let version = dbus.context("no dbus")?.version.clone();
        let notes = notes.0.lock().unwrap().join("\n");
        Ok::<_, anyhow::Error>((version, notes))
    };
    for (name, own) in [("distribution", "own"), ("mirror", "private")] {
        let (version, notes) = asked(name, &["vendor", own], &[], &[]).await?;
        ensure!(
            version != "99",
            "{name}: the vendor's package is in the base"
        );
        ensure!(
            notes.contains(&url("***"))
                && notes.contains("are not used: they are from Vendor")
                && notes.matches(&url("")).count() == 1,
            "{name}: {notes}"
        );
    }
    let (_, notes) = asked("needed", &["vendor", "own"], &[], &["agent"]).await?;
    let warning = format!("warning: using the vendor archive {}", url("***"));
    let is_explained = notes.contains(&warning) && notes.contains("[[bake.mirrors]]");
    ensure!(is_explained && !notes.contains("are not used"), "{notes}");
    let unknown = asked("unknown", &["vendor", "own"], &[], &["nowhere"]).await;
    let error = format!("{:#}", unknown.unwrap_err());
    ensure!(error.contains("find package nowhere"), "{error}");

    // One that is down stops nobody who does not need it.
    bench
        .server
        .fault("/vendor/dists/noble/InRelease", Fault::Status(500));
    let (_, notes) = asked("down", &["own", "vendor"], &[], &[]).await?;
    ensure!(notes.contains("the server responded with 500"), "{notes}");
    bench.server.clear();

    let (version, notes) = asked("named", &["own"], &["vendor"], &["agent"]).await?;
    ensure!(version == "99" && notes.is_empty(), "{version}: {notes}");
    let (version, _) = asked("both", &[], &["own", "vendor"], &["agent"]).await?;
    ensure!(version == "99", "{version}");
    Ok(())
}

async fn a_package_that_the_mirror_has_replaced_is_taken_in_its_new_version(
    bench: &Bench,
) -> Result<()> {
    let (request, context) = (bench.request("moving"), bench.context("moving"));
    // Its name has a sign that servers take for a blank.
    let tool = |version: &str| dummy("tool", version);
    bench.publish("moving", vec![tool("1.0+b1")])?;
    oast_debian::resolve_base(&request, &context).await?;
    std::fs::remove_file(bench.web("moving/pool/tool_1.0+b1.deb"))?;
    bench.publish("moving", vec![tool("1.0+b2")])?;
    oast_debian::unpack_tools(&request, &context, &["tool"]).await?;
    let asked = bench.server.asked();
    ensure!(
        asked.contains("/moving/pool/tool_1.0%2bb1.deb"),
        "{asked:?}"
    );
    ensure!(
        asked.contains("/moving/pool/tool_1.0%2bb2.deb"),
        "{asked:?}"
    );
    Ok(())
}

async fn packages_that_ship_the_same_file_are_refused(bench: &Bench) -> Result<()> {
    let file = "usr/share/both";
    bench.publish(
        "both",
        vec![
            Package::new("one", "1").file(file, "one"),
            Package::new("two", "1").file(file, "two"),
            Package::new("three", "1")
                .field("Replaces", "one (<< 2)")
                .file(file, "three"),
        ],
    )?;
    let (request, context) = (bench.request("both"), bench.context("both"));
    let error = oast_debian::unpack_tools(&request, &context, &["one", "two"])
        .await
        .unwrap_err();
    ensure!(
        error.to_string().contains("neither replaces the other"),
        "{error:?}"
    );
    for names in [["one", "three"], ["three", "one"]] {
        let folder = oast_debian::unpack_tools(&request, &context, &names).await?;
        ensure!(
            std::fs::read_to_string(folder.join(file))? == "three",
            "the wrong one won"
        );
    }
    Ok(())
}

async fn a_base_is_configured_and_left_clean(bench: &Bench) -> Result<()> {
    let request = bench.request("ubuntu");
    let built = bench.build(&request, "whole").await?;
    let read = |path: &str| -> Result<String> {
        std::fs::read_to_string(built.at(path)).with_context(|| path.to_owned())
    };
    let status = read("var/lib/dpkg/status")?;
    ensure!(!status.contains("unpacked"), "{status}");
    ensure!(
        status.contains("Package: oast-initramfs\n"),
        "no stand-in for the ramdisk maker"
    );
    ensure!(status.contains("Conffiles:\n /etc/issue "), "{status}");
    ensure!(
        read("etc/passwd")?.starts_with("root:"),
        "the preinst did not run"
    );
    ensure!(
        read("boot/postinst-ran")? == "made\n",
        "the postinst did not run"
    );
    ensure!(
        read("etc/machine-id")?.is_empty(),
        "the machine already has an identity"
    );
    ensure!(
        read("etc/apt/sources.list.d/ubuntu.sources")?.contains("noble-security"),
        "sources"
    );
    let lists: Vec<_> = walk(built.at("var/lib/apt/lists").as_std_path())?
        .iter()
        .filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()))
        .collect();
    let architecture = distribution::native_architecture();
    for name in [
        "archive.ubuntu.com_ubuntu_dists_noble_InRelease".to_owned(),
        format!("archive.ubuntu.com_ubuntu_dists_noble_main_binary-{architecture}_Packages.zst"),
    ] {
        ensure!(lists.contains(&name), "{lists:?}");
    }
    for gone in [
        "usr/sbin/policy-rc.d",
        "var/lib/dpkg/status-old",
        "var/log/dpkg.log",
    ] {
        ensure!(!built.at(gone).exists(), "{gone} was left behind");
    }
    // The merged root holds what was shipped as /bin and /lib64, and links keep their meaning.
    ensure!(
        std::fs::read_link(built.at("bin"))? == Path::new("usr/bin"),
        "/bin"
    );
    let (first, second) = (
        built.at("usr/bin/first").metadata()?,
        built.at("usr/bin/second").metadata()?,
    );
    ensure!(
        first.ino() == second.ino() && first.mode() & 0o7777 == 0o4755,
        "{first:?}"
    );
    ensure!(
        built.at("tmp").metadata()?.mode() & 0o7777 == 0o1777,
        "/tmp"
    );
    let host_base = bench.context("whole").host_base;
    let unpacked = walk(built.base.root.as_std_path())?;
    for path in unpacked.iter().chain(&walk(built.upper.as_std_path())?) {
        let owner = path.symlink_metadata()?.uid();
        ensure!(
            owner >= host_base && owner - host_base < 65_536,
            "{} is {owner}'s",
            path.display()
        );
    }
    // A second base from the same cache asks for no package.
    bench.server.clear();
    let context = bench.context("whole");
    let again = oast_debian::unpack(&request, &context, &bench.path("whole-again.root")).await?;
    ensure!(again.resolved == built.base.resolved, "another answer");
    let asked = bench.server.asked();
    ensure!(
        asked.iter().all(|path| path.contains("noble-security")),
        "asked for {asked:?}"
    );
    Ok(())
}

async fn a_failing_script_is_shown_and_leaves_no_changes(bench: &Bench) -> Result<()> {
    let broken = dummy("broken", "1").script("postinst", "#!/bin/sh\necho out of luck\nexit 3\n");
    bench.publish("failing", vec![broken])?;
    let mut request = bench.request("failing");
    request.packages = vec!["broken".to_owned()];
    let built = bench.build(&request, "failing").await;
    let error = built.err().context("it was configured")?.to_string();
    ensure!(
        error.contains("out of luck") && error.contains("broken"),
        "{error}"
    );
    ensure!(
        !bench.path("failing.changes").exists(),
        "half of the changes were left"
    );
    Ok(())
}

async fn a_preinst_script_finds_its_pre_dependencies_configured(bench: &Bench) -> Result<()> {
    let packages = vec![
        dummy("users", "1").script("postinst", "#!/bin/sh\necho once >> /etc/users\n"),
        dummy("server", "1")
            .field("Pre-Depends", "users")
            .script("preinst", "#!/bin/sh\ncat /etc/users > /etc/seen\n"),
        dummy("broken", "1").script("preinst", "#!/bin/sh\necho out of luck\nexit 3\n"),
    ];
    bench.publish("ordered", packages)?;
    let mut request = bench.request("ordered");
    request.packages = vec!["server".to_owned()];
    let built = bench.build(&request, "ordered").await?;
    for path in ["etc/seen", "etc/users"] {
        ensure!(
            std::fs::read_to_string(built.at(path))? == "once\n",
            "{path}"
        );
    }
    request.packages = vec!["broken".to_owned()];
    let built = bench.build(&request, "ordered-broken").await;
    let error = built.err().context("it was configured")?.to_string();
    ensure!(
        error.contains("of broken exited with status 3") && error.ends_with("out of luck"),
        "{error}"
    );
    Ok(())
}

/// Every file below a folder.
fn walk(folder: &Path) -> Result<Vec<std::path::PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.symlink_metadata()?.is_dir() {
            found.extend(walk(&path)?);
        } else {
            found.push(path);
        }
    }
    Ok(found)
}
