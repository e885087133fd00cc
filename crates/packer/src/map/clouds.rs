//! Recognizes Debian's and Ubuntu's own images in the sources of clouds other than Azure.
//!
//! Teams call their images `ubuntu-22-04-docker` too, so a name counts only if each of its words is
//! one that the vendor uses.

use oast_model::pipeline::{BaseDistribution, BaseImage};

use crate::settings::BlockSettings;
use crate::value::HclValue;

/// The sources, and their settings that name the image.
const IMAGE_SETTINGS: [(&str, &[&str]); 6] = [
    ("amazon-ebs", &[]),
    ("digitalocean", &["image"]),
    ("googlecompute", &["source_image", "source_image_family"]),
    ("hcloud", &["image"]),
    ("linode", &["image"]),
    ("scaleway", &["image"]),
];

/// Each release's number and code name, and whether Oast builds it from packages.
const RELEASES: [(BaseDistribution, &str, &str, bool); 10] = {
    use BaseDistribution::{Debian, Ubuntu};
    [
        (Debian, "9", "stretch", false),
        (Debian, "10", "buster", false),
        (Debian, "11", "bullseye", false),
        (Debian, "12", "bookworm", true),
        (Debian, "13", "trixie", true),
        (Ubuntu, "16.04", "xenial", false),
        (Ubuntu, "18.04", "bionic", false),
        (Ubuntu, "20.04", "focal", false),
        (Ubuntu, "22.04", "jammy", true),
        (Ubuntu, "24.04", "noble", true),
    ]
};

/// The other words of the vendors' names, without their digits.
const VENDOR_WORDS: [&str; 17] = [
    "aarch", "amd", "arm", "debian", "ebs", "gp", "hvm", "images", "linode", "lts", "minimal",
    "server", "ssd", "ubuntu", "v", "x", "",
];

/// A vendor's image that a source starts from.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct VendorImage {
    pub distribution: BaseDistribution,
    pub release: &'static str,
    /// Whether Oast builds this release from packages.
    pub is_known: bool,
}

impl VendorImage {
    /// The image that a source names, if that is a vendor's.
    pub fn of_source(source: &BlockSettings) -> Option<VendorImage> {
        VendorImage::named(&image_name(source)?)
    }

    fn named(name: &str) -> Option<VendorImage> {
        let name = name.to_lowercase();
        let words: Vec<&str> = name.split(|c: char| !c.is_ascii_alphanumeric()).collect();
        let letters = |word: &str| word.replace(|c: char| c.is_ascii_digit(), "");
        // The release is the first number, which may be written as 22.04, 22-04 or 2204.
        let last = name.rsplit('/').next()?;
        let digits = last.replace(['.', '-', '_'], "");
        let digits = digits.trim_start_matches(|c: char| !c.is_ascii_digit());
        let is_ubuntu = name.contains("ubuntu");
        let (distribution, release, code_name, is_known) =
            RELEASES
                .into_iter()
                .find(|(family, number, code_name, _)| {
                    is_ubuntu == (*family == BaseDistribution::Ubuntu)
                        && (words.contains(code_name)
                            || digits.starts_with(&number.replace('.', "")))
                })?;
        let is_vendors =
            |word: &&str| *word == code_name || VENDOR_WORDS.contains(&&*letters(word));
        let is_named = is_ubuntu || name.contains("debian");
        (is_named && words.iter().all(is_vendors)).then_some(VendorImage {
            distribution,
            release,
            is_known,
        })
    }

    /// This release as a base.
    pub fn base(&self) -> BaseImage {
        BaseImage::Distribution {
            distribution: self.distribution,
            release: self.release.to_owned(),
        }
    }

    /// The same, or else the oldest release of its distribution that Oast builds.
    pub fn nearest_base(&self) -> BaseImage {
        let mut known = RELEASES.into_iter().filter(|(.., is_known)| *is_known);
        let oldest = known.find(|(family, ..)| *family == self.distribution);
        match oldest {
            Some((_, release, ..)) if !self.is_known => VendorImage { release, ..*self }.base(),
            _ => self.base(),
        }
    }
}

/// Whether this kind of source starts a VM in another cloud.
pub(super) fn is_cloud_source(kind: &str) -> bool {
    IMAGE_SETTINGS.iter().any(|(known, _)| *known == kind)
}

/// Whether such a source asks for an Arm machine or image.
pub(super) fn is_for_arm(source: &BlockSettings) -> bool {
    let name = image_name(source).unwrap_or_default().to_lowercase();
    let server = source.get("server_type").and_then(|it| it.value.to_text());
    // Hetzner's images have one name for both architectures.
    name.contains("arm64")
        || name.contains("aarch64")
        || server.is_some_and(|server| server.starts_with("cax"))
}

fn image_name(source: &BlockSettings) -> Option<String> {
    let (_, names) = IMAGE_SETTINGS
        .iter()
        .find(|(kind, _)| *kind == source.label)?;
    if names.is_empty() {
        return ami_name(source);
    }
    let mut texts = names
        .iter()
        .filter_map(|name| source.get(name)?.value.to_text());
    texts.find(|text| !text.is_empty())
}

/// The pattern in `source_ami_filter`, which is a block in HCL and an object in JSON.
fn ami_name(source: &BlockSettings) -> Option<String> {
    const FILTER: &str = "source_ami_filter";
    let field = |name: &str| match (source.blocks(FILTER).next(), source.get(FILTER)) {
        (Some(block), _) => block.get(name).map(|setting| setting.value.clone()),
        (None, setting) => match &setting?.value {
            HclValue::Object(fields) => fields.get(name).cloned(),
            _ => None,
        },
    };
    let has_id = source.get("source_ami").and_then(|it| it.value.to_text());
    let owners = field("owners").map(|owners| owners.to_json().to_string());
    if has_id.is_some_and(|id| !id.is_empty()) || owners.is_some_and(|it| it.contains("self")) {
        return None;
    }
    match field("filters")? {
        HclValue::Object(filters) => filters.get("name")?.to_text(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_vendors_own_names_are_recognized() {
        for (name, release) in [
            (
                "ubuntu/images/hvm-ssd-gp3/ubuntu-noble-24.04-amd64-server-*",
                Some("24.04"),
            ),
            (
                "ubuntu/images/*ubuntu-focal-20.04-amd64-server-*",
                Some("20.04"),
            ),
            ("debian-12-amd64-*", Some("12")),
            ("debian-11-bullseye-v20240312", Some("11")),
            ("ubuntu-2204-lts", Some("22.04")),
            ("ubuntu-24-04-x64", Some("24.04")),
            ("linode/debian13", Some("13")),
            ("ubuntu_jammy", Some("22.04")),
            ("ubuntu-22-04-docker", None),
            ("shop-debian-12", None),
            ("ubuntu-pro-2204-lts", None),
            ("ubuntu-23-10-x64", None),
            ("rocky-9", None),
            ("123456", None),
        ] {
            let found = VendorImage::named(name).map(|image| image.release);
            assert_eq!(found, release, "{name}");
        }
    }
}
