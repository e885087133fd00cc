//! Sets the binary's linker options.

#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    reason = "a build script speaks to cargo through its output and environment"
)]

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    fold_identical_code();
}

/// Shrinks the binary with the toolchain's linker: identical code folding saves a megabyte.
///
/// Two other options save more, but must stay off. Packed relative relocations need glibc 2.36,
/// which Ubuntu 22.04 lacks. Folding identical data breaks mimalloc, which compares the addresses of
/// equal constants.
fn fold_identical_code() {
    let is = |name: &str, value: &str| std::env::var(name).is_ok_and(|found| found == value);
    // On this target rustc links with LLD. A user-chosen linker may not support the option.
    let brings_its_own = is("CARGO_CFG_TARGET_ARCH", "x86_64")
        && is("CARGO_CFG_TARGET_OS", "linux")
        && is("CARGO_CFG_TARGET_ENV", "gnu");
    let chosen = std::env::var_os("RUSTC_LINKER").is_some()
        || std::env::var("CARGO_ENCODED_RUSTFLAGS").is_ok_and(|flags| flags.contains("link"));
    if brings_its_own && !chosen && is("PROFILE", "release") {
        println!("cargo:rustc-link-arg-bins=-Wl,--icf=all");
    }
}
