//! Packages indices: the stanzas of an archive, parsed in place.
//!
//! A Debian index is 50 MB of text with 63,000 stanzas, so nothing is copied: every field is a
//! slice of the text, and dependency fields are split only when the solver needs them. The caller
//! must first verify the text against a signed release file.

use std::collections::{HashMap, HashSet};

use memchr::memchr;
use memchr::memmem::Finder;
use oast_types::debian_version::{self, VersionRelation};
use oast_types::suggest::nearest_match;

/// The required fields of a stanza, with its digest, are longer than this.
const STANZA_BYTES_MIN: usize = 100;

/// One stanza of a Packages index. All fields borrow from the index's text.
#[derive(Clone, Debug, Default)]
pub struct IndexedPackage<'a> {
    pub name: &'a str,
    pub version: &'a str,
    pub architecture: &'a str,
    pub multi_arch: &'a str,
    pub priority: &'a str,
    pub essential: bool,
    pub depends: &'a str,
    pub pre_depends: &'a str,
    pub recommends: &'a str,
    pub provides: &'a str,
    pub conflicts: &'a str,
    pub breaks: &'a str,
    pub replaces: &'a str,
    pub filename: &'a str,
    pub size: u64,
    pub sha256: &'a str,
    /// Which source (in the order of the caller's list) carries it.
    pub source: usize,
    /// The stanza's text in the index.
    pub text: &'a str,
}

/// An index that cannot be used.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum PackageIndexError {
    #[error("cannot read stanza {stanza} of the package index: it has no `{field}` field")]
    MissingField { stanza: usize, field: &'static str },
    #[error("cannot read package {package} in the package index: `{value}` is not a valid size")]
    Size { package: String, value: String },
    #[error(
        "cannot read package {package} in the package index: `{value}` is not a SHA-256 digest; \
         the archive is too old to be supported"
    )]
    Digest { package: String, value: String },
}

/// All candidates of one system: every index of every suite, for one architecture.
#[derive(Debug, Default)]
pub struct PackageIndex<'a> {
    packages: Vec<IndexedPackage<'a>>,
    by_name: HashMap<&'a str, Vec<usize>>,
    providers: HashMap<&'a str, Vec<usize>>,
}

impl<'a> PackageIndex<'a> {
    /// An empty index with room for the stanzas of these texts. Growing to the size of Debian's would
    /// take three times the memory.
    pub fn sized_for(texts: &[String]) -> Self {
        let separator = Finder::new("\n\n");
        let stanzas = |text: &String| separator.find_iter(text.as_bytes()).count() + 1;
        // Blank lines must not reserve more than their text could fill.
        let bounded = |text: &String| stanzas(text).min(text.len() / STANZA_BYTES_MIN);
        let count = texts.iter().map(bounded).sum();
        Self {
            packages: Vec::with_capacity(count),
            by_name: HashMap::with_capacity(count),
            providers: HashMap::new(),
        }
    }

    /// Adds the stanzas of one index that fit `architecture`.
    pub fn add(
        &mut self,
        text: &'a str,
        architecture: &str,
        source: usize,
    ) -> Result<(), PackageIndexError> {
        for (stanza, fields) in ControlStanzas::new(text).enumerate() {
            let package = IndexedPackage::read(&fields, stanza, source)?;
            if package.architecture != architecture && package.architecture != "all" {
                continue;
            }
            let position = self.packages.len();
            for provided in parse_relations(package.provides).flatten() {
                self.providers
                    .entry(provided.name)
                    .or_default()
                    .push(position);
            }
            self.by_name.entry(package.name).or_default().push(position);
            self.packages.push(package);
        }
        Ok(())
    }

    pub fn len(&self) -> usize {
        self.packages.len()
    }

    pub fn is_empty(&self) -> bool {
        self.packages.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &IndexedPackage<'a>> {
        self.packages.iter()
    }

    /// The candidate of a name: its newest version, the earlier source when versions are equal.
    pub fn candidate(&self, name: &str) -> Option<&IndexedPackage<'a>> {
        let positions = self.by_name.get(name)?;
        let mut newest: Option<&IndexedPackage<'a>> = None;
        for package in positions.iter().map(|position| &self.packages[*position]) {
            if newest
                .is_none_or(|best| debian_version::compare(package.version, best.version).is_gt())
            {
                newest = Some(package);
            }
        }
        newest
    }

    /// Candidates that provide a virtual name in a version that satisfies `dependency`, by package
    /// priority and then by name, so that the choice does not depend on the index's order.
    pub fn providers(&self, dependency: &PackageDependency<'_>) -> Vec<&IndexedPackage<'a>> {
        let Some(positions) = self.providers.get(dependency.name) else {
            return Vec::new();
        };
        let mut providers: Vec<&IndexedPackage<'a>> = positions
            .iter()
            .map(|position| &self.packages[*position])
            .filter(|package| package.provides(dependency))
            .filter(|package| {
                self.candidate(package.name)
                    .is_some_and(|best| best.version == package.version)
            })
            .collect();
        providers.sort_by_key(|package| (priority_rank(package.priority), package.name));
        providers.dedup_by_key(|package| package.name);
        providers
    }

    /// The packages relevant to installing or updating `names`, in index order: all versions of
    /// those packages, of their dependencies of any kind, and of the providers of those
    /// dependencies.
    pub fn reachable<'s>(
        &'s self,
        names: impl IntoIterator<Item = &'s str>,
    ) -> Vec<&'s IndexedPackage<'a>>
    where
        'a: 's,
    {
        let mut pending_names: Vec<&'s str> = names.into_iter().collect();
        let mut visited: HashSet<&'s str> = pending_names.iter().copied().collect();
        let mut is_reachable = vec![false; self.packages.len()];
        while let Some(name) = pending_names.pop() {
            let positions = self.by_name.get(name).into_iter().flatten();
            let providing = self.providers.get(name).into_iter().flatten();
            for position in positions.chain(providing).copied() {
                if std::mem::replace(&mut is_reachable[position], true) {
                    continue;
                }
                let package = &self.packages[position];
                let fields = [package.pre_depends, package.depends, package.recommends];
                let needs = fields.into_iter().flat_map(parse_relations).flatten();
                // Include the other versions of a provider.
                let names = needs.map(|need| need.name).chain([package.name]);
                pending_names.extend(names.filter(|name| visited.insert(*name)));
            }
        }
        let all = self.packages.iter().zip(is_reachable);
        all.filter_map(|(package, is_reachable)| is_reachable.then_some(package))
            .collect()
    }

    /// Names that look like `name`, for an error message.
    pub fn similar(&self, name: &str) -> Vec<&'a str> {
        let mut candidate: Vec<&'a str> = self.by_name.keys().copied().collect();
        candidate.sort_by_key(|candidate| (candidate.len().abs_diff(name.len()), *candidate));
        // `libgson-java` matches `libgoogle-gson-java`, and `mysql-server` matches several
        // packages. A single word would match too many names.
        let name_words = package_name_parts(name);
        let has_all = |candidate: &&&str| {
            let words = package_name_parts(candidate);
            name_words.len() > 1 && name_words.iter().all(|word| words.contains(word))
        };
        let longer = candidate.iter().filter(has_all).take(SIMILAR_NAMES - 1);
        let slip = nearest_match(name, candidate.iter().copied());
        let begin_alike = |candidate: &&&str| {
            candidate.len() > 2 && (candidate.starts_with(name) || name.starts_with(**candidate))
        };
        let alike = candidate.iter().filter(begin_alike);
        let mut names: Vec<&'a str> = Vec::new();
        for found in longer.chain(&slip).chain(alike) {
            if names.len() < SIMILAR_NAMES && !names.contains(found) {
                names.push(found);
            }
        }
        names
    }
}

/// The parts of a package name, without the `lib` prefix.
fn package_name_parts(name: &str) -> Vec<&str> {
    let parts = name.split(['-', '.', '+']).filter(|part| !part.is_empty());
    parts
        .map(|part| {
            part.strip_prefix("lib")
                .filter(|rest| !rest.is_empty())
                .unwrap_or(part)
        })
        .collect()
}

/// How many similar names an error offers.
const SIMILAR_NAMES: usize = 3;

fn priority_rank(priority: &str) -> u8 {
    match priority {
        "required" => 0,
        "important" => 1,
        "standard" => 2,
        "optional" => 3,
        _ => 4,
    }
}

impl<'a> IndexedPackage<'a> {
    fn read(
        fields: &ControlStanza<'a>,
        stanza: usize,
        source: usize,
    ) -> Result<Self, PackageIndexError> {
        let mut package = Self {
            source,
            text: fields.text(),
            ..Self::default()
        };
        let mut size = "";
        for (key, value) in fields.iter() {
            match key {
                "Package" => package.name = value,
                "Version" => package.version = value,
                "Architecture" => package.architecture = value,
                "Multi-Arch" => package.multi_arch = value,
                "Priority" => package.priority = value,
                "Essential" => package.essential = value == "yes",
                "Depends" => package.depends = value,
                "Pre-Depends" => package.pre_depends = value,
                "Recommends" => package.recommends = value,
                "Provides" => package.provides = value,
                "Conflicts" => package.conflicts = value,
                "Breaks" => package.breaks = value,
                "Replaces" => package.replaces = value,
                "Filename" => package.filename = value,
                "Size" => size = value,
                "SHA256" => package.sha256 = value,
                _ => {}
            }
        }
        for (field, value) in [
            ("Package", package.name),
            ("Version", package.version),
            ("Architecture", package.architecture),
            ("Filename", package.filename),
            ("Size", size),
        ] {
            if value.is_empty() {
                return Err(PackageIndexError::MissingField { stanza, field });
            }
        }
        package.size = size.parse().map_err(|_| PackageIndexError::Size {
            package: package.name.to_owned(),
            value: size.to_owned(),
        })?;
        if package.sha256.len() != 64 || !package.sha256.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(PackageIndexError::Digest {
                package: package.name.to_owned(),
                value: package.sha256.to_owned(),
            });
        }
        Ok(package)
    }

    /// Whether this package satisfies a dependency by its own name.
    pub fn satisfies_by_name(&self, dependency: &PackageDependency<'_>) -> bool {
        self.name == dependency.name && dependency.admits(self.version)
    }

    /// Whether this package provides the wanted name. Only a versioned `Provides` entry satisfies a
    /// versioned dependency.
    pub fn provides(&self, dependency: &PackageDependency<'_>) -> bool {
        parse_relations(self.provides).flatten().any(|provided| {
            provided.name == dependency.name
                && match (dependency.constraint, provided.constraint) {
                    (None, _) => true,
                    (Some(_), None) => false,
                    (Some((relation, version)), Some((_, offered))) => {
                        relation.holds(offered, version)
                    }
                }
        })
    }

    /// Whether this package satisfies a dependency by name or through `Provides`.
    pub fn satisfies(&self, dependency: &PackageDependency<'_>) -> bool {
        self.satisfies_by_name(dependency) || self.provides(dependency)
    }
}

/// One alternative of a dependency: a name and perhaps a version constraint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PackageDependency<'a> {
    pub name: &'a str,
    pub constraint: Option<(VersionRelation, &'a str)>,
}

impl<'a> PackageDependency<'a> {
    /// A dependency on any version of a name.
    pub fn any(name: &'a str) -> Self {
        Self {
            name,
            constraint: None,
        }
    }

    fn admits(&self, version: &str) -> bool {
        self.constraint
            .is_none_or(|(relation, wanted)| relation.holds(version, wanted))
    }

    fn parse(text: &'a str) -> Option<Self> {
        // Binary packages have neither build profiles `<…>` nor architecture lists `[…]`, but
        // stripping the latter costs nothing.
        let text = text.split('[').next().unwrap_or(text).trim();
        let (name, constraint) = match text.split_once('(') {
            None => (text, None),
            Some((name, rest)) => {
                let rest = rest.trim_end().strip_suffix(')')?.trim();
                let split = rest.find(|c: char| !matches!(c, '<' | '>' | '='))?;
                let relation = VersionRelation::parse(&rest[..split])?;
                (name, Some((relation, rest[split..].trim())))
            }
        };
        // `python3:any` is satisfied by the package of any architecture, so by ours.
        let name = name.trim().split(':').next().unwrap_or_default();
        (!name.is_empty()).then_some(Self { name, constraint })
    }
}

impl std::fmt::Display for PackageDependency<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.constraint {
            None => f.write_str(self.name),
            Some((relation, version)) => {
                write!(f, "{} ({} {version})", self.name, relation.as_str())
            }
        }
    }
}

/// Splits a dependency field into groups of alternatives; any one alternative satisfies its group.
/// Unparsable parts are skipped, because dpkg checks them again when it configures.
pub fn parse_relations(field: &str) -> impl Iterator<Item = Vec<PackageDependency<'_>>> {
    field
        .split(',')
        .map(|group| {
            group
                .split('|')
                .filter_map(PackageDependency::parse)
                .collect::<Vec<_>>()
        })
        .filter(|group| !group.is_empty())
}

/// The paragraphs of a control file.
#[derive(Debug)]
pub struct ControlStanzas<'a> {
    rest: &'a str,
    /// Finds the end of a stanza. An index has tens of thousands of stanzas.
    end: Finder<'static>,
}

impl<'a> ControlStanzas<'a> {
    pub fn new(text: &'a str) -> Self {
        Self {
            rest: text,
            end: Finder::new("\n\n"),
        }
    }
}

impl<'a> Iterator for ControlStanzas<'a> {
    type Item = ControlStanza<'a>;

    fn next(&mut self) -> Option<ControlStanza<'a>> {
        let start = self.rest.trim_start_matches(['\n', '\r']);
        if start.trim().is_empty() {
            self.rest = "";
            return None;
        }
        let end = self.end.find(start.as_bytes()).unwrap_or(start.len());
        let (text, rest) = start.split_at(end);
        self.rest = rest;
        Some(ControlStanza { text })
    }
}

/// One paragraph of a control file.
#[derive(Clone, Copy, Debug)]
pub struct ControlStanza<'a> {
    text: &'a str,
}

impl<'a> ControlStanza<'a> {
    pub fn text(&self) -> &'a str {
        self.text
    }

    /// The fields in order. A value keeps its continuation lines and is only trimmed at its ends.
    pub fn iter(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let mut rest = self.text;
        std::iter::from_fn(move || {
            while !rest.is_empty() {
                let bytes = rest.as_bytes();
                let mut end = 0;
                // A field ends at the first line that does not start with white space.
                loop {
                    end += memchr(b'\n', &bytes[end..]).map_or(bytes.len() - end, |at| at + 1);
                    if !matches!(bytes.get(end), Some(b' ' | b'\t')) {
                        break;
                    }
                }
                let colon = memchr(b':', &bytes[..end]);
                let (field, below) = rest.split_at(end);
                rest = below;
                if let Some(colon) = colon.filter(|_| !field.starts_with('#')) {
                    let (key, value) = (&field[..colon], &field[colon + 1..]);
                    return Some((key.trim_ascii(), value.trim_ascii()));
                }
            }
            None
        })
    }

    /// The value of a field. The name is case-insensitive.
    pub fn get(&self, key: &str) -> Option<&'a str> {
        self.iter()
            .find(|(known, _)| known.eq_ignore_ascii_case(key))
            .map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGEST: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    fn stanza(name: &str, version: &str, more: &str) -> String {
        format!(
            "Package: {name}\nVersion: {version}\nArchitecture: amd64\n{more}Filename: p/{name}\n\
             Size: 7\nSHA256: {DIGEST}\n\n"
        )
    }

    #[test]
    fn an_index_has_room_for_all_its_texts_and_none_for_blank_lines() {
        let stanza = format!(
            "Package: a\nVersion: 1\nArchitecture: all\nFilename: a\nSize: 1\nSHA256: {:064}\n\n",
            0
        );
        let texts = [stanza.repeat(64), stanza.trim_end().to_owned()];
        let mut index = PackageIndex::sized_for(&texts);
        for text in &texts {
            index.add(text, "amd64", 0).unwrap();
        }
        assert_eq!((index.len(), index.packages.capacity()), (65, 66));
        let blank = PackageIndex::sized_for(&["\n".repeat(1000)]);
        assert_eq!(blank.packages.capacity(), 10);
    }

    #[test]
    fn the_newest_version_is_the_candidate() {
        let first = stanza("a", "1.0", "");
        let second = stanza("a", "1.0+deb12u1", "");
        let mut packages = PackageIndex::default();
        packages.add(&first, "amd64", 0).unwrap();
        packages.add(&second, "amd64", 1).unwrap();
        assert_eq!(packages.candidate("a").unwrap().source, 1);
        assert!(packages.candidate("b").is_none());
    }

    #[test]
    fn a_versioned_dependency_needs_a_versioned_provision() {
        let text = stanza("mawk", "1.3", "Provides: awk, posix-awk (= 2)\n");
        let mut packages = PackageIndex::default();
        packages.add(&text, "amd64", 0).unwrap();
        let wanted = |text| parse_relations(text).next().unwrap()[0];
        assert_eq!(packages.providers(&wanted("awk")).len(), 1);
        assert_eq!(packages.providers(&wanted("awk (>= 1)")).len(), 0);
        assert_eq!(packages.providers(&wanted("posix-awk (>= 1)")).len(), 1);
        assert_eq!(packages.providers(&wanted("posix-awk (>= 3)")).len(), 0);
    }

    #[test]
    fn reachable_packages_include_only_transitive_dependencies() {
        let text = [
            stanza("a", "1", "Depends: b (>= 2) | virtual\n"),
            stanza("b", "1", ""),
            stanza("c", "1", "Provides: virtual\nRecommends: d\n"),
            stanza("d", "1", "Pre-Depends: a\n"),
            stanza("other", "1", "Depends: a\n"),
        ]
        .concat();
        let newer = stanza("c", "2", "");
        let mut packages = PackageIndex::default();
        packages.add(&text, "amd64", 0).unwrap();
        packages.add(&newer, "amd64", 1).unwrap();
        let found = packages.reachable(["a", "unknown"]);
        let found: Vec<_> = found
            .iter()
            .map(|found| (found.name, found.version))
            .collect();
        assert_eq!(
            found,
            [("a", "1"), ("b", "1"), ("c", "1"), ("d", "1"), ("c", "2")]
        );
    }

    #[test]
    fn an_unknown_package_name_suggests_a_similar_one() {
        let names = [
            "libgoogle-gson-java",
            "libjson-java",
            "default-mysql-server",
            "mysql-common",
            "nginx",
            "nginx-core",
            "python3-requests",
        ];
        let text: String = names.iter().map(|name| stanza(name, "1", "")).collect();
        let mut packages = PackageIndex::default();
        packages.add(&text, "amd64", 0).unwrap();
        for (name, meant) in [
            ("libgson-java", "libgoogle-gson-java"),
            ("mysql-server", "default-mysql-server"),
            ("ngnix", "nginx"),
            ("python-requests", "python3-requests"),
            ("nginx-full", "nginx"),
        ] {
            let similar = packages.similar(name);
            assert_eq!(similar.first(), Some(&meant), "{name}: {similar:?}");
        }
        assert!(packages.similar("zookeeper").is_empty());
    }

    #[test]
    fn groups_and_alternatives_are_split() {
        let groups: Vec<_> = parse_relations("a (>= 1:2.0~), b:any | c [amd64] |d(<<3)").collect();
        assert_eq!(groups.len(), 2);
        assert_eq!(
            groups[0][0].constraint,
            Some((VersionRelation::GreaterOrEqual, "1:2.0~"))
        );
        assert_eq!(
            groups[1].iter().map(|d| d.name).collect::<Vec<_>>(),
            ["b", "c", "d"]
        );
        assert_eq!(groups[1][2].constraint, Some((VersionRelation::Less, "3")));
    }

    #[test]
    fn continuation_lines_belong_to_their_field() {
        let stanza = ControlStanzas::new("A: 1\n 2\n\t3\n# no\nB: x\n")
            .next()
            .unwrap();
        assert_eq!(stanza.get("a"), Some("1\n 2\n\t3"));
        assert_eq!(stanza.get("B"), Some("x"));
    }

    #[test]
    fn a_stanza_without_a_digest_is_refused() {
        let text =
            "Package: a\nVersion: 1\nArchitecture: all\nFilename: x\nSize: 1\nSHA256: 12\n\n";
        let error = PackageIndex::default().add(text, "amd64", 0).unwrap_err();
        assert!(matches!(error, PackageIndexError::Digest { .. }), "{error}");
    }
}
