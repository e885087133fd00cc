//! Sources with an ISO image of a system that the farm cannot bootstrap from packages. The
//! installer runs once in a VM on the worker, and the steps start from its disk.
//!
//! Packer waits for a login, but here the installation ends when the installer reboots. Templates
//! that provision inside the ISO's live system are therefore rejected. The root gets a file system
//! that steps can modify ([`layout`]).

mod arguments;
mod layout;

use std::collections::BTreeMap;

use oast_model::keystrokes;
use oast_model::pipeline::{
    Arch, BaseFile, BaseImage, DriveInterface, FileFormat, FilePlace, INSTALLER_MEMORY,
    INSTALLER_TIMEOUT, INSTALLER_WAIT, IsoInstallation, OsFamily,
};
use oast_model::units::{ByteSize, TimeSpan};

use super::installer::{answer_file_location, without_keys};
use super::mapper::{BuildMapper, MapResult};
use super::seed;
use super::source::{FROM, checksum_of, infer_arch, map_local_file};
use crate::files::{FileKind, folder_of, join_path, normalize_path};
use crate::functions::times::parse_go_duration;
use crate::problem::TemplateProblem;
use crate::settings::BlockSettings;
use crate::syntax::HclSpan;
use crate::value::HclValue;

use layout::{InstallerTarget, PartitionLayout};

/// The answer file server as the VM sees it ([`oast_model::pipeline::INSTALLER_WEB`]).
const SERVER: &str = "http://10.0.2.2:8000";
/// The template fields for that server's address.
const FIELDS: [(&str, &str); 3] = [
    ("HTTPIP", "10.0.2.2"),
    ("HTTPPort", "8000"),
    ("Name", "packer"),
];
/// Packer's default label for the small disk.
const LABEL: &str = "packer";
const LABEL_MAX: usize = 11;
/// Maximum size of a text on the small disk, because it is stored in the ledger.
const TEXT_MAX: usize = 256 << 10;

/// Maps the source to a disk that its installer creates.
pub(super) fn map_iso_source(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    urls: &[String],
) -> MapResult<BaseImage> {
    check_supported(mapper, settings)?;
    let disc = iso_location(mapper, settings, urls)?;
    let mut keys = Vec::new();
    for line in mapper.list(settings, "boot_command")? {
        let text = mapper.text_of(&line.value, line.span, &FIELDS)?;
        if let Err(why) = keystrokes::parse_keystrokes(&text) {
            let message = format!("`boot_command` {why}");
            return Err(mapper.refuse(
                line.span,
                message,
                "use only keys that exist on a US keyboard",
            ));
        }
        keys.push(text);
    }
    let typed = without_keys(&keys.concat());
    let answers = match typed.contains(SERVER) {
        true => http_directory(mapper, settings)?,
        false => None,
    };
    let mut texts = inline_files(mapper, settings, "http_content")?;
    let on_disk = small_disk(mapper, settings)?;
    let label = match on_disk.is_empty() {
        true => None,
        false => Some(cd_label(mapper, settings)?),
    };
    texts.extend(on_disk);
    let served = answer_file(mapper, settings, &typed)?;
    let all_texts = served.iter().map(|(_, text)| text).chain(texts.values());
    if !all_texts
        .chain([&typed])
        .any(|text| ends_with_shutdown(text))
    {
        if mapper.is_open && urls.iter().any(|url| url.contains("${")) {
            let message = "the base is unknown while `iso_url` uses a variable without a value";
            return Err(mapper.refuse(
                settings.span,
                message,
                "set the variable, or name a file of variables",
            ));
        }
        let message = "neither the boot command nor the served files reboot the VM after installation, so the provisioners would run in the ISO's live system";
        let hint = "end the installation with `reboot`, or set another base with `from:` next to `packer:`";
        return Err(mapper.refuse(settings.span, message, hint));
    }
    let drive = arguments::drive_interface(mapper, settings)?;
    let target = InstallerTarget {
        disc: urls.first().map_or("", String::as_str),
        disk: match drive {
            DriveInterface::Virtio => "vda",
            DriveInterface::Sata => "sda",
        },
    };
    ensure_layout(mapper, settings, &mut texts, served, target)?;
    let installation = IsoInstallation {
        disc,
        keys,
        wait: read_duration(mapper, settings, "boot_wait")?.unwrap_or(INSTALLER_WAIT),
        answers,
        texts,
        label,
        firmware: arguments::vm_firmware(mapper, settings),
        drive,
        memory: vm_memory(mapper, settings)?,
        timeout: login_timeout(mapper, settings)?,
    };
    Ok(BaseImage::File(BaseFile {
        format: FileFormat::Disk,
        place: FilePlace::Installer(Box::new(installation)),
    }))
}

/// Rejects features that the worker's VMs lack.
fn check_supported(mapper: &mut BuildMapper<'_>, settings: &BlockSettings) -> MapResult<()> {
    if mapper.os == OsFamily::Windows {
        let message =
            "this source runs a Windows installer, but Windows images can be baked only on Azure";
        return Err(mapper.refuse(settings.span, message, FROM));
    }
    if infer_arch(settings) == Arch::Arm64 {
        let message = "this source runs an arm64 installer, but installer VMs are amd64";
        return Err(mapper.refuse(settings.span, message, FROM));
    }
    for name in ["floppy_files", "floppy_dirs", "floppy_content"] {
        let span = settings.get(name).map(|setting| setting.span);
        if let Some(span) = span
            && !mapper.texts(settings, name).unwrap_or_default().is_empty()
        {
            let message = format!("`{name}` is not supported: installer VMs have no floppy drive");
            return Err(mapper.refuse(span, message, "serve the files with `http_directory`"));
        }
    }
    arguments::check_supported(mapper, settings)
}

fn iso_location(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    urls: &[String],
) -> MapResult<FilePlace> {
    let span = ["iso_url", "iso_urls"]
        .iter()
        .find_map(|name| settings.get(name))
        .map_or(settings.span, |setting| setting.span);
    if let Some(place) = urls.iter().find_map(|url| mapper.downloads.get(url)) {
        return Ok(place.clone());
    }
    let is_web = |url: &&String| url.starts_with("https://") || url.starts_with("http://");
    if let Some(url) = urls.iter().find(|url| is_web(url) || url.contains("${")) {
        let raw_text = mapper.text(settings, "iso_checksum")?.unwrap_or_default();
        let checksum = checksum_of(mapper, settings, url, &raw_text)?;
        return Ok(FilePlace::Url {
            url: url.clone(),
            checksum,
        });
    }
    let Some(raw_text) = urls.first() else {
        return Err(mapper.refuse(settings.span, "this source has no `iso_url`", FROM));
    };
    map_local_file(mapper, raw_text, span)
}

/// The directory of the commit that Packer's HTTP server serves.
fn http_directory(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
) -> MapResult<Option<String>> {
    let Some(raw_path) = mapper.text(settings, "http_directory")? else {
        return Ok(None);
    };
    let span = settings
        .get("http_directory")
        .map_or(settings.span, |s| s.span);
    let (path, _) = mapper.path(&raw_path, span)?;
    Ok(Some(match path.is_empty() {
        true => ".".to_owned(),
        false => path,
    }))
}

/// Files whose contents are inline in the template.
fn inline_files(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    name: &str,
) -> MapResult<BTreeMap<String, String>> {
    let mut texts = BTreeMap::new();
    let Some(setting) = settings.get(name).cloned() else {
        return Ok(texts);
    };
    if let HclValue::Object(files) = &setting.value {
        for (path, content) in files {
            let text = mapper.text_of(content, setting.span, &[])?;
            let Some(path) = normalize_path(path).filter(|path| !path.is_empty()) else {
                let message = format!("`{path}` in `{name}` is not a valid file path");
                let problem = TemplateProblem::expression(setting.span, message);
                return Err(mapper.problems.push(problem));
            };
            texts.insert(path, text);
        }
    }
    Ok(texts)
}

/// The files of the small disk, by path.
fn small_disk(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
) -> MapResult<BTreeMap<String, String>> {
    let mut texts = inline_files(mapper, settings, "cd_content")?;
    for file in mapper.list(settings, "cd_files")? {
        let raw_path = mapper.text_of(&file.value, file.span, &[])?;
        let (path, inside) = match raw_path.strip_suffix("/*") {
            Some(folder) => (mapper.path(folder, file.span)?.0, true),
            None => (mapper.path(&raw_path, file.span)?.0, false),
        };
        let top = match inside {
            true => path.clone(),
            false => folder_of(&path).to_owned(),
        };
        let files = match mapper.around.files.kind(&path) {
            Some(FileKind::Folder) => mapper.around.files.below(&path),
            _ => vec![path],
        };
        for path in files {
            let name = path.strip_prefix(&top).unwrap_or(&path);
            let name = name.trim_start_matches('/').to_owned();
            let text = small_text(mapper, &path, file.span)?;
            texts.insert(name, text);
        }
    }
    Ok(texts)
}

fn small_text(mapper: &mut BuildMapper<'_>, path: &str, span: HclSpan) -> MapResult<String> {
    let bytes = mapper.read(path, span)?;
    let text = String::from_utf8(bytes).ok();
    text.filter(|text| text.len() <= TEXT_MAX).ok_or_else(|| {
        let message = format!(
            "{path} must be a text file of at most {} KiB",
            TEXT_MAX >> 10
        );
        let hint = "the CD can hold only text files; serve larger files with `http_directory`";
        mapper.refuse(span, message, hint)
    })
}

fn cd_label(mapper: &mut BuildMapper<'_>, settings: &BlockSettings) -> MapResult<String> {
    let label = mapper.text(settings, "cd_label")?;
    let label = label.unwrap_or_else(|| LABEL.to_owned());
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if (1..=LABEL_MAX).contains(&label.len()) && label.chars().all(is_plain) {
        return Ok(label);
    }
    let span = settings.get("cd_label").map_or(settings.span, |s| s.span);
    let message = format!("`cd_label` is {label:?}, which is not a valid label");
    let hint = format!("use at most {LABEL_MAX} letters and digits");
    Err(mapper.refuse(span, message, hint))
}

/// The answer file that the boot command names, if any: its served path and its text.
fn answer_file(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    typed: &str,
) -> MapResult<Option<(String, String)>> {
    // cloud-init is given only a directory.
    let usual = |name| match typed.contains("nocloud") && str::is_empty(name) {
        true => "user-data",
        false => name,
    };
    let found = answer_file_location(typed, SERVER).map(|(folder, name)| (folder, usual(name)));
    let Some((folder, name)) = found.filter(|(_, name)| !name.is_empty()) else {
        return Ok(None);
    };
    let found = seed::find_seed_file(mapper, settings, name, Some(folder))?;
    match found {
        Some(seed) => {
            let path = join_path(folder.trim_start_matches('/'), name);
            Ok(Some((path, seed.text)))
        }
        None if mapper.is_open => Ok(None),
        None => {
            let message = format!(
                "this source sends keystrokes to an installer, and its answers (`{name}`) are not in the repository"
            );
            Err(mapper.refuse(settings.span, message, FROM))
        }
    }
}

/// Ensures that the system gets a root that steps can modify. A file from the commit is served
/// either unchanged or replaced by a rewritten text.
fn ensure_layout(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    texts: &mut BTreeMap<String, String>,
    served: Option<(String, String)>,
    target: InstallerTarget<'_>,
) -> MapResult<()> {
    let served = served.filter(|(path, _)| !texts.contains_key(path));
    let own = texts
        .iter()
        .map(|(path, text)| (path.clone(), text.clone()));
    let all: Vec<_> = own.chain(served).collect();
    for (path, text) in all {
        match layout::check_layout(&text, target) {
            PartitionLayout::Fits => {}
            PartitionLayout::Changed { text, was } => {
                let message = format!(
                    "{path} would put the system on {was}; using a single ext4 file system \
                     instead, so that steps can modify it"
                );
                let hint = "this is harmless unless programs in the image depend on that layout";
                let problem = TemplateProblem::refused(settings.span, message)
                    .hint(hint)
                    .warning();
                mapper.problems.push(problem);
                texts.insert(path, text);
            }
            PartitionLayout::Refused(why) => {
                let message = format!("{path} would put the system on {why}");
                let hint = "select ext4 in the installer's answers; steps cannot modify other \
                    file systems";
                return Err(mapper.refuse(settings.span, message, hint));
            }
        }
    }
    Ok(())
}

/// Whether the installation ends with a reboot or shutdown. Debian's and Ubuntu's installers always
/// do; other answer files must request it.
fn ends_with_shutdown(text: &str) -> bool {
    let words = ["reboot", "poweroff", "shutdown", "\nd-i ", "autoinstall:"];
    text.starts_with("d-i ") || words.iter().any(|word| text.contains(word))
}

/// The VM's memory. Giving it more than the template requests is harmless.
fn vm_memory(mapper: &mut BuildMapper<'_>, settings: &BlockSettings) -> MapResult<ByteSize> {
    let mebibytes = mapper.number(settings, "memory")?.unwrap_or_default();
    let size = ByteSize::from_bytes(u64::from(mebibytes) << 20);
    Ok(size.max(INSTALLER_MEMORY))
}

/// How long Packer would wait for a login.
fn login_timeout(mapper: &mut BuildMapper<'_>, settings: &BlockSettings) -> MapResult<TimeSpan> {
    let mut longest = INSTALLER_TIMEOUT;
    for name in ["ssh_timeout", "ssh_wait_timeout", "shutdown_timeout"] {
        longest = longest.max(read_duration(mapper, settings, name)?.unwrap_or(longest));
    }
    Ok(longest)
}

/// Reads a duration. A negative one, which makes Packer skip the wait, counts as zero.
fn read_duration(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    name: &str,
) -> MapResult<Option<TimeSpan>> {
    let Some(text) = mapper.text(settings, name)? else {
        return Ok(None);
    };
    if text.starts_with('-') {
        return Ok(Some(TimeSpan::from_millis(0)));
    }
    if let Some(length) = parse_go_duration(&text) {
        let milliseconds = u64::try_from(length.as_millis()).unwrap_or_default();
        return Ok(Some(TimeSpan::from_millis(milliseconds)));
    }
    let span = settings
        .get(name)
        .map_or(settings.span, |setting| setting.span);
    let message = format!("`{name}` is {text:?}, which is not a valid duration");
    Err(mapper.refuse(span, message, "use a value such as `10s` or `1h`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn installer_answers_are_recognized_as_ending_in_a_reboot() {
        assert!(ends_with_shutdown(
            "d-i debian-installer/locale string en_US\n"
        ));
        assert!(ends_with_shutdown("lang en_US\nreboot --eject\n"));
        assert!(!ends_with_shutdown("systemctl start sshd<enter>"));
    }
}
