//! Builds `oast-guest` statically, with a nested cargo.
//!
//! The daemon runs in images whose C library may be older than the build host's, or another one.
//! Static linking is a flag for every crate of a build, so it needs a build of its own.

#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    reason = "a build script speaks to cargo through its output and environment"
)]

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::{env, fs};

/// The path of a static `oast-guest` to use instead of building one.
const OVERRIDE: &str = "OAST_GUEST_BINARY";
/// What the daemon is built from, relative to the workspace.
const INPUTS: [&str; 4] = [
    "crates/guest",
    "crates/guest-protocol",
    "Cargo.toml",
    "Cargo.lock",
];

/// Variables that describe the outer build. ring's build script runs again when one of them
/// changes, and everything above it is then compiled again.
const OUTER_VARIABLES: [&str; 7] = [
    "DEBUG",
    "HOST",
    "NUM_JOBS",
    "OPT_LEVEL",
    "OUT_DIR",
    "PROFILE",
    "TARGET",
];
const OUTER_PREFIXES: [&str; 4] = [
    "CARGO_CFG_",
    "CARGO_MANIFEST_",
    "CARGO_PKG_",
    "CARGO_PROFILE_",
];

fn main() -> ExitCode {
    match provide_guest_binary() {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("{message}");
            ExitCode::FAILURE
        }
    }
}

fn cargo_env_var(name: &str) -> String {
    env::var(name).expect("cargo sets it for build scripts")
}

fn provide_guest_binary() -> Result<(), String> {
    println!("cargo:rerun-if-env-changed={OVERRIDE}");
    let crate_dir = PathBuf::from(cargo_env_var("CARGO_MANIFEST_DIR"));
    let workspace = crate_dir.ancestors().nth(2).expect("it is in crates/");
    let out = PathBuf::from(cargo_env_var("OUT_DIR"));
    let path = match env::var_os(OVERRIDE).filter(|path| !path.is_empty()) {
        Some(path) => {
            let path = workspace.join(path);
            println!("cargo:rerun-if-changed={}", path.display());
            path
        }
        None => build_guest_binary(workspace, &out)?,
    };
    let name = path.display();
    let program = fs::read(&path).map_err(|error| format!("failed to read {name}: {error}"))?;
    let architecture = static_architecture(&program)
        .ok_or_else(|| format!("{name} is not a static Linux program for x86_64 or aarch64"))?;
    println!("cargo:rustc-env=OAST_GUEST_ARCHITECTURE={architecture}");
    fs::write(out.join("oast-guest"), program)
        .map_err(|error| format!("failed to copy {name}: {error}"))
}

fn build_guest_binary(workspace: &Path, out: &Path) -> Result<PathBuf, String> {
    for input in INPUTS {
        println!("cargo:rerun-if-changed=../../{input}");
    }
    // `out` is TARGET/PROFILE/build/PACKAGE/HASH/out. All profiles and clippy share TARGET/guest.
    let directory = out.ancestors().nth(5).unwrap_or(out).join("guest");
    let target = cargo_env_var("TARGET");
    let mut cargo = Command::new(cargo_env_var("CARGO"));
    cargo.current_dir(workspace);
    let (profile, folder) = match cargo_env_var("PROFILE").as_str() {
        "release" => ("guest", "guest"),
        _ => ("dev", "debug"),
    };
    cargo.args(["build", "--locked", "--package=oast-guest"]);
    cargo.args(["--profile", profile]);
    // With a target, the flags do not apply to build scripts and macros, which cannot be static.
    cargo
        .arg(format!("--target={target}"))
        .arg("--target-dir")
        .arg(&directory);
    cargo.env("CARGO_BUILD_BUILD_DIR", &directory);
    cargo.env("CARGO_ENCODED_RUSTFLAGS", rustc_flags().join("\x1f"));
    // The outer build's linter and settings must not change the daemon, or cause another build.
    cargo
        .env("RUSTC_WORKSPACE_WRAPPER", "")
        .env("CARGO_INCREMENTAL", "0");
    cargo.env("CARGO_RESOLVER_FEATURE_UNIFICATION", "selected");
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        let has_prefix = OUTER_PREFIXES.iter().any(|prefix| text.starts_with(prefix));
        if has_prefix || OUTER_VARIABLES.contains(&&*text) {
            cargo.env_remove(name);
        }
    }
    let output = cargo
        .output()
        .map_err(|error| format!("failed to run cargo: {error}"))?;
    if output.status.success() {
        return Ok(directory.join(target).join(folder).join("oast-guest"));
    }
    let log = String::from_utf8_lossy(&output.stderr);
    let lacks_library = [
        "cannot find -l",
        "unable to find library -l",
        "static library `c`",
    ];
    let advice = if lacks_library.iter().any(|words| log.contains(words)) {
        format!(
            "The guest daemon is linked statically, and this machine has no static C library \
             (libc.a).\nInstall it: `libc6-dev` on Debian and Ubuntu, `glibc-static` on Fedora \
             and RHEL.\nOr set {OVERRIDE} to a static `oast-guest` built from the same commit."
        )
    } else {
        "Failed to build the guest daemon; see the output above.".to_owned()
    };
    Err(format!("{log}\n{advice}"))
}

fn rustc_flags() -> Vec<String> {
    let mut flags = [
        "-Ctarget-feature=+crt-static",
        "-Cpanic=abort",
        "-Cstrip=symbols",
    ]
    .map(str::to_owned)
    .to_vec();
    // Panic messages contain source paths, and images must not name the build host's directories.
    if let Ok(home) = env::var("CARGO_HOME") {
        flags.push(format!("--remap-path-prefix={home}=cargo"));
    }
    flags
}

/// Returns the architecture of a 64-bit ELF program that names no interpreter.
fn static_architecture(program: &[u8]) -> Option<&'static str> {
    const INTERPRETER: usize = 3;
    let number = |at: usize, size: usize| {
        let bytes = program.get(at..at.checked_add(size)?)?.iter().rev();
        Some(bytes.fold(0, |number, byte| number << 8 | usize::from(*byte)))
    };
    program.starts_with(b"\x7fELF\x02\x01").then_some(())?;
    let (headers, size, count) = (number(32, 8)?, number(54, 2)?, number(56, 2)?);
    for index in 0..count {
        (number(headers.checked_add(index * size)?, 4)? != INTERPRETER).then_some(())?;
    }
    match number(18, 2)? {
        62 => Some("x86_64"),
        183 => Some("aarch64"),
        _ => None,
    }
}
