//! The text files in which npm, Python's installers, Composer and Cargo record packages.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use super::finding::{FoundPackage, Parsed};
use crate::control::parse_stanzas;
use crate::package::Ecosystem;

const NODE_MODULES: &str = "node_modules/";

/// The fields of `package.json`, and of an entry of npm's or Composer's lists. Published packages
/// have values of any type in them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct JsonPackage {
    name: Value,
    version: Value,
    license: Value,
    private: Value,
    dev: Value,
}

impl JsonPackage {
    /// `name` applies if the package states none.
    fn found(&self, ecosystem: Ecosystem, name: Option<&str>) -> Option<FoundPackage> {
        let name = self.name.as_str().or(name)?;
        let licence = match &self.license {
            Value::Array(choices) => {
                let choices: Vec<&str> = choices.iter().filter_map(Value::as_str).collect();
                Some(choices.join(" OR "))
            }
            other => other
                .get("type")
                .unwrap_or(other)
                .as_str()
                .map(str::to_owned),
        };
        let package = FoundPackage::new(ecosystem, name, self.version.as_str()?)?;
        Some(package.licensed(licence.as_deref()))
    }
}

/// Whether a `package.json` in this directory can describe a package. Those deeper inside a
/// dependency are its fixtures and entry points, whose names belong to unrelated packages.
pub(super) fn is_npm_package(folder: &str) -> bool {
    let Some((_, name)) = folder.rsplit_once(NODE_MODULES) else {
        return true;
    };
    name.matches('/').count() == usize::from(name.starts_with('@'))
}

pub(super) fn parse_npm_manifest(path: &str, text: &str) -> Parsed<Option<FoundPackage>> {
    let is_installed = path.contains(NODE_MODULES);
    match serde_json::from_str::<JsonPackage>(text) {
        // A private application is in no registry, where its name may be another's.
        Ok(package) if package.private == true && !is_installed => Ok(None),
        Ok(package) => Ok(package.found(Ecosystem::Npm, None)),
        Err(err) if is_installed => Err(err.to_string()),
        Err(_) => Ok(None),
    }
}

/// The production dependencies.
pub(super) fn npm_lock(text: &str) -> Parsed<Vec<FoundPackage>> {
    #[derive(Deserialize)]
    struct Lock {
        packages: Option<BTreeMap<String, JsonPackage>>,
    }
    let lock: Lock = serde_json::from_str(text).map_err(|err| err.to_string())?;
    let packages = lock.packages;
    let packages = packages.ok_or("it uses lockfileVersion 1; convert it with npm 7 or later")?;
    let production = packages.iter().filter(|(_, package)| package.dev != true);
    let found_packages = production.filter_map(|(path, package)| {
        package.found(Ecosystem::Npm, Some(path.rsplit_once(NODE_MODULES)?.1))
    });
    Ok(found_packages.collect())
}

pub(super) fn parse_python_metadata(metadata: &str) -> Parsed<FoundPackage> {
    let headers = parse_stanzas(metadata)
        .into_iter()
        .next()
        .unwrap_or_default();
    let field = |name: &str| headers.get(name).map(String::as_str);
    let package = field("name").zip(field("version"));
    let package =
        package.and_then(|(name, version)| FoundPackage::new(Ecosystem::Pypi, name, version));
    let licence = field("license-expression").or_else(|| field("license"));
    let licence = licence.filter(|licence| *licence != "UNKNOWN");
    Ok(package
        .ok_or("it has no name or version")?
        .licensed(licence))
}

pub(super) fn parse_composer_packages(text: &str) -> Parsed<Vec<FoundPackage>> {
    #[derive(Deserialize)]
    struct Installed {
        packages: Vec<JsonPackage>,
    }
    // Composer 1 writes only the list.
    let packages = match text.trim_start().starts_with('[') {
        true => serde_json::from_str::<Vec<JsonPackage>>(text),
        false => serde_json::from_str::<Installed>(text).map(|installed| installed.packages),
    };
    let packages = packages.map_err(|err| err.to_string())?;
    let found_packages = packages
        .iter()
        .map(|one| one.found(Ecosystem::Composer, None));
    Ok(found_packages.flatten().collect())
}

/// The crates that are not the workspace's own.
pub(super) fn cargo_lock(text: &str) -> Parsed<Vec<FoundPackage>> {
    #[derive(Deserialize)]
    struct Lock {
        #[serde(default)]
        package: Vec<Locked>,
    }
    #[derive(Deserialize)]
    struct Locked {
        name: String,
        version: String,
        source: Option<String>,
    }
    let lock = toml::from_str::<Lock>(text).map_err(|err| err.message().to_owned())?;
    let crates = lock.package.iter().filter(|one| one.source.is_some());
    let found_packages =
        crates.filter_map(|one| FoundPackage::new(Ecosystem::Cargo, &one.name, &one.version));
    Ok(found_packages.collect())
}
