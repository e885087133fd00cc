//! Maps Packer sources to bases.
//!
//! Settings of Packer's build VM (size, network, login) are ignored, because no VM is started.
//! Settings that would change the image are supported or rejected here, or reported by
//! [`super::unused`].

use oast_model::document::suggest::nearest_match;
use oast_model::pipeline::{
    Arch, AzureImage, AzureImageId, BaseDistribution, BaseFile, BaseImage, Checksum, DiskSpec,
    FileFormat, FilePlace, HashFunction, OsFamily,
};
use oast_model::units::ByteSize;

use super::clouds::{self, VendorImage};
use super::mapper::{BuildMapper, MapResult};
use super::{TemplatePart, installer, seed, vendor};
use crate::TemplateRequest;
use crate::files::{FileKind, resolve_template_path};
use crate::problem::TemplateProblem;
use crate::settings::BlockSettings;
use crate::syntax::{HclBlock, HclSpan};

/// The package of the system bus, which `timedatectl`, `hostnamectl` and `shutdown` use.
const BUS: &str = "dbus";

/// The settings through which a source configures its machine before the first provisioner.
const FIRST_BOOT: [&str; 12] = [
    "cd_content",
    "cd_files",
    "custom_data",
    "custom_data_file",
    "custom_script",
    "floppy_content",
    "floppy_dirs",
    "floppy_files",
    "http_content",
    "http_directory",
    "user_data",
    "user_data_file",
];

/// Sizes of disks are multiples of this.
const MEBIBYTE: u64 = 1 << 20;

/// Packer's default disk size for an installer.
const INSTALLED: ByteSize = ByteSize::from_bytes(40 << 30);

/// The image's destination according to the template.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImageDestination {
    /// The image's name in a gallery, or of the managed image.
    pub image: Option<String>,
    /// Regions that get a copy.
    pub regions: Vec<String>,
}

/// The starting point of a build.
#[derive(Debug, Default)]
pub(super) struct BuildStart {
    pub(super) base: Option<BaseImage>,
    pub(super) nearest_base: Option<BaseImage>,
    pub(super) packages: Vec<String>,
    /// Its architecture.
    pub(super) arch: Arch,
    pub(super) disk: DiskSpec,
    /// The sizes of the build VM.
    pub(super) sizes: Vec<String>,
    pub(super) destination: ImageDestination,
    /// The machine configuration applied before the first provisioner.
    pub(super) told: Option<TemplatePart>,
}

/// Maps a source, unless the request has a base that overrides it.
pub(super) fn map_source(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    request: &TemplateRequest,
    provisioners: &[HclBlock],
) -> BuildStart {
    let base = request.base.as_ref();
    let mut build_start = BuildStart::default();
    if settings.is_broken {
        return build_start;
    }
    build_start.destination = image_destination(mapper, settings);
    let os = mapper.text(settings, "os_type").ok().flatten();
    let os = os.filter(|os| !os.is_empty() && !os.contains("${"));
    let login = settings
        .get("communicator")
        .and_then(|how| how.value.to_text());
    let is_windows = match os {
        Some(os) => os.eq_ignore_ascii_case("windows"),
        None if login.as_deref() == Some("winrm") => true,
        // It is a variable without a value, so infer the OS from the provisioners.
        None => settings.get("os_type").is_some() && provisioners.iter().any(is_for_windows),
    };
    if is_windows {
        mapper.os = OsFamily::Windows;
    }
    let is_cloud = clouds::is_cloud_source(&settings.label);
    let vendor_image = VendorImage::of_source(settings);
    build_start.nearest_base = vendor_image.as_ref().map(VendorImage::nearest_base);
    let base_image = match base {
        Some(base) => {
            warn_about_first_boot(mapper, settings);
            warn_about_other_distribution(mapper, settings, base, vendor_image.as_ref());
            Ok(base.clone())
        }
        None => match settings.label.as_str() {
            "azure-arm" => map_azure_source(mapper, settings, request.wants_azure_vm),
            "azure-chroot" => map_chroot_source(mapper, settings, request.wants_azure_vm),
            "qemu" => map_qemu_source(mapper, settings, &mut build_start.told),
            other => match &vendor_image {
                Some(image) => map_vendor_image(mapper, settings, image),
                None => Err(refuse_source(mapper, settings, other)),
            },
        },
    };
    build_start.disk = disk_spec(mapper, settings);
    if let Ok(base_image) = base_image {
        if let BaseImage::File(BaseFile {
            place: FilePlace::Installer(_),
            ..
        }) = base_image
        {
            build_start.disk.size = build_start.disk.size.or(Some(INSTALLED));
        }
        if let BaseImage::Distribution { distribution, .. } = base_image {
            let mut packages = vendor::source_packages(&settings.label, distribution);
            // Scripts for a cloud's VM expect its tools on any base.
            if base.is_none() || is_cloud {
                packages.extend(vendor::vendor_packages(distribution));
                if is_cloud || mapper.is_true(settings, "disk_image") {
                    packages.extend(vendor::OF_CLOUD_IMAGES);
                }
            }
            packages.extend(mapper.has_logins.then_some(BUS));
            packages.sort_unstable();
            packages.dedup();
            build_start.packages = packages.into_iter().map(str::to_owned).collect();
        }
        mapper.has_disk_base = matches!(base_image, BaseImage::File(_));
        if let BaseImage::Azure(_) = base_image {
            let size = mapper.text(settings, "vm_size").ok().flatten();
            build_start.sizes = size
                .into_iter()
                .filter(|size| !size.contains("${"))
                .collect();
            mapper.on_azure = true;
        }
        if base.is_none() {
            build_start.arch = infer_arch(settings);
        }
        build_start.base = Some(base_image);
    }
    if base.is_none() && is_cloud && clouds::is_for_arm(settings) {
        build_start.arch = Arch::Arm64;
    }
    build_start
}

/// Warns about user data and installer answers, which belong to the source's own base.
fn warn_about_first_boot(mapper: &mut BuildMapper<'_>, source: &BlockSettings) {
    for name in FIRST_BOOT {
        let Some(setting) = source.get(name) else {
            continue;
        };
        if setting.value.to_text().is_some_and(|text| text.is_empty()) {
            continue;
        }
        let message = format!(
            "`{name}` is ignored when `from` is set: its user data and installer answers are not \
             applied to the image"
        );
        let hint = "use a `shell` provisioner instead, or remove `from`";
        let problem = TemplateProblem::refused(setting.span, message).hint(hint);
        mapper.problems.push(problem.warning());
    }
}

/// Maps another cloud's copy of a vendor's image to the same release.
fn map_vendor_image(
    mapper: &mut BuildMapper<'_>,
    source: &BlockSettings,
    image: &VendorImage,
) -> MapResult<BaseImage> {
    let base = image.nearest_base();
    if !image.is_known {
        let message = format!(
            "the source starts from {}, which Oast cannot build from packages",
            image.base()
        );
        let hint = format!(
            "set `from: {base}` next to `packer:`, or give that release's disk in `from.disk`"
        );
        return Err(mapper.refuse(source.span, message, hint));
    }
    if let Some(rescue) = source.get("rescue") {
        let message = "with `rescue`, provisioners run in a rescue system and not in the image";
        return Err(mapper.refuse(rescue.span, message, FROM));
    }
    refuse_first_boot(mapper, source)?;
    Ok(base)
}

/// Scripts for one distribution often add the other's package sources by their release's name.
fn warn_about_other_distribution(
    mapper: &mut BuildMapper<'_>,
    source: &BlockSettings,
    base: &BaseImage,
    image: Option<&VendorImage>,
) {
    if let (BaseImage::Distribution { distribution, .. }, Some(image)) = (base, image)
        && *distribution != image.distribution
    {
        let message = format!(
            "the source starts from {}, but `from` is {base}",
            image.base()
        );
        let hint = format!("set `from: {}`", image.nearest_base());
        let problem = TemplateProblem::refused(source.span, message).hint(hint);
        mapper.problems.push(problem.warning());
    }
}

/// Rejects the settings that create files at the first boot of Packer's VM.
fn refuse_first_boot(mapper: &mut BuildMapper<'_>, source: &BlockSettings) -> MapResult<()> {
    for name in [
        "custom_data",
        "custom_data_file",
        "user_data",
        "user_data_file",
        "custom_script",
    ] {
        if let Some(span) = source.get(name).map(|setting| setting.span) {
            let message =
                format!("`{name}` takes effect when a VM boots, but this bake does not boot one");
            return Err(mapper.refuse(span, message, "use a `shell` provisioner instead"));
        }
    }
    Ok(())
}

fn is_for_windows(provisioner: &HclBlock) -> bool {
    let label = provisioner.labels.first().map(|(label, _)| label.as_str());
    label.is_some_and(|label| label == "powershell" || label.starts_with("windows-"))
}

/// The hint on how to choose another base in the pipeline file.
pub(super) const FROM: &str = "set a base next to `packer:`, such as `from: debian-12`";

fn refuse_source(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    kind: &str,
) -> crate::problem::ErrorReported {
    let message = match kind {
        "null" => {
            "a `null` source does not create a machine: its steps run on an existing one".to_owned()
        }
        "file" => "a `file` source creates a file, not an image".to_owned(),
        other => format!("images from the `{other}` source are not available here"),
    };
    let hint = match nearest_match(kind, ["azure-arm", "azure-chroot", "qemu"]) {
        Some(near) if kind != "azure-dtl" => format!("did you mean `{near}`?"),
        _ => FROM.to_owned(),
    };
    mapper.refuse(settings.span, message, hint)
}

/// The release of a Marketplace image, if the engine can bootstrap a system from the same packages.
pub(super) fn marketplace_release(
    publisher: &str,
    offer: &str,
    sku: &str,
) -> Option<(BaseDistribution, &'static str)> {
    let words = format!("{publisher}:{offer}:{sku}").to_lowercase();
    // Ubuntu Pro has packages and a kernel that are not in the archive.
    if words.contains("pro-") || words.contains("fips") {
        return None;
    }
    let known_releases = [
        (
            "canonical:",
            ["jammy", "22_04", "22.04"],
            BaseDistribution::Ubuntu,
            "22.04",
        ),
        (
            "canonical:",
            ["noble", "24_04", "24.04"],
            BaseDistribution::Ubuntu,
            "24.04",
        ),
        (
            "debian:",
            ["debian-12", "bookworm", ":12"],
            BaseDistribution::Debian,
            "12",
        ),
        (
            "debian:",
            ["debian-13", "trixie", ":13"],
            BaseDistribution::Debian,
            "13",
        ),
    ];
    let release_entry = known_releases.into_iter().find(|(publisher, marks, ..)| {
        words.starts_with(publisher) && marks.iter().any(|mark| words.contains(mark))
    });
    release_entry.map(|(.., distribution, release)| (distribution, release))
}

fn map_distribution_base(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    names: [&str; 3],
) -> MapResult<BaseImage> {
    let [publisher, offer, sku] = names;
    if let Some((distribution, release)) = marketplace_release(publisher, offer, sku) {
        let release = release.to_owned();
        return Ok(BaseImage::Distribution {
            distribution,
            release,
        });
    }
    // The farm cannot bootstrap it from packages, so it is baked where the image is available.
    map_marketplace_image(mapper, settings, names)
}

fn map_marketplace_image(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    names: [&str; 3],
) -> MapResult<BaseImage> {
    let [publisher, offer, sku] = names.map(str::to_owned);
    let version = mapper.text(settings, "image_version")?;
    Ok(BaseImage::Azure(AzureImage {
        os: mapper.os,
        image: AzureImageId::Market {
            publisher,
            offer,
            sku,
            version: version.unwrap_or_else(|| "latest".to_owned()),
        },
    }))
}

/// A custom Azure image; none where the template names none.
fn custom_image(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
) -> MapResult<Option<BaseImage>> {
    let mut text = |settings: &BlockSettings, name: &str| mapper.text(settings, name);
    let subscription = text(settings, "subscription_id")?;
    let id = if let Some(gallery) = settings.blocks("shared_image_gallery").next() {
        let subscription = text(gallery, "subscription")?.or(subscription);
        let parts = [
            subscription,
            text(gallery, "resource_group")?,
            text(gallery, "gallery_name")?,
            text(gallery, "image_name")?,
        ];
        let version = text(gallery, "image_version")?;
        let version = version.filter(|version| version != "latest");
        let [Some(subscription), Some(group), Some(gallery), Some(image)] = parts else {
            return Ok(None);
        };
        let image = format!(
            "/subscriptions/{subscription}/resourceGroups/{group}/providers/Microsoft.Compute/galleries/{gallery}/images/{image}"
        );
        // Without a version, the latest one is used.
        version.map_or_else(
            || image.clone(),
            |version| format!("{image}/versions/{version}"),
        )
    } else {
        let group = text(settings, "custom_managed_image_resource_group_name")?;
        let image = text(settings, "custom_managed_image_name")?;
        let (Some(subscription), Some(group), Some(image)) = (subscription, group, image) else {
            return Ok(None);
        };
        format!(
            "/subscriptions/{subscription}/resourceGroups/{group}/providers/Microsoft.Compute/images/{image}"
        )
    };
    Ok(Some(BaseImage::Azure(AzureImage {
        os: mapper.os,
        image: AzureImageId::Id(id),
    })))
}

fn map_azure_source(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    wants_vm: bool,
) -> MapResult<BaseImage> {
    refuse_first_boot(mapper, settings)?;
    if let Some(span) = settings
        .get("disk_additional_size")
        .map(|setting| setting.span)
    {
        return Err(mapper.refuse(
            span,
            "an image can have only one disk",
            "attach data disks to the scale set",
        ));
    }
    let mut names = Vec::new();
    for name in ["image_publisher", "image_offer", "image_sku"] {
        names.extend(mapper.text(settings, name)?.filter(|name| !name.is_empty()));
    }
    if let [publisher, offer, sku] = names.as_slice() {
        let names = [publisher.as_str(), offer, sku];
        return match mapper.os {
            OsFamily::Linux if !wants_vm => map_distribution_base(mapper, settings, names),
            OsFamily::Linux | OsFamily::Windows => map_marketplace_image(mapper, settings, names),
        };
    }
    if let Some(own) = custom_image(mapper, settings)? {
        return Ok(own);
    }
    let others = ["custom_managed_image_name", "image_url"];
    let own = others.into_iter().find(|name| settings.get(name).is_some());
    let message = match own.or_else(|| {
        settings
            .blocks("shared_image_gallery")
            .next()
            .map(|_| "shared_image_gallery")
    }) {
        Some(name) => format!("`{name}` does not identify one of your images"),
        None => "`image_publisher`, `image_offer` and `image_sku` must all have a value".to_owned(),
    };
    Err(mapper.refuse(settings.span, message, FROM))
}

fn map_chroot_source(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    wants_vm: bool,
) -> MapResult<BaseImage> {
    if mapper.is_true(settings, "from_scratch") {
        let message = "`from_scratch` is not supported: a bake cannot start from an empty disk";
        return Err(mapper.refuse(settings.span, message, FROM));
    }
    // Mount privileges are irrelevant here.
    let wrapper = settings.get("command_wrapper").cloned();
    let wrapper =
        wrapper.filter(|wrapper| !only_sudo(&wrapper.value.to_text().unwrap_or_default()));
    if let Some(wrapper) = wrapper {
        let message = "`command_wrapper` would run on the worker's own system";
        let hint = "remove it: the engine mounts the image itself";
        return Err(mapper.refuse(wrapper.span, message, hint));
    }
    for name in ["pre_mount_commands", "post_mount_commands"] {
        if let Some(span) = settings.get(name).map(|setting| setting.span) {
            let message = format!("`{name}` would change the worker's own system");
            return Err(mapper.refuse(
                span,
                message,
                "remove it: the engine mounts the image itself",
            ));
        }
    }
    let source = mapper.text(settings, "source")?.unwrap_or_default();
    let parts: Vec<&str> = source.split(':').collect();
    if let [publisher, offer, sku, ..] = parts.as_slice() {
        return match wants_vm {
            true => map_marketplace_image(mapper, settings, [publisher, offer, sku]),
            false => map_distribution_base(mapper, settings, [publisher, offer, sku]),
        };
    }
    if source.starts_with("/subscriptions/") || source.contains("${") {
        return Ok(BaseImage::Azure(AzureImage {
            os: mapper.os,
            image: AzureImageId::Id(source),
        }));
    }
    let message =
        format!("`source` is {source:?}, which is neither an Azure image nor an Azure disk");
    Err(mapper.refuse(settings.span, message, FROM))
}

fn only_sudo(wrapper: &str) -> bool {
    let words = wrapper.replace("{{ .Command }}", "{{.Command}}");
    let mut words = words.split_whitespace();
    words.next_back() == Some("{{.Command}}") && words.all(|word| word == "sudo" || word == "-E")
}

/// The release, if the URL is a distribution's latest cloud image.
fn latest_cloud_release(url: &str) -> Option<(BaseDistribution, &'static str)> {
    let (_, place) = url.split_once("://")?;
    let (host, path) = place.split_once('/')?;
    let publisher = match host {
        "cloud-images.ubuntu.com" => "canonical",
        "cloud.debian.org" => "debian",
        _ => return None,
    };
    let moves = ["current", "latest", "release"];
    let is_newest = path.split('/').any(|folder| moves.contains(&folder));
    is_newest
        .then(|| marketplace_release(publisher, path, ""))
        .flatten()
}

fn map_qemu_source(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    first: &mut Option<TemplatePart>,
) -> MapResult<BaseImage> {
    let mut urls = mapper.texts(settings, "iso_url")?;
    urls.extend(mapper.texts(settings, "iso_urls")?);
    urls.retain(|url| !url.is_empty());
    let url = urls.first().cloned().unwrap_or_default();
    let is_disc = url.to_lowercase().ends_with(".iso");
    if is_disc || !mapper.is_true(settings, "disk_image") {
        return installer::map_installer_source(mapper, settings, &urls, first);
    }
    let fresh = latest_cloud_release(&url);
    *first = seed::map_cloud_init(mapper, settings, fresh.is_some())?;
    let span = settings
        .get("iso_url")
        .map_or(settings.span, |setting| setting.span);
    let file = |place| {
        Ok(BaseImage::File(BaseFile {
            format: FileFormat::Disk,
            place,
        }))
    };
    if let Some(place) = mapper.downloads.get(&url) {
        return file(place.clone());
    }
    if !url.contains("://") && !url.is_empty() {
        return file(map_local_file(mapper, &url, span)?);
    }
    if !url.starts_with("https://") && !url.starts_with("http://") && !url.contains("${") {
        let message = format!("`iso_url` is {url:?}, which is not an HTTP(S) URL");
        return Err(mapper.refuse(span, message, "use a URL that begins with https://"));
    }
    let checksum = mapper.text(settings, "iso_checksum")?.unwrap_or_default();
    if let Some((distribution, release)) = fresh
        && (checksum.contains("://") || matches!(checksum.as_str(), "" | "none"))
    {
        let release = release.to_owned();
        return Ok(BaseImage::Distribution {
            distribution,
            release,
        });
    }
    let checksum = checksum_of(mapper, settings, &url, &checksum)?;
    file(FilePlace::Url { url, checksum })
}

/// Maps an ISO or disk that is not a URL: either a repository file, or a file on the Packer user's
/// machine that the pipeline must replace.
pub(super) fn map_local_file(
    mapper: &mut BuildMapper<'_>,
    raw_path: &str,
    span: HclSpan,
) -> MapResult<FilePlace> {
    let resolved_path = resolve_template_path(mapper.around.files, mapper.around.folder, raw_path);
    let kind = |path: &String| mapper.around.files.kind(path);
    match resolved_path.as_ref().ok().and_then(kind) {
        Some(FileKind::File) => Ok(FilePlace::Path(resolved_path.unwrap_or_default())),
        Some(FileKind::Folder) => {
            let message = format!("`{raw_path}` is a directory, not a disk");
            Err(mapper.refuse(span, message, "specify the path of the disk file"))
        }
        None if mapper.is_open => {
            // A path that contains a variable without a value is still unknown.
            if !raw_path.contains("${") {
                mapper.absent.insert(raw_path.to_owned());
            }
            Ok(FilePlace::Path(raw_path.to_owned()))
        }
        None => {
            let message =
                format!("`{raw_path}` is not in the repository, and workers do not have it");
            let hint = format!(
                "add a download URL next to `template`: {}",
                download_entry(raw_path)
            );
            let problem = TemplateProblem::reference(span, message).hint(hint);
            Err(mapper.problems.push(problem))
        }
    }
}

/// The pipeline entry that tells workers where to download a file.
pub(crate) fn download_entry(raw_url: &str) -> String {
    let url = match raw_url.contains("://") {
        true => raw_url,
        false => "https://...",
    };
    format!("`downloads: {{ \"{raw_url}\": {{ url: \"{url}\", sha256: ... }} }}`")
}

/// A remote disk's checksum from the template: the digest itself, or where to find it.
pub(super) fn checksum_of(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    url: &str,
    raw_checksum: &str,
) -> MapResult<Checksum> {
    let span = settings
        .get("iso_checksum")
        .or_else(|| settings.get("iso_checksum_url"))
        .map_or(settings.span, |setting| setting.span);
    // Legacy JSON templates use a separate setting.
    let beside = mapper
        .text(settings, "iso_checksum_url")?
        .unwrap_or_default();
    let list = match raw_checksum {
        "" | "none" if !beside.is_empty() => Some(beside.as_str()),
        _ => raw_checksum.strip_prefix("file:"),
    };
    if mapper.is_open && (url.contains("${") || raw_checksum.contains("${")) {
        return Ok(Checksum::Digits(HashFunction::Sha256, "0".repeat(64)));
    }
    if let Some(list) = list.filter(|list| list.starts_with("http")) {
        return Ok(Checksum::List(list.to_owned()));
    }
    if let Some(list) = list {
        let (path, _) = mapper.path(list, span)?;
        let text = mapper.read(&path, span)?;
        let checksum = Checksum::in_list(&String::from_utf8_lossy(&text), url);
        return checksum.ok_or_else(|| {
            let message = format!("{path} has no checksum for {url}");
            let hint = "compute one with `curl -L URL | sha256sum`";
            mapper.refuse(span, message, hint)
        });
    }
    let digits = match raw_checksum.split_once(':') {
        Some((function, digits)) if HashFunction::ALL.iter().any(|f| f.as_str() == function) => {
            digits
        }
        _ => raw_checksum,
    };
    Checksum::of(digits.trim()).ok_or_else(|| {
        let message =
            format!("`iso_checksum` is {raw_checksum:?}; a remote disk requires a checksum");
        let hint = format!(
            "compute it with `curl -L URL | sha256sum` and add it next to `template`: {}",
            download_entry(url)
        );
        mapper.refuse(span, message, hint)
    })
}

/// Infers the architecture from the source's names.
pub(super) fn infer_arch(settings: &BlockSettings) -> Arch {
    let names = ["image_sku", "source", "iso_url", "iso_urls", "qemu_binary"];
    let texts = names.iter().filter_map(|name| settings.get(name));
    let is_arm = texts.map(|setting| setting.value.to_json().to_string());
    let is_arm = is_arm.into_iter().any(|text| {
        let text = text.to_lowercase();
        text.contains("arm64") || text.contains("aarch64")
    });
    if is_arm { Arch::Arm64 } else { Arch::Amd64 }
}

/// The disk size that the template specifies, if any.
fn disk_spec(mapper: &mut BuildMapper<'_>, settings: &BlockSettings) -> DiskSpec {
    let gibibytes = mapper.text(settings, "os_disk_size_gb").ok().flatten();
    let size_text = match gibibytes {
        Some(number) => Some(format!("{number}G")),
        None => mapper.text(settings, "disk_size").ok().flatten(),
    };
    let keeps_size = mapper.is_true(settings, "skip_resize_disk");
    let Some(size_text) = size_text.filter(|size_text| !size_text.contains("${") && !keeps_size)
    else {
        return DiskSpec {
            size: None,
            boot: oast_model::pipeline::BOOT_CHAIN,
            kernel_args: Vec::new(),
        };
    };
    let text = size_text.trim().to_uppercase();
    let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
    // A bare number is in MiB.
    let unit = match text[digits.len()..].trim_end_matches(['B', 'I']) {
        "" | "M" => Some(MEBIBYTE),
        "G" => Some(MEBIBYTE << 10),
        "T" => Some(MEBIBYTE << 20),
        _ => None,
    };
    let size = digits.parse::<u64>().ok().zip(unit);
    let size = size.and_then(|(number, unit)| number.checked_mul(unit));
    if size.is_none() {
        let message = format!("the disk size {size_text:?} is not valid");
        mapper.refuse(settings.span, message, "use a value such as `20G`");
    }
    DiskSpec {
        size: size.map(ByteSize::from_bytes),
        boot: oast_model::pipeline::BOOT_CHAIN,
        kernel_args: Vec::new(),
    }
}

fn image_destination(mapper: &mut BuildMapper<'_>, settings: &BlockSettings) -> ImageDestination {
    // This is only a suggestion for a pipeline file, so missing or invalid values do not matter.
    let saved_problems = mapper.problems.clone();
    let was_open = std::mem::replace(&mut mapper.is_open, true);
    let needs = mapper.needs.clone();
    let mut destination = ImageDestination::default();
    if let Some(gallery) = settings.blocks("shared_image_gallery_destination").next() {
        destination.image = mapper.text(gallery, "image_name").ok().flatten();
        destination.regions = mapper
            .texts(gallery, "replication_regions")
            .unwrap_or_default();
        for region in gallery.blocks("target_region") {
            destination
                .regions
                .extend(mapper.text(region, "name").ok().flatten());
        }
    }
    if destination.image.is_none() {
        destination.image = mapper.text(settings, "managed_image_name").ok().flatten();
    }
    mapper.is_open = was_open;
    mapper.needs = needs;
    *mapper.problems = saved_problems;
    destination
}
