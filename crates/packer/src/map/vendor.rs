//! The packages of a base that stands for the vendor's image or installer that a template names.

use oast_model::pipeline::BaseDistribution;
use oast_model::pipeline::cloud_base::marketplace_packages;

/// What scripts use without installing it, even on a base that the pipeline has chosen.
const USUAL: [&str; 4] = ["ca-certificates", "curl", "gnupg", "sudo"];

/// What they also expect of a system that Packer has logged in to.
const OF_VENDORS: [&str; 20] = [
    "bzip2",
    "cron",
    "file",
    "gettext-base",
    "iproute2",
    "iputils-ping",
    "less",
    "locales",
    "logrotate",
    "lsb-release",
    "nano",
    "netbase",
    "openssh-server",
    "procps",
    "psmisc",
    "python3",
    "python3-apt",
    "tzdata",
    "wget",
    "xz-utils",
];

/// What Ubuntu's server images add.
const OF_UBUNTU: [&str; 8] = [
    "git",
    "netplan.io",
    "patch",
    "rsync",
    "rsyslog",
    "software-properties-common",
    "ubuntu-release-upgrader-core",
    "ufw",
];

/// What lets the VMs of a cloud image take their user data.
pub(super) const OF_CLOUD_IMAGES: [&str; 2] = ["cloud-guest-utils", "cloud-init"];

/// The packages of every base for this kind of source.
pub(super) fn source_packages(kind: &str, distribution: BaseDistribution) -> Vec<&'static str> {
    match kind {
        "azure-arm" | "azure-chroot" => marketplace_packages(distribution),
        _ => USUAL.to_vec(),
    }
}

/// The further packages of a base that the template itself names.
pub(super) fn vendor_packages(distribution: BaseDistribution) -> Vec<&'static str> {
    match distribution {
        BaseDistribution::Debian => OF_VENDORS.to_vec(),
        BaseDistribution::Ubuntu => [&OF_VENDORS[..], &OF_UBUNTU].concat(),
    }
}
