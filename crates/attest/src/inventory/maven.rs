//! The Maven coordinates of a Java archive.
//!
//! Maven records them in `pom.properties`. Gradle and Ant record nothing, so they are then derived
//! from the archive's path and manifest. Advisories match by group, so a wrong guess hides them.

use super::finding::FoundPackage;
use crate::package::Ecosystem;

/// The groups of widely used artifacts that have no `pom.properties`, by the start of their name. The
/// first match applies.
const KNOWN_GROUPS: &[(&str, &str)] = &[
    ("spring-boot", "org.springframework.boot"),
    ("spring-security", "org.springframework.security"),
    ("spring-data", "org.springframework.data"),
    ("spring-cloud", "org.springframework.cloud"),
    ("spring-batch", "org.springframework.batch"),
    ("spring-session", "org.springframework.session"),
    ("spring-integration", "org.springframework.integration"),
    ("spring-kafka", "org.springframework.kafka"),
    ("spring-amqp", "org.springframework.amqp"),
    ("spring-rabbit", "org.springframework.amqp"),
    ("spring-ldap", "org.springframework.ldap"),
    ("spring", "org.springframework"),
    ("tomcat-embed", "org.apache.tomcat.embed"),
    ("tomcat", "org.apache.tomcat"),
    ("hibernate-core-6", "org.hibernate.orm"),
    ("hibernate-core-7", "org.hibernate.orm"),
    ("hibernate-core", "org.hibernate"),
    ("reactor-netty", "io.projectreactor.netty"),
    ("reactor", "io.projectreactor"),
    ("micrometer", "io.micrometer"),
    ("micronaut", "io.micronaut"),
    ("grpc", "io.grpc"),
    ("ktor", "io.ktor"),
    ("kotlinx", "org.jetbrains.kotlinx"),
    ("kotlin", "org.jetbrains.kotlin"),
    ("okhttp", "com.squareup.okhttp3"),
    ("okio", "com.squareup.okio"),
    ("protobuf", "com.google.protobuf"),
    ("kafka", "org.apache.kafka"),
    ("lucene", "org.apache.lucene"),
    ("poi", "org.apache.poi"),
    ("postgresql", "org.postgresql"),
    ("mysql-connector-j", "com.mysql"),
    ("mysql-connector-java", "mysql"),
    ("h2", "com.h2database"),
    ("bcprov", "org.bouncycastle"),
    ("bcpkix", "org.bouncycastle"),
    ("thymeleaf", "org.thymeleaf"),
    ("freemarker", "org.freemarker"),
];

/// What an archive says about itself.
#[derive(Default)]
pub(super) struct JarMetadata {
    /// Its `MANIFEST.MF`.
    pub(super) manifest: String,
    poms: Vec<FoundPackage>,
}

impl JarMetadata {
    /// Adds a `pom.properties`. A shaded archive has one for each library in it.
    pub(super) fn add_pom(&mut self, properties: &str) {
        let value = |key: &str| {
            let mut pairs = properties.lines().filter_map(|line| line.split_once('='));
            Some(pairs.find(|(name, _)| name.trim() == key)?.1.trim())
        };
        if let [Some(group), Some(name), Some(version)] =
            ["groupId", "artifactId", "version"].map(value)
        {
            self.poms.extend(maven_package(group, name, version));
        }
    }

    /// The archive's own artifact and those that it contains.
    pub(super) fn artifacts(mut self, path: &str) -> Vec<FoundPackage> {
        let own = self.guess(path);
        self.poms.extend(own);
        self.poms
    }

    /// The archive's own artifact, unless a `pom.properties` describes it.
    fn guess(&self, path: &str) -> Option<FoundPackage> {
        let file = path.rsplit('/').next()?;
        let (stem, _) = file.rsplit_once('.')?;
        let is_own = |pom: &FoundPackage| {
            pom.name
                .split(':')
                .nth(1)
                .is_some_and(|name| stem.contains(name))
        };
        if self.poms.iter().any(is_own) {
            return None;
        }
        // A long line continues after a space.
        let manifest = self.manifest.replace('\r', "").replace("\n ", "");
        let header = |key: &str| {
            let mut lines = manifest.lines();
            lines.find_map(|line| line.strip_prefix(key)?.strip_prefix(": "))
        };
        let (name, version) = match split_version(stem) {
            Some(parts) => parts,
            None if self.poms.is_empty() => {
                let version = header("Implementation-Version");
                (stem, version.or_else(|| header("Bundle-Version"))?)
            }
            None => return None,
        };
        let has_prefix = |prefix: &str| {
            let rest = stem.strip_prefix(prefix);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['-', '.', '_']))
        };
        let known_group = KNOWN_GROUPS.iter().find(|(prefix, _)| has_prefix(prefix));
        let declared = [
            "Implementation-Vendor-Id",
            "Bundle-SymbolicName",
            "Automatic-Module-Name",
        ];
        let declared = declared.into_iter().find_map(header).map(|text| {
            let group = text.split(';').next().unwrap_or(text).trim();
            let parent = group.strip_suffix(&format!(".{}", name.replace('-', ".")));
            parent
                .filter(|parent| parent.contains('.'))
                .unwrap_or(group)
        });
        let from_path = group_in_repository(path, name, version);
        let groups = [
            from_path.as_deref(),
            known_group.map(|(_, group)| *group),
            declared,
            Some(name),
        ];
        let mut groups = groups.into_iter().flatten();
        groups.find_map(|group| maven_package(group, name, version))
    }
}

fn maven_package(group: &str, name: &str, version: &str) -> Option<FoundPackage> {
    FoundPackage::new(Ecosystem::Maven, &format!("{group}:{name}"), version)
}

/// `log4j-1.2-api-2.17.1` is version 2.17.1 of `log4j-1.2-api`, and `guava-33.0-jre` is 33.0-jre.
fn split_version(stem: &str) -> Option<(&str, &str)> {
    let dashes = stem
        .match_indices('-')
        .map(|(at, _)| (&stem[..at], &stem[at + 1..]));
    let starts_with_digit = |text: &str| text.starts_with(|c: char| c.is_ascii_digit());
    let candidates: Vec<(&str, &str)> =
        dashes.filter(|(_, rest)| starts_with_digit(rest)).collect();
    let is_dotted = |(_, rest): &&(&str, &str)| {
        rest.split('-')
            .next()
            .is_some_and(|first| first.contains('.'))
    };
    let dotted = candidates.iter().rfind(is_dotted);
    dotted.or_else(|| candidates.first()).copied()
}

/// The group that a path in Maven's or Gradle's repository names.
fn group_in_repository(path: &str, name: &str, version: &str) -> Option<String> {
    let (before, _) = path.rsplit_once(&format!("/{name}/{version}/"))?;
    let mut roots = ["/repository/", "/maven-repo/", "/files-2.1/"].into_iter();
    let (_, group) = roots.find_map(|root| before.split_once(root))?;
    Some(group.replace('/', "."))
}
