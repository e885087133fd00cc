//! Sources that drive an installer with an answer file. The farm bootstraps the same packages and
//! applies the answers itself. For other systems, the real installer runs ([`iso`]).

use oast_model::pipeline::{BaseDistribution, BaseImage};

use super::answers::{autoinstall, preseed, text_of};
use super::mapper::{BuildMapper, MapResult};
use super::source::marketplace_release;
use super::{PartOutcome, TemplatePart, iso, seed};
use crate::settings::BlockSettings;

/// The URL of Packer's HTTP server in the boot command.
const SERVER: &str = "http://packer:80";
/// The template fields for that server's address.
const FIELDS: [(&str, &str); 3] = [("HTTPIP", "packer"), ("HTTPPort", "80"), ("Name", "packer")];

/// The release that an ISO installs; none for desktops, live systems and other distributions.
fn installed_release(url: &str) -> Option<(BaseDistribution, &'static str)> {
    let words = url.to_lowercase().replace("live-server", "server");
    if words.contains("desktop") || words.contains("live") {
        return None;
    }
    marketplace_release("canonical", &words, "")
        .or_else(|| marketplace_release("debian", &words, ""))
}

/// Maps a source with an installer ISO to the same release, and stores the part for its answers in
/// `first`.
pub(super) fn map_installer_source(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    urls: &[String],
    first: &mut Option<TemplatePart>,
) -> MapResult<BaseImage> {
    let Some((distribution, release)) = urls.iter().find_map(|url| installed_release(url)) else {
        return iso::map_iso_source(mapper, settings, urls);
    };
    let typed = boot_command_text(mapper, settings)?;
    let usual = match distribution {
        BaseDistribution::Ubuntu => "user-data",
        _ => "preseed.cfg",
    };
    let (folder, name) = answer_file_location(&typed, SERVER).unwrap_or_default();
    let name = if name.is_empty() { usual } else { name };
    let Some(seed) = seed::find_seed_file(mapper, settings, name, Some(folder))? else {
        let message = format!(
            "this source sends keystrokes to an installer, and its answers (`{name}`) are not in the repository"
        );
        let hint = format!(
            "add `from: {}-{release}` next to `packer:` to build that system from its packages \
             instead",
            distribution.as_str()
        );
        return Err(mapper.refuse(settings.span, message, hint));
    };
    let answers = match distribution {
        BaseDistribution::Ubuntu => seed
            .document(mapper)
            .map(|document| autoinstall::read_autoinstall(document.as_ref())),
        _ => Ok(preseed::read_preseed(&seed.text, &split_words(&typed))),
    };
    *first = Some(match answers {
        Ok(mut answers) => {
            // The base is already built from the newest packages.
            answers.is_updated = false;
            answers.part(mapper, settings, "installer", &seed)
        }
        Err(_) => seed.part("installer", PartOutcome::Refused),
    });
    Ok(BaseImage::Distribution {
        distribution,
        release: release.to_owned(),
    })
}

/// The text that `boot_command` types.
fn boot_command_text(mapper: &mut BuildMapper<'_>, settings: &BlockSettings) -> MapResult<String> {
    let mut lines = String::new();
    for line in mapper.list(settings, "boot_command")? {
        lines += &text_of(mapper, &line.value, line.span, &FIELDS)?;
    }
    Ok(without_keys(&lines))
}

/// The typed characters, with a space for each special key.
pub(super) fn without_keys(lines: &str) -> String {
    let mut text = String::new();
    for part in lines.split_inclusive('>') {
        match part.rsplit_once('<') {
            Some((before, key)) => {
                text.push_str(before);
                // A pause does not end a word.
                if !key.starts_with("wait") {
                    text.push(' ');
                }
            }
            None => text.push_str(part),
        }
    }
    text
}

/// Splits a line into words and removes the grouping quotes.
fn split_words(typed: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut quote = None;
    for c in typed.chars() {
        match (c, quote) {
            (c, Some(open)) if c == open => quote = None,
            ('"' | '\'', None) => quote = Some(c),
            (c, None) if c.is_whitespace() => words.push(String::new()),
            (c, _) => words.last_mut().expect("it begins with one").push(c),
        }
    }
    words.retain(|word| !word.is_empty());
    words
}

/// The directory and name of the answer file, if the boot command names one.
pub(super) fn answer_file_location<'a>(typed: &'a str, server: &str) -> Option<(&'a str, &'a str)> {
    let ends = |c: char| c.is_whitespace() || matches!(c, '"' | '\'' | ';' | '\\');
    if let Some((_, path)) = typed.split_once(server) {
        let path = path.split(ends).next().unwrap_or_default();
        return Some(path.rsplit_once('/').unwrap_or(("", path)));
    }
    let (_, path) = typed.split_once("file=")?;
    let path = path.split(ends).next().unwrap_or_default();
    Some(("", path.rsplit('/').next().unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_release_is_detected_from_the_iso_file_name() {
        let release = |url: &str| installed_release(url).map(|(_, release)| release);
        let debian = "https://cdimage.debian.org/debian-cd/current/amd64/iso-cd/debian-13.1.0-amd64-netinst.iso";
        assert_eq!(release(debian), Some("13"));
        let ubuntu = "https://releases.ubuntu.com/22.04/ubuntu-22.04.5-live-server-amd64.iso";
        assert_eq!(release(ubuntu), Some("22.04"));
        for other in [
            "https://releases.ubuntu.com/24.04/ubuntu-24.04.3-desktop-amd64.iso",
            "https://cdimage.debian.org/debian-live-12.5.0-amd64-gnome.iso",
            "https://download.rockylinux.org/pub/rocky/9/isos/x86_64/Rocky-9-minimal.iso",
            "ubuntu-20.04.6-live-server-amd64.iso",
        ] {
            assert_eq!(release(other), None, "{other}");
        }
    }

    #[test]
    fn the_answer_file_is_located_from_the_boot_command() {
        let place = |typed: &str| {
            answer_file_location(typed, SERVER).map(|(folder, name)| format!("{folder}|{name}"))
        };
        let place = |typed: &str| place(&typed.replace("SERVER", SERVER)).unwrap_or_default();
        assert_eq!(
            place("auto url=SERVER/debian/preseed.cfg quiet"),
            "/debian|preseed.cfg"
        );
        assert_eq!(place("\"ds=nocloud-net;s=SERVER/\" ---"), "|");
        assert_eq!(place("preseed/file=/media/answers.cfg"), "|answers.cfg");
        assert_eq!(place("priority=critical"), "");
    }
}
