//! The client on other systems: the one for Windows runs under Wine, and the one for macOS is
//! type-checked.

mod wine;

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use oast_tests::cli::Cli;
use oast_tests::documents::TEAM;
use oast_tests::farm::{Farm, Plan};
use oast_tests::git::Copy;
use oast_tests::ports::Ports;
use oast_tests::small::{self, Small};
use oast_tests::wait::{LONG, seen, until_blocking};
use oast_tests::{http, need};

use self::wine::WindowsMachine;
use crate::clients::sign_in::{Own, line, node};
use crate::clients::{programs, run};

const TEMPLATE: &str = "source \"azure-chroot\" \"a\" {\n  source = \"Debian:debian-12:12:latest\"\n}\nbuild {\n  sources = [\"azure-chroot.a\"]\n}\n";

fn target_folder() -> Result<PathBuf> {
    Ok(need::cache().parent().context("a parent")?.to_owned())
}

/// A command in the workspace. Build scripts watch the variables that describe this test's package,
/// and would run again if they saw them.
fn build_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars() {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command.current_dir(need::workspace());
    command
}

#[test]
fn the_client_type_checks_for_macos() -> Result<()> {
    let Some(rust) = programs("OAST_CROSS_RUST", "the_client_type_checks_for_macos") else {
        return Ok(());
    };
    let mut cargo = build_command(&rust.join("cargo"));
    cargo.args([
        "check",
        "--locked",
        "--ignore-rust-version",
        "--package",
        "oast-client",
    ]);
    cargo.args(["--target", "aarch64-apple-darwin", "--target-dir"]);
    cargo.arg(target_folder()?.join("macos-check"));
    cargo.env("RUSTC", rust.join("rustc"));
    // The C code of dependencies needs Apple's SDK, and a check links nothing.
    let no_compiler = need::workspace().join("tests/tests/platforms/no-compiler.sh");
    cargo.env("CC_aarch64_apple_darwin", no_compiler);
    cargo.env("AR_aarch64_apple_darwin", "ar");
    run(&mut cargo).map(drop)
}

#[test]
fn on_windows_generated_files_have_slashes_and_host_commands_need_linux() -> Result<()> {
    let Some(windows) = WindowsMachine::install("on_windows_generated_files_have_slashes")? else {
        return Ok(());
    };
    let copy = Copy::new()?;
    copy.commit("A template", &[("images/web.pkr.hcl", TEMPLATE)])?;
    let cli = windows.cli().at(copy.folder());
    for command in [
        "quickstart",
        "doctor",
        "coordinator",
        "local-cloud",
        "ship --config c",
        "worker",
        "worker join --coordinator 127.0.0.1:1 --ca-hash h",
        "fleet disown g/s --azure w",
        "operator backup list d",
        "operator snapshot inspect f",
        "operator token recover",
    ] {
        let words: Vec<&str> = command.split(' ').collect();
        cli.run(&words)?.failed(64, &["needs Linux"])?;
    }
    cli.good(&[
        "init",
        "--team",
        "demo",
        "--from-packer",
        r".\images\web.pkr.hcl",
    ])?;
    cli.good(&["operator", "pki", "init", "--name", "acme"])?;
    cli.good(&[
        "operator",
        "pki",
        "issue",
        "member",
        "m1",
        "--host",
        "127.0.0.1",
        "--out",
        "m1",
    ])?;
    for (file, path) in [
        ("oast.yaml", "images/web.pkr.hcl"),
        ("m1/coordinator.toml", "/etc/oast/member/peer.token"),
    ] {
        let text = fs::read_to_string(copy.folder().join(file))?;
        ensure!(text.contains(path), "{text}");
    }
    cli.good(&["validate"]).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_on_windows_signs_in_deploys_and_rolls_back() -> Result<()> {
    let test = "a_user_on_windows_signs_in_deploys_and_rolls_back";
    let (Some(oast), Some(tools)) = (need::oast(test), programs("OAST_TOOLS", test)) else {
        return Ok(());
    };
    let Some(windows) = WindowsMachine::install(test)? else {
        return Ok(());
    };
    let ports = Ports::block()?;
    let secret = tempfile::NamedTempFile::new()?;
    fs::write(secret.path(), "between us\n")?;
    let config = format!(
        "sign_in = {{ issuer = 'http://127.0.0.1:{}', client_id = 'oast', client_secret_file = '{}', scopes = ['openid', 'email', 'groups'] }}\n",
        ports.base(),
        secret.path().display()
    );
    let plan = Plan::new(&oast)
        .members(1)
        .tls("30d")
        .member_extra(&config)
        .cloud();
    let farm = plan
        .worker(&["source", "bake", "test", "publish", "batch"])
        .start()
        .await?;
    farm.apply(&format!(
        "{TEAM}  members: [{{ group: web, role: admin }}]\n"
    ))
    .await?;
    let modules = tools.parent().context("the folder of npm's packages")?;
    sign_in(&windows, &farm, &ports.base().to_string(), modules)?;
    let copy = Copy::new()?;
    let cli = windows.cli().at(copy.folder());
    farm.explain(deploy_and_roll_back(&cli, &farm, &copy).await)?;
    farm.explain(read_disks(&cli, &farm, &copy))?;
    connect_with_tls(&windows, &farm)?;
    type_a_secret(&windows, &farm)?;
    cli.good(&["logout"])?;
    farm.finish().await
}

/// Signs in through the default browser, with a provider on `port`.
fn sign_in(windows: &WindowsMachine, farm: &Farm, port: &str, modules: &Path) -> Result<()> {
    let (address, log) = (farm.address(1), farm.folder().join("provider.log"));
    let back = format!("http://{address}/sign-in/callback");
    let mut provider = node("provider.mjs", &[port, &back], modules);
    provider
        .stdout(fs::File::create(&log)?)
        .stderr(Stdio::null());
    let _provider = Own(provider.spawn()?);
    line(&log, "provider ready")?;

    let mut login = Own(windows
        .cli()
        .command(&["login", "--addr", &address])
        .spawn()?);
    let issuer = format!("http://127.0.0.1:{port}");
    let start = line(&windows.opened_pages(), &issuer)?;
    let page = run(&mut node("person.mjs", &[&start, &issuer], modules))?;
    let link = page.split('"').find_map(|part| {
        part.strip_prefix("http://")
            .filter(|link| link.contains("/signed-in"))
    });
    let link = link.with_context(|| page.clone())?.replace("&amp;", "&");
    let (host, path) = link.split_at(link.find('/').context("a path")?);
    ensure!(http::get(host, path)?.body.contains("Signed in as ann"));
    let status = until_blocking("the end of `oast login`", LONG, || {
        Ok(seen(login.0.try_wait()?, "still running"))
    })?;
    ensure!(status.success());
    ensure!(windows.read_app_data("oast/config.toml")?.contains("token"));
    ensure!(windows.cli().good(&["whoami"])?.contains("ann@example.com"));
    Ok(())
}

async fn deploy_and_roll_back(cli: &Cli, farm: &Farm, copy: &Copy) -> Result<()> {
    let folder = copy.folder();
    cli.good(&["init", "--name", "web"])?;
    cli.good(&["validate"])?;
    // The generated pipeline would download Debian, so one with a small base runs instead.
    Small::make()?.lay_out(folder)?;
    fs::write(folder.join("grüße.sh"), "#!/bin/sh\necho hi\n")?;
    fs::set_permissions(folder.join("grüße.sh"), fs::Permissions::from_mode(0o755))?;
    symlink("grüße.sh", folder.join("link"))?;
    let pipeline = small::pipeline(
        "demo",
        "web",
        "",
        "rollout: [{ fleet: web, strategy: { soak: 100ms } }]\n",
    );
    let fleet = small::fleet("demo", "web", "web", &farm.fleet_address(), 2);
    copy.commit(
        "Deploy",
        &[
            ("ci/web.yaml", &pipeline),
            ("ci/fleet.yaml", &fleet),
            (small::VERSION, "one\n"),
        ],
    )?;
    cli.good(&["apply", "-f", r"ci\fleet.yaml", "--yes"])?;
    fs::write(folder.join("new.txt"), "not\ncommitted\n")?;
    let on_linux = farm.cli().limit(LONG).at(folder);
    on_linux.good(&["run", "-f", "ci/web.yaml"])?;

    check_out_as_on_windows(copy)?;
    fs::write(folder.join("new.txt"), "not\r\ncommitted\r\n")?;
    cli.good(&["run", "-f", r".\ci\web.yaml"])?;
    ensure!(
        count_uploaded_trees(farm)? == 1,
        "the systems' trees differ"
    );
    let before = newest_version(cli)?;
    farm.all_run("web", &before).await?;

    fs::write(folder.join(small::VERSION), "two\r\n")?;
    let id = cli.good(&["run", "-f", "ci/web.yaml", "--detach", "-o", "name"])?;
    ensure!(count_uploaded_trees(farm)? == 2);
    let log = cli.good(&["logs", "--follow", id.trim()])?;
    ensure!(log.contains("copy version"), "{log}");
    farm.all_run("web", &newest_version(cli)?).await?;
    ensure!(http::get(&farm.fleet_address(), "/")?.body == "two\n");

    cli.good(&["rollout", "rollback", "web", "--yes"])?;
    farm.all_run("web", &before).await?;
    ensure!(http::get(&farm.fleet_address(), "/")?.body == "one\n");
    Ok(())
}

fn newest_version(cli: &Cli) -> Result<String> {
    let name = cli.good(&["image", "show", "web", "-o", "name"])?;
    Ok(name.trim().to_owned())
}

/// The store has an entry for each digest that was uploaded.
fn count_uploaded_trees(farm: &Farm) -> Result<usize> {
    Ok(fs::read_dir(farm.folder().join("store/uploads"))?.count())
}

/// Gives the files CRLF, makes the link a plain file, and drops the executable bit.
fn check_out_as_on_windows(copy: &Copy) -> Result<()> {
    copy.git(&["rm", "-rq", "."])?;
    copy.git(&[
        "-c",
        "core.autocrlf=true",
        "-c",
        "core.symlinks=false",
        "reset",
        "--hard",
    ])?;
    let script = copy.folder().join("grüße.sh");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o644))?;
    ensure!(fs::read(script)?.ends_with(b"\r\n") && !copy.folder().join("link").is_symlink());
    Ok(())
}

/// Both systems export and compare disks alike.
fn read_disks(cli: &Cli, farm: &Farm, copy: &Copy) -> Result<()> {
    let on_linux = farm.cli().env("OAST_TEAM", "demo").at(copy.folder());
    for format in ["tar", "qcow2", "raw"] {
        let export = |cli: &Cli| -> Result<Vec<u8>> {
            cli.good(&[
                "image", "export", "web:1", "--format", format, "--force", "-f", "ci/disk",
            ])?;
            Ok(fs::read(copy.folder().join("ci/disk"))?)
        };
        ensure!(export(&on_linux)? == export(cli)?, "{format}");
    }
    let changes = cli.good(&["image", "diff", r"ci\disk", "web"])?;
    ensure!(changes.contains("/srv/version"), "{changes}");
    Ok(())
}

/// In this farm only the internal port speaks TLS. Its refusal comes after the handshake.
fn connect_with_tls(windows: &WindowsMachine, farm: &Farm) -> Result<()> {
    let address = format!("https://{}", farm.farm_ports()[0]);
    let cli = windows.cli().env("OAST_ADDR", &address).at(farm.folder());
    let refusal = ["this is the internal port"];
    let untrusted = cli.run(&["whoami"])?;
    ensure!(untrusted.said().contains("--ca FILE"), "{untrusted:?}");
    cli.run(&["whoami", "--ca", r"pki\ca.pem"])?
        .failed(4, &refusal)?;
    windows.trust(&farm.folder().join("pki/ca.pem"))?;
    cli.run(&["whoami"])?.failed(4, &refusal)
}

/// The console does not show a secret while it is typed.
fn type_a_secret(windows: &WindowsMachine, farm: &Farm) -> Result<()> {
    let screen = farm.folder().join("screen");
    let mut console = windows.in_console("oast secret set password --team demo");
    let mut console = Own(console
        .stdin(Stdio::piped())
        .stdout(fs::File::create(&screen)?)
        .spawn()?);
    line(&screen, "(hidden)")?;
    console
        .0
        .stdin
        .as_ref()
        .context("a pipe")?
        .write_all(b"sesame\r")?;
    let status = until_blocking("the end of `oast secret set`", LONG, || {
        Ok(seen(console.0.try_wait()?, "still running"))
    })?;
    let shown = fs::read_to_string(screen)?;
    ensure!(status.success() && !shown.contains("sesame"), "{shown:?}");
    Ok(())
}
