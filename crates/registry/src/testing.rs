//! A real registry on loopback, and stand-ins for public images, for the tests of this crate and
//! of its users. Every function panics if it fails.

mod image;
mod server;
mod stand_ins;
mod token_service;

use std::io::Write as _;
use std::process::{Command, Stdio};

use oast_daemon::testing::have;

pub use image::TestImage;
pub use server::TestRegistry;

/// The files that a registry and the small stand-ins need, by Debian package.
const PROGRAMS: [(&str, &str); 5] = [
    ("skopeo", "/usr/bin/skopeo"),
    ("apache2-utils", "/usr/bin/htpasswd"),
    ("openssl", "/usr/bin/openssl"),
    ("busybox-static", "/usr/share/doc/busybox-static/copyright"),
    ("musl-tools", "/usr/bin/musl-gcc"),
];

/// The Debian packages that this module needs and the machine lacks.
pub fn missing_packages() -> Vec<&'static str> {
    let registry = server::program();
    let programs = PROGRAMS.into_iter();
    let programs = programs.chain([("docker-registry", registry.as_str())]);
    let missing = programs.filter(|(_, path)| !std::path::Path::new(path).exists());
    missing.map(|(package, _)| package).collect()
}

/// Whether the running test can use this module. Otherwise it is reported as skipped.
#[must_use]
pub fn have_registry() -> bool {
    let (missing, thread) = (missing_packages(), std::thread::current());
    let test = thread.name().unwrap_or("a test");
    have(missing.is_empty(), &missing.join(", "), test)
}

/// Runs a program with a short input, and returns its output.
fn run(command: &mut Command, input: &[u8]) -> Vec<u8> {
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let child = piped.stderr(Stdio::piped()).spawn();
    let mut child = child.unwrap_or_else(|err| panic!("cannot start {command:?}: {err}"));
    let mut stdin = child.stdin.take().expect("the input is a pipe");
    stdin.write_all(input).expect("the program reads its input");
    drop(stdin);
    let output = child.wait_with_output().expect("the program ends");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?} failed: {errors}");
    output.stdout
}
