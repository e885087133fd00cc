//! The image's own package sources and apt's lists for them.
//!
//! The release files and indices that the base was built from are stored in apt's lists directory,
//! so that `apt-get install` works in a step without `apt-get update` and sees the same candidates
//! as the base. They are named after the image's sources. An archive signs its contents, not its
//! URL, so a mirror's copy is equally valid.

use std::cmp::Reverse;
use std::io;

use oast_sandbox::root_tree::{EntryAttributes, RootTree};

use super::archive::{AptArchiveError, VerifiedArchives};
use super::distribution::{DistributionRelease, ImageSource};
use super::fetch::CachingFetcher;
use super::release::ReleaseFile;

/// Sources or lists that cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum ListsError {
    #[error(transparent)]
    Archive(#[from] AptArchiveError),
    #[error("cannot write the image's package sources: /{path}")]
    Write {
        path: String,
        #[source]
        source: io::Error,
    },
    #[error(
        "cannot write the image's package sources: `{line}` must have the form \
         `deb http://host/debian suite component`"
    )]
    Line { line: String },
}

/// One suite of the image's sources.
#[derive(Clone, Debug, PartialEq, Eq)]
struct SuiteEntry {
    uri: String,
    suite: String,
    components: Vec<String>,
}

/// Writes the sources and their lists. `extracts` replace the full indices, in the same order.
pub fn write_sources_and_lists(
    tree: &RootTree,
    distribution: &DistributionRelease,
    sources: Option<&[String]>,
    archives: &VerifiedArchives,
    fetcher: &CachingFetcher,
    architecture: &str,
    extracts: Option<&[String]>,
) -> Result<(), ListsError> {
    let writer = ListsWriter { tree };
    let entries = match sources {
        Some(lines) => {
            let entries = parse_lines(lines)?;
            let mut text = lines.join("\n");
            text.push('\n');
            writer.file("etc/apt/sources.list", text.as_bytes(), 0)?;
            entries
        }
        None => {
            let family = distribution.family.name();
            let path = format!("etc/apt/sources.list.d/{family}.sources");
            writer.file(
                &path,
                format_deb822(distribution.image_sources).as_bytes(),
                0,
            )?;
            default_entries(distribution.image_sources)
        }
    };
    for entry in &entries {
        let Some((position, release)) = archive_for(entry, archives, architecture) else {
            continue;
        };
        let base = file_name(&format!("{}/dists/{}", entry.uri, entry.suite));
        let base = format!("var/lib/apt/lists/{base}");
        match &release.detached {
            None => writer.file(&format!("{base}_InRelease"), &release.signed, release.date)?,
            Some(signature) => {
                writer.file(&format!("{base}_Release"), &release.signed, release.date)?;
                writer.file(&format!("{base}_Release.gpg"), signature, release.date)?;
            }
        }
        // Further archives of the suite have no source in the image, so they join its first list.
        let mut additions = String::new();
        for ((of, index), extract) in archives.indices.iter().zip(extracts.unwrap_or_default()) {
            let other = &archives.releases[*of];
            let is_wanted =
                other.origin != release.origin || entry.components.contains(&index.component);
            if *of != position && other.source.suite == entry.suite && is_wanted {
                additions.push_str(extract);
            }
        }
        for (place, (of, index)) in archives.indices.iter().enumerate() {
            if *of != position || !entry.components.contains(&index.component) {
                continue;
            }
            let component = file_name(&index.component);
            let name = format!("{base}_{component}_binary-{architecture}_Packages");
            if let Some(extracts) = extracts {
                let list = extracts[place].clone() + &std::mem::take(&mut additions);
                writer.file(&name, list.as_bytes(), release.date)?;
                continue;
            }
            let bytes = archives.compressed(fetcher, release, index)?;
            writer.file(&format!("{name}.zst"), &bytes, release.date)?;
        }
    }
    Ok(())
}

/// The archive that stands for a source of the image, and its position. Vendors use the
/// distribution's suite names too, so it is the one at that address, or else the largest that has
/// one of the source's components.
fn archive_for<'a>(
    entry: &SuiteEntry,
    archives: &'a VerifiedArchives,
    architecture: &str,
) -> Option<(usize, &'a ReleaseFile)> {
    let indices = archives.indices.iter();
    indices
        .filter(|(_, index)| entry.components.contains(&index.component))
        .map(|(position, _)| (*position, &archives.releases[*position]))
        .filter(|(_, release)| release.source.suite == entry.suite)
        .min_by_key(|(_, release)| {
            let is_elsewhere = release.source.url != entry.uri;
            (is_elsewhere, Reverse(release.size(architecture)))
        })
}

struct ListsWriter<'a> {
    tree: &'a RootTree,
}

impl ListsWriter<'_> {
    fn file(&self, path: &str, bytes: &[u8], modified: i64) -> Result<(), ListsError> {
        self.tree
            .write(path, bytes, EntryAttributes::root(0o644, modified))
            .map_err(|source| ListsError::Write {
                path: path.to_owned(),
                source,
            })
    }
}

fn format_deb822(sources: &[ImageSource]) -> String {
    sources
        .iter()
        .map(|source| {
            format!(
                "Types: deb\nURIs: {}\nSuites: {}\nComponents: {}\nSigned-By: {}\n",
                source.uri,
                source.suites.join(" "),
                source.components.join(" "),
                source.signed_by
            )
        })
        .collect::<Vec<_>>()
        .join("\n")
}

fn default_entries(sources: &[ImageSource]) -> Vec<SuiteEntry> {
    let owned = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
    sources
        .iter()
        .flat_map(|source| {
            source.suites.iter().map(|suite| SuiteEntry {
                uri: source.uri.to_owned(),
                suite: (*suite).to_owned(),
                components: owned(source.components),
            })
        })
        .collect()
}

fn parse_lines(lines: &[String]) -> Result<Vec<SuiteEntry>, ListsError> {
    let mut entries = Vec::new();
    for line in lines {
        let wrong = || ListsError::Line { line: line.clone() };
        let text = line.split('#').next().unwrap_or_default().trim();
        if text.is_empty() || text.starts_with("deb-src") {
            continue;
        }
        let rest = text.strip_prefix("deb ").ok_or_else(wrong)?.trim_start();
        let rest = match rest.strip_prefix('[') {
            Some(options) => options.split_once(']').ok_or_else(wrong)?.1,
            None => rest,
        };
        let mut words = rest.split_whitespace().map(ToOwned::to_owned);
        let (Some(uri), Some(suite)) = (words.next(), words.next()) else {
            return Err(wrong());
        };
        entries.push(SuiteEntry {
            uri: uri.trim_end_matches('/').to_owned(),
            suite,
            components: words.collect(),
        });
    }
    Ok(entries)
}

/// apt's name for the stored copy of an address: no scheme, no login, slashes as underscores.
fn file_name(url: &str) -> String {
    use std::fmt::Write as _;
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
    let whole = if path.is_empty() {
        host.to_owned()
    } else {
        format!("{host}/{path}")
    };
    let mut out = String::new();
    for c in whole.chars() {
        match c {
            '/' => out.push('_'),
            '\\' | '|' | '{' | '}' | '[' | ']' | '<' | '>' | '"' | '^' | '~' | '_' | '=' | '!'
            | '@' | '#' | '$' | '%' | '*' => {
                let _ = write!(out, "%{:02x}", c as u32);
            }
            c => out.push(c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_become_the_file_names_that_apt_uses() {
        assert_eq!(
            file_name("http://deb.debian.org/debian/dists/bookworm"),
            "deb.debian.org_debian_dists_bookworm"
        );
        assert_eq!(
            file_name("https://user:pw@m.example:8080/my_deb/dists/a"),
            "m.example:8080_my%5fdeb_dists_a"
        );
    }

    #[test]
    fn lines_of_the_pipeline_are_understood_or_refused() {
        let lines = [
            "# mine".to_owned(),
            "deb [signed-by=/k] http://m/d/ s main extra".to_owned(),
        ];
        let entries = parse_lines(&lines).unwrap();
        assert_eq!(entries[0].components, ["main", "extra"]);
        assert_eq!(entries[0].uri, "http://m/d");
        assert!(parse_lines(&["http://m/d s main".to_owned()]).is_err());
    }
}
