//! CycloneDX 1.6, JSON.

use serde_json::{Value, json};

use super::purl::located_purl;
use super::{CopiedFile, Sbom, purl};
use crate::dpkg::DpkgPackage;
use crate::hash::sha256_hex;
use crate::inventory::LocatedPackage;
use crate::licence::spdx_expression;
use crate::package::Ecosystem;

/// Renders the document as indented JSON with a trailing newline.
pub fn cyclonedx(bom: &Sbom) -> Vec<u8> {
    let subject = json!({
        "type": "platform",
        "bom-ref": "image",
        "name": bom.image,
        "hashes": [{"alg": "BLAKE3", "content": bom.disk}],
        "properties": [
            {"name": "oast:image:base", "value": bom.base},
            {"name": "oast:image:arch", "value": bom.arch},
        ],
    });
    let mut components = vec![os_component(bom)];
    components.extend(
        bom.packages
            .iter()
            .map(|package| dpkg_component(bom, package)),
    );
    components.extend(bom.others.iter().enumerate().map(located_package_component));
    components.extend(bom.files.iter().map(file_component));
    let refs: Vec<&Value> = components.iter().map(|part| &part["bom-ref"]).collect();
    let dependencies = json!([{"ref": "image", "dependsOn": refs}]);
    let metadata = json!({
        "timestamp": bom.created,
        "tools": {"components": [{
            "type": "application",
            "name": "oast",
            "version": env!("CARGO_PKG_VERSION"),
        }]},
        "component": subject,
    });
    let content = json!([metadata, components]).to_string();
    let document = json!({
        "$schema": "http://cyclonedx.org/schema/bom-1.6.schema.json",
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "serialNumber": format!("urn:uuid:{}", uuid_from_hash(&content)),
        "version": 1,
        "metadata": metadata,
        "components": components,
        "dependencies": dependencies,
    });
    let mut bytes = serde_json::to_vec_pretty(&document).expect("a value has text keys only");
    bytes.push(b'\n');
    bytes
}

fn os_component(bom: &Sbom) -> Value {
    let mut part = json!({
        "type": "operating-system",
        "bom-ref": "os",
        "name": bom.os.id,
        "version": bom.os.version,
    });
    if !bom.os.pretty.is_empty() {
        part["description"] = bom.os.pretty.clone().into();
    }
    part
}

fn dpkg_component(bom: &Sbom, package: &DpkgPackage) -> Value {
    let purl = purl(&bom.os, package);
    let mut part = json!({
        "type": "library",
        "bom-ref": purl,
    });
    if !package.maintainer.is_empty() {
        part["publisher"] = package.maintainer.clone().into();
    }
    part["name"] = package.name.clone().into();
    part["version"] = package.version.clone().into();
    if let Some(licence) = &package.licence {
        part["licenses"] = match licence.single() {
            Some(id) => json!([{"license": {"id": id}}]),
            None => json!([{"expression": licence.expression}]),
        };
    }
    part["purl"] = purl.into();
    part["properties"] = json!([
        {"name": "oast:deb:source", "value": package.source},
        {"name": "oast:deb:source-version", "value": package.source_version},
    ]);
    part
}

fn located_package_component((index, located): (usize, &LocatedPackage)) -> Value {
    let package = &located.package;
    // A container and the system can have the same package, so its URL is not unique.
    let mut part = json!({"type": "library", "bom-ref": format!("package-{index}")});
    match package.name.split_once(':') {
        Some((group, artifact)) if package.ecosystem == Ecosystem::Maven => {
            part["group"] = group.into();
            part["name"] = artifact.into();
        }
        _ => part["name"] = package.name.clone().into(),
    }
    part["version"] = package.version.clone().into();
    if let Some(licence) = &package.licence {
        part["licenses"] = match spdx_expression(licence) {
            Some(id) if !id.contains([' ', '(']) => json!([{"license": {"id": id}}]),
            Some(expression) => json!([{"expression": expression}]),
            None => json!([{"license": {"name": licence}}]),
        };
    }
    part["purl"] = located_purl(located).into();
    let places = located.locations.iter();
    let places: Vec<Value> = places.map(|path| json!({"location": path})).collect();
    part["evidence"] = json!({"occurrences": places});
    part
}

fn file_component(file: &CopiedFile) -> Value {
    json!({
        "type": "file",
        "bom-ref": format!("file:{}", file.path),
        "name": format!("/{}", file.path),
        "hashes": [{"alg": "SHA-256", "content": file.hashes.sha256}],
        "properties": [{"name": "oast:file:size", "value": file.size.to_string()}],
    })
}

/// Derives a custom (version 8) UUID from a hash.
fn uuid_from_hash(content: &str) -> String {
    let hash = sha256_hex(content.as_bytes());
    format!(
        "{}-{}-8{}-8{}-{}",
        &hash[..8],
        &hash[8..12],
        &hash[13..16],
        &hash[17..20],
        &hash[20..32]
    )
}
