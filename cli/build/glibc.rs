//! Links a program so that it starts with an older glibc than the build host's.
//!
//! The linker binds each function to its newest version, and the loader refuses a program that names
//! a version which it lacks. glibc keeps the older versions, so calls are redirected to those. A
//! static glibc would be simpler, but cannot use the host's modules for users and host names.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

/// The major and minor number.
pub type GlibcVersion = (u32, u32);

/// The standard library uses these only where they exist, but the loader demands their version.
const OPTIONAL: [&str; 2] = ["pidfd_getpid", "pidfd_spawnp"];
/// New headers put this before `strtol` and its relatives, which then also read `0b101`.
const C23_PREFIX: &str = "__isoc23_";

/// The arguments for `cc` that keep a program within `limit`. One of them is a file in `folder`.
pub fn link_arguments(limit: GlibcVersion, folder: &Path) -> io::Result<Vec<String>> {
    let mut symbols = String::new();
    for library in ["libc.so.6", "libm.so.6"] {
        let path = output_of("cc", &[&format!("-print-file-name={library}")])?;
        symbols += &output_of("nm", &["--dynamic", "--defined-only", path.trim()])?;
    }
    let redirections = redirections(&symbols, limit);
    if redirections.is_empty() {
        return Ok(Vec::new());
    }
    let path = folder.join("older-glibc.s");
    fs::write(&path, assembly(&redirections))?;
    let wraps = redirections.keys().map(|name| format!("-Wl,--wrap={name}"));
    let inputs = [path.display().to_string(), "-lm".into(), "-lc".into()];
    Ok(wraps.chain(inputs).collect())
}

fn output_of(program: &str, args: &[&str]) -> io::Result<String> {
    let failed = |why: &dyn std::fmt::Display| io::Error::other(format!("`{program}`: {why}"));
    let output = Command::new(program).args(args).output();
    let output = output.map_err(|error| failed(&error))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(failed(&String::from_utf8_lossy(&output.stderr).trim())),
    }
}

/// The functions in the output of `nm` that are too new, each with the `NAME@VERSION` to call in its
/// place, or with `None` if it can be left out.
pub fn redirections(symbols: &str, limit: GlibcVersion) -> BTreeMap<&str, Option<String>> {
    let mut versions: BTreeMap<&str, BTreeMap<GlibcVersion, &str>> = BTreeMap::new();
    for (name, number, version) in symbols.lines().filter_map(parse_function) {
        versions.entry(name).or_default().insert(number, version);
    }
    let older = |name: &str| {
        let (_, version) = versions.get(name)?.range(..=limit).next_back()?;
        Some(format!("{name}@{version}"))
    };
    let too_new = versions
        .iter()
        .filter(|(_, all)| all.keys().any(|number| *number > limit));
    too_new
        .map(|(name, _)| (*name, older(name.trim_start_matches(C23_PREFIX))))
        .filter(|(name, older)| older.is_some() || OPTIONAL.contains(name))
        .collect()
}

/// Reads a line such as `0002b0a0 T fmod@@GLIBC_2.38`.
fn parse_function(line: &str) -> Option<(&str, GlibcVersion, &str)> {
    let [_, "T" | "W" | "i", symbol] = line.split(' ').collect::<Vec<_>>()[..] else {
        return None;
    };
    let (name, version) = (symbol.split('@').next()?, symbol.rsplit('@').next()?);
    let mut parts = version.strip_prefix("GLIBC_")?.split('.');
    let number = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
    Some((name, number, version))
}

/// `--wrap=NAME` sends all calls to `__wrap_NAME`, which is defined here as a jump.
fn assembly(redirections: &BTreeMap<&str, Option<String>>) -> String {
    let mut text = ".section .note.GNU-stack,\"\",%progbits\n".to_owned();
    for (name, older) in redirections {
        let Some(older) = older else { continue };
        let jump = match cfg!(target_arch = "aarch64") {
            true => format!("b older_{name}"),
            false => format!("jmp older_{name}@PLT"),
        };
        let _ = write!(
            text,
            ".section .text.{name},\"ax\",%progbits\n.balign 4\n.symver older_{name}, {older}\n\
             .globl __wrap_{name}\n.hidden __wrap_{name}\n__wrap_{name}: {jump}\n"
        );
    }
    text
}
