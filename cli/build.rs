//! Sets the binary's linker options.

#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    reason = "a build script speaks to cargo through its output and environment"
)]

#[path = "build/glibc.rs"]
mod glibc;

use std::env;
use std::path::Path;

/// The glibc of Ubuntu 22.04, the oldest supported host. `cargo xtask dist` checks the result.
const OLDEST_GLIBC: glibc::GlibcVersion = (2, 35);

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    fold_identical_code();
    link_for_oldest_glibc();
}

fn is(name: &str, value: &str) -> bool {
    env::var(name).is_ok_and(|found| found == value)
}

/// Does nothing if the binary is not linked with this host's shared glibc.
fn link_for_oldest_glibc() {
    let value = |name: &str| env::var(name).unwrap_or_default();
    let is_native = is("TARGET", &value("HOST")) && env::var_os("RUSTC_LINKER").is_none();
    let is_known =
        is("HOST", "x86_64-unknown-linux-gnu") || is("HOST", "aarch64-unknown-linux-gnu");
    if !is_native || !is_known || value("CARGO_CFG_TARGET_FEATURE").contains("crt-static") {
        return;
    }
    match glibc::link_arguments(OLDEST_GLIBC, Path::new(&value("OUT_DIR"))) {
        Ok(arguments) => {
            for argument in arguments {
                println!("cargo:rustc-link-arg-bins={argument}");
            }
        }
        Err(error) => println!("cargo:warning=oast may not start on older systems: {error}"),
    }
}

/// Shrinks the binary with the toolchain's linker: identical code folding saves a megabyte.
///
/// Two other options save more, but must stay off. Packed relative relocations need glibc 2.36,
/// which Ubuntu 22.04 lacks. Folding identical data breaks mimalloc, which compares the addresses of
/// equal constants.
fn fold_identical_code() {
    // On this target rustc links with LLD. A user-chosen linker may not support the option.
    let brings_its_own = is("CARGO_CFG_TARGET_ARCH", "x86_64")
        && is("CARGO_CFG_TARGET_OS", "linux")
        && is("CARGO_CFG_TARGET_ENV", "gnu");
    let chosen = env::var_os("RUSTC_LINKER").is_some()
        || env::var("CARGO_ENCODED_RUSTFLAGS").is_ok_and(|flags| flags.contains("link"));
    if brings_its_own && !chosen && is("PROFILE", "release") {
        println!("cargo:rustc-link-arg-bins=-Wl,--icf=all");
    }
}
