//! `test`: the tests that an image must pass before it is published.

use serde::{Deserialize, Serialize};

use super::{RequestOptions, TestSetup, is_default};
use crate::format::*;
use crate::names::{ChannelName, ImageName};
use crate::units::{TimeSpan, parse_bool};

/// The default timeout of a scan.
pub const SCAN_TIMEOUT: TimeSpan = TimeSpan::from_secs(10 * 60);
/// The default timeout of a boot test.
pub const BOOT_TIMEOUT: TimeSpan = TimeSpan::from_secs(3 * 60);
/// The default timeout of one request of a check or gate.
pub const REQUEST_TIMEOUT: TimeSpan = TimeSpan::from_secs(2);
/// The maximum timeout of a boot test or a scan.
const BOOT_TIMEOUT_MAX: TimeSpan = TimeSpan::from_secs(60 * 60);
/// The shortest interval of rescans.
const RESCAN_MIN: TimeSpan = TimeSpan::from_secs(60);
/// The longest interval of rescans.
const RESCAN_MAX: TimeSpan = TimeSpan::from_secs(90 * 24 * 60 * 60);
pub(super) const REQUEST_DURATION: DurationIn = DurationIn(
    "a request's timeout",
    TimeSpan::from_millis(1),
    TimeSpan::from_secs(60),
);
const NO_URL_HINT: &str = "each instance is probed at its own address: give `path`, and `port`, `host` or `https` if needed";

/// A test that the image must pass. Set exactly one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[serde(rename_all = "snake_case")]
#[keys(
    what = "a test",
    schema = "Test",
    extend = key_count(1, 1),
    hint("checks timeout", "nest it, as in `boot: { timeout: 3m, checks: [...] }`"),
)]
pub enum TestSpec {
    /// Checks the disk and its files without booting. It has no settings: write `static: {}`.
    Static(StaticTest),
    /// Boots the image and runs checks against it.
    Boot(BootTest),
    /// Runs a scanner on the image's SBOM, which is at `/run/scan/sbom.cdx.json` (CycloneDX) and
    /// `/run/scan/sbom.spdx.json`. Its output is stored with the image version.
    Scan(ScanTest),
}

impl TestSpec {
    /// Returns the other image and channel that the test needs.
    pub fn image(&self) -> Option<(&ImageName, &ChannelName)> {
        match self {
            TestSpec::Scan(scan) => Some((&scan.image, &scan.channel)),
            TestSpec::Static(_) | TestSpec::Boot(_) => None,
        }
    }
}

pub(super) fn read_test(reader: &mut DocumentReader, node: &YamlNode) -> Option<TestSpec> {
    if node.scalar() == Some("static") {
        let message = "a test must be a map of keys and values";
        reader.error_hint(
            DiagnosticCode::WrongType,
            node.place,
            message,
            "write `- static: {}`",
        );
        return None;
    }
    TestSpec::FORMAT.read(reader, node)
}

/// A test that does not boot the image.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a static test",
    schema = "StaticTest",
    nullable,
    hint("*", "a static test has no settings")
)]
pub struct StaticTest {}

/// A test that runs a scanner on the SBOM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a scan",
    schema = "ScanTest",
    hint(
        "scanner tool run",
        "the scanner is in an image of the team: name it with `image` and `channel`, and give its `command`"
    )
)]
pub struct ScanTest {
    /// Own or shared image that contains the scanner.
    #[key(INPUT_IMAGE)]
    pub image: ImageName,
    /// Channel of that image, such as `stable`.
    #[key(CHANNEL_NAME)]
    pub channel: ChannelName,
    /// Command to run, such as `grype sbom:/run/scan/sbom.cdx.json --fail-on high`. The test passes
    /// if it exits with 0.
    #[key(TextRule::Command)]
    pub command: String,
    /// Maximum duration of the scan.
    #[key(DurationIn("a scan's timeout", ONE_SECOND, BOOT_TIMEOUT_MAX), default = SCAN_TIMEOUT)]
    pub timeout: TimeSpan,
    /// Interval at which a published version is scanned again while a channel points to it or a
    /// fleet runs it, such as `1d`. Default: only on request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(DurationIn("the interval of rescans", RESCAN_MIN, RESCAN_MAX))]
    #[since(Feature::Rescans)]
    pub rescan: Option<TimeSpan>,
}

/// A test that boots the image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a boot test",
    schema = "BootTest",
    hint("vm qemu", "write `in: vm`"),
    hint("azure", "write `in: azure`")
)]
pub struct BootTest {
    /// Where to boot. `namespaces` runs the image's init without a VM, `vm` boots its disk, and
    /// `azure` starts a VM in each publish region. Default: `namespaces`, or `vm` with
    /// `secureBoot`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(
        name = "in",
        read = read_boot_place(has_secure_boot(map.node)),
        default = if has_secure_boot(map.node) { BootIn::Vm } else { BootIn::Namespaces },
    )]
    pub place: BootIn,
    /// Whether the VM enforces Secure Boot with Microsoft's keys, as Trusted Launch does. The
    /// booted system must report that it is enabled.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(omit)]
    pub secure_boot: bool,
    /// Time within which all checks must pass.
    #[key(
        DurationIn("a boot test's timeout", ONE_SECOND, BOOT_TIMEOUT_MAX),
        default = BOOT_TIMEOUT,
    )]
    pub timeout: TimeSpan,
    /// Checks to run, in order, except that `closed` checks run last.
    #[serde(default)]
    #[key(ListOf(ImageCheck::FORMAT).at_most(100, "a test can have at most $MAX checks"))]
    pub checks: Vec<ImageCheck>,
    /// Units that may fail without failing the test, such as one that needs a database.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(TextRule::Unit))]
    #[since(Feature::StrictImages)]
    pub allow_failed_units: Vec<String>,
    /// What the test gives the image's application.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(flatten)]
    #[since(Feature::AppServices)]
    pub setup: TestSetup,
}

/// Where a test boots the image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, FileKeyword)]
#[serde(rename_all = "snake_case")]
#[keys(what = "a place to boot in")]
pub enum BootIn {
    /// Runs the image's init in namespaces on the worker's kernel.
    #[default]
    Namespaces,
    /// Boots the disk in a VM, starting with the firmware.
    Vm,
    /// Starts an Azure VM in each region that has a replica, before any channel is updated.
    #[since(Feature::AzureMachines)]
    Azure,
}

fn has_secure_boot(test: &YamlNode) -> bool {
    let written = test.get("secureBoot").and_then(YamlNode::scalar);
    written.and_then(parse_bool) == Some(true)
}

fn read_boot_place(
    reader: &mut DocumentReader,
    node: &YamlNode,
    secure_boot: bool,
) -> Option<BootIn> {
    let place = BootIn::FORMAT.read(reader, node)?;
    let (message, hint) = match place {
        BootIn::Namespaces if secure_boot => (
            "`secureBoot` needs firmware, which namespaces do not have",
            "write `in: vm`, or remove `in`",
        ),
        BootIn::Azure if secure_boot => (
            "on Azure, the gallery's image definition controls Secure Boot",
            "test it beforehand: `- boot: { in: vm, secureBoot: true }`",
        ),
        _ => return Some(place),
    };
    reader.error_hint(DiagnosticCode::Contradiction, node.place, message, hint);
    Some(place)
}

/// A check on the booted image. Set exactly one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[serde(rename_all = "snake_case")]
#[keys(what = "a check", schema = "Check", extend = key_count(1, 1))]
pub enum ImageCheck {
    /// Checks the response to an HTTP request.
    #[key(HttpCheckKeys::FORMAT)]
    Http(HttpCheck),
    /// Checks that a port accepts connections.
    #[keys(what = "a tcp check", schema = "TcpCheck")]
    Tcp {
        /// Port on the instance.
        #[key(PORT)]
        port: u16,
    },
    /// Checks that a port refuses connections, after all other checks have passed.
    #[keys(what = "a check of a closed port", schema = "TcpCheck")]
    Closed {
        /// Port on the instance.
        #[key(PORT)]
        port: u16,
    },
    /// Checks that a command in the image exits with 0.
    #[key(TextRule::Command)]
    Command(String),
    /// Checks that a systemd unit is active. On Windows, it names a service.
    #[key(TextRule::Unit)]
    SystemdUnit(String),
    /// Checks that a file exists.
    #[keys(what = "a file check", schema = "FileCheck")]
    File {
        /// Absolute path in the image.
        #[key(TextRule::ImagePath)]
        path: String,
        /// Text that the file must contain.
        #[serde(default)]
        #[key(TextRule::Filled)]
        contains: Option<String>,
    },
}

/// An HTTP request and the expected response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
pub struct HttpCheck {
    /// The port, which [`HttpCheckKeys`] requires and [`HttpGateKeys`] does not.
    #[serde(default)]
    #[key(skip)]
    pub port: Option<u16>,
    /// Request path and query.
    #[key(TextRule::Request, default = "/".to_owned())]
    pub path: String,
    /// Expected status code.
    #[key(HTTP_STATUS, default = 200)]
    pub status: u16,
    /// Text that the response body must contain.
    #[serde(default)]
    #[key(TextRule::Filled)]
    pub contains: Option<String>,
    /// Timeout of one request.
    #[key(REQUEST_DURATION, default = REQUEST_TIMEOUT)]
    pub timeout: TimeSpan,
    /// How the request is sent.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(flatten)]
    #[since(Feature::ProbeOptions)]
    pub options: RequestOptions,
}

/// An HTTP check in a boot test.
#[derive(FileKeys)]
#[keys(
    what = "an http check",
    schema = "HttpCheck",
    stores = HttpCheck,
    wraps = request,
    hint("url", NO_URL_HINT),
)]
struct HttpCheckKeys {
    /// Port on the instance.
    #[key(PORT, required)]
    port: Option<u16>,
    #[key(flatten)]
    request: HttpCheck,
}

/// An HTTP check as a rollout gate.
#[derive(FileKeys)]
#[keys(
    what = "an http gate",
    schema = "HttpGate",
    stores = HttpCheck,
    wraps = request,
    hint("url", NO_URL_HINT),
)]
pub(super) struct HttpGateKeys {
    /// The port that the fleet serves, which is the default. A gate can reach no other.
    #[key(PORT)]
    port: Option<u16>,
    #[key(flatten)]
    request: HttpCheck,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_boot_test_runs_in_namespaces_unless_it_needs_firmware() {
        for (secure_boot, expected) in [(false, BootIn::Namespaces), (true, BootIn::Vm)] {
            let text = format!(
                "apiVersion: oast/v1\nname: web\nteam: shop\nbake: {{ from: debian-12 }}\n\
                 test: [{{ boot: {{ secureBoot: {secure_boot}, checks: [{{ command: id }}] }} }}]\n\
                 publish: {{ image: web, channel: stable }}\n"
            );
            let parsed = crate::pipeline::parse_pipeline("oast.yaml", &text);
            match parsed.value.expect("valid").test.as_slice() {
                [TestSpec::Boot(test)] => assert_eq!(test.place, expected),
                other => panic!("{other:?}"),
            }
        }
    }
}
