//! Package URLs, which scanners match against advisories.

use std::fmt::Write as _;

use crate::dpkg::DpkgPackage;
use crate::inventory::LocatedPackage;
use crate::os::OsRelease;
use crate::package::{Ecosystem, python_name};

/// For example `pkg:deb/debian/zlib1g@1:1.2.13?arch=amd64&distro=debian-12&upstream=zlib`. The
/// source package is included if it differs, because advisories refer to source packages.
pub fn purl(os: &OsRelease, package: &DpkgPackage) -> String {
    let mut url = format!(
        "pkg:deb/{}/{}@{}?arch={}&distro={}",
        percent_encode(&os.id),
        percent_encode(&package.name),
        percent_encode(&package.version),
        percent_encode(&package.arch),
        percent_encode(&os.distro()),
    );
    let DpkgPackage {
        source,
        source_version,
        ..
    } = package;
    let other_version = *source_version != package.version;
    if *source != package.name || other_version {
        let _ = write!(url, "&upstream={}", percent_encode(source));
        if other_version {
            let _ = write!(url, "%40{}", percent_encode(source_version));
        }
    }
    url
}

/// For example `pkg:npm/%40types/node@22.1.0`. A container's package names its own distribution.
pub(super) fn located_purl(located: &LocatedPackage) -> String {
    let package = &located.package;
    let (mut name, mut version) = (package.name.clone(), package.version.as_str());
    let mut epoch = None;
    match package.ecosystem {
        Ecosystem::Pypi => name = python_name(&name),
        Ecosystem::Maven => name = name.replacen(':', "/", 1),
        Ecosystem::Golang if name == "stdlib" => version = version.trim_start_matches("go"),
        Ecosystem::Rpm => {
            if let Some((first, rest)) = version.split_once(':') {
                (epoch, version) = (Some(first.to_owned()), rest);
            }
        }
        _ => {}
    }
    let vendor = located.os.as_ref().map(|os| match os.id.as_str() {
        "rhel" => "redhat",
        id => id,
    });
    let segments = vendor.into_iter().chain(name.split('/'));
    let segments: Vec<String> = segments.map(percent_encode).collect();
    let (kind, path) = (package.ecosystem.as_str(), segments.join("/"));
    let mut url = format!("pkg:{kind}/{path}@{}", percent_encode(version));
    let mut separator = '?';
    for (key, value) in [
        ("arch", Some(package.arch.clone())),
        ("distro", located.os.as_ref().map(OsRelease::distro)),
        ("epoch", epoch),
        ("upstream", package.upstream.clone()),
    ] {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            let _ = write!(url, "{separator}{key}={}", percent_encode(&value));
            separator = '&';
        }
    }
    url
}

fn percent_encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'.' | b'-' | b'_' | b'~' | b':' => {
                out.push(char::from(byte));
            }
            // Writing to a String cannot fail.
            _ => drop(write!(out, "%{byte:02X}")),
        }
    }
    out
}
