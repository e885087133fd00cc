//! Microsoft's own Python client, `azure-mgmt-compute`, judges the simulator.
//!
//! Each test serves a fresh cloud at 600 times the speed and runs one script of `tests/sdk/`
//! against it. The script drives the client and its pollers, and at the end every answer that the
//! cloud gave must be within the published contract. `cargo xtask test --full azure-sim`
//! installs the client and says where in `OAST_AZURE_SDK`; without it the tests are skipped.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use oast_azure_sim::serve::{Sim, Tls, serve};
use oast_azure_sim::time::Pace;
use oast_azure_sim::world::Settings;

/// The environment's `bin` folder, or a skipped test.
fn sdk(variable: &str) -> Option<PathBuf> {
    if let Some(bin) = std::env::var_os(variable) {
        return Some(PathBuf::from(bin));
    }
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    let line = format!("{test} needs the Python client ({variable})\n");
    eprint!("SKIPPED: {line}");
    if let Some(log) = std::env::var_os("OAST_SKIP_LOG") {
        let file = std::fs::File::options().create(true).append(true).open(log);
        file.and_then(|mut file| file.write_all(line.as_bytes()))
            .expect("the skip is recorded");
    }
    None
}

fn judged(script: &str, https: bool) {
    judged_by("OAST_AZURE_SDK", script, https);
}

fn judged_by(variable: &str, script: &str, https: bool) {
    let Some(bin) = sdk(variable) else {
        return;
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let settings = Settings {
        pace: Pace::Scaled(600),
        ..Settings::default()
    };
    let sim = Sim::new(settings);
    let anywhere = SocketAddr::from(([127, 0, 0, 1], 0));
    let folder = tempfile::tempdir().expect("a folder");
    let mut python = Command::new(bin.join("python"));
    let tls = https.then(|| Tls::new().expect("keys"));
    if let Some(tls) = &tls {
        let file = tls.write_authority(folder.path()).expect("a file");
        python.env("SIM_CA", file);
    }
    let address = runtime
        .block_on(serve(sim.clone(), anywhere, tls))
        .expect("a port");
    let url = match https {
        true => format!("https://localhost:{}", address.port()),
        false => format!("http://{address}"),
    };
    let place = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/sdk");
    let ended = python
        .arg(place.join(script))
        .env("SIM_URL", url)
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .output()
        .expect("python runs");
    let said = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.success(), "{script}: {said}");
    let world = sim.world();
    assert_eq!(world.violations(), Vec::<String>::new());
}

#[test]
fn disks_and_snapshots_match_the_python_sdk() {
    judged("disks.py", false);
}

#[test]
fn disks_and_snapshots_match_the_python_sdk_over_tls() {
    judged("disks.py", true);
}

#[test]
fn galleries_and_versions_match_the_python_sdk() {
    judged("galleries.py", false);
}

#[test]
fn vms_and_images_match_the_python_sdk() {
    judged("machines.py", false);
}

#[test]
fn vault_secrets_match_the_python_sdk() {
    judged("vault_secrets.py", true);
}

#[test]
fn scale_sets_and_rolling_upgrades_match_the_python_sdk() {
    judged("sets.py", false);
}

#[test]
fn options_plans_and_policies_match_the_python_sdk() {
    judged("options.py", true);
}

#[test]
fn pools_and_admin_states_match_the_python_sdk() {
    judged("pools.py", true);
}

#[test]
fn vms_of_newer_api_versions_match_the_python_sdk() {
    judged_by("OAST_AZURE_SDK_RECENT", "recent.py", true);
}
