//! SPDX 2.3, JSON.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::purl::located_purl;
use super::{CopiedFile, Sbom, purl};
use crate::dpkg::DpkgPackage;
use crate::hash::sha256_hex;
use crate::inventory::LocatedPackage;
use crate::licence::spdx_expression;

const IMAGE: &str = "SPDXRef-Image";
const UNKNOWN: &str = "NOASSERTION";

/// Renders the document as indented JSON with a trailing newline.
pub fn spdx(bom: &Sbom) -> Vec<u8> {
    let mut packages = vec![image_element(bom)];
    packages.extend(
        bom.packages
            .iter()
            .map(|package| package_element(bom, package)),
    );
    packages.extend(bom.others.iter().enumerate().map(located_package_element));
    let files: Vec<Value> = bom.files.iter().map(file_element).collect();
    let mut relations = vec![spdx_relationship("SPDXRef-DOCUMENT", "DESCRIBES", IMAGE)];
    // A package may not contain files unless all of its files are listed, so the document describes
    // the files directly.
    for (from, kind, elements) in [
        (IMAGE, "CONTAINS", &packages[1..]),
        ("SPDXRef-DOCUMENT", "DESCRIBES", &files),
    ] {
        for element in elements {
            let id = element["SPDXID"]
                .as_str()
                .expect("every element has its id");
            relations.push(spdx_relationship(from, kind, id));
        }
    }
    let references: BTreeMap<&String, (&String, &String)> = bom
        .packages
        .iter()
        .filter_map(|package| Some((&package.name, package.licence.as_ref()?)))
        .flat_map(|(package, licence)| {
            let each = licence.references.iter();
            each.map(move |(id, word)| (id, (word, package)))
        })
        .collect();
    let references: Vec<Value> = references
        .into_iter()
        .map(|(id, (word, package))| {
            json!({
                "licenseId": id,
                "name": word,
                "extractedText": format!("The text stands in /usr/share/doc/{package}/copyright of the image, under {word}."),
            })
        })
        .collect();
    let content = json!([bom.created, packages, files]).to_string();
    let mut document = json!({
        "spdxVersion": "SPDX-2.3",
        "dataLicense": "CC0-1.0",
        "SPDXID": "SPDXRef-DOCUMENT",
        "name": bom.image,
        "documentNamespace": format!("oast://sbom/{}/{}", bom.image, sha256_hex(content.as_bytes())),
        "creationInfo": {
            "created": bom.created,
            "creators": [concat!("Tool: oast-", env!("CARGO_PKG_VERSION"))],
        },
        "packages": packages,
    });
    // Omit empty lists, as the SPDX tools do.
    for (key, list) in [("files", files), ("hasExtractedLicensingInfos", references)] {
        if !list.is_empty() {
            document[key] = list.into();
        }
    }
    document["relationships"] = relations.into();
    let mut bytes = serde_json::to_vec_pretty(&document).expect("a value has text keys only");
    bytes.push(b'\n');
    bytes
}

fn image_element(bom: &Sbom) -> Value {
    json!({
        "SPDXID": IMAGE,
        "name": bom.image,
        "versionInfo": format!("blake3:{}", bom.disk),
        "supplier": UNKNOWN,
        "summary": format!("{} for {}, made from {}", bom.os.distro(), bom.arch, bom.base),
        "downloadLocation": UNKNOWN,
        "filesAnalyzed": false,
        "licenseConcluded": UNKNOWN,
        "licenseDeclared": UNKNOWN,
        "copyrightText": UNKNOWN,
        "primaryPackagePurpose": "OPERATING-SYSTEM",
    })
}

fn package_element(bom: &Sbom, package: &DpkgPackage) -> Value {
    let DpkgPackage {
        name,
        version,
        arch,
        source,
        source_version,
        ..
    } = package;
    json!({
        "SPDXID": format!("SPDXRef-Package-{}-{}", escape_id(name), escape_id(arch)),
        "name": name,
        "versionInfo": version,
        "supplier": format_supplier(&package.maintainer),
        "sourceInfo": format!("built from {source} {source_version}"),
        "downloadLocation": UNKNOWN,
        "filesAnalyzed": false,
        "licenseConcluded": UNKNOWN,
        "licenseDeclared": package.licence.as_ref().map_or(UNKNOWN, |licence| licence.expression.as_str()),
        "copyrightText": UNKNOWN,
        "externalRefs": [{
            "referenceCategory": "PACKAGE-MANAGER",
            "referenceType": "purl",
            "referenceLocator": purl(&bom.os, package),
        }],
    })
}

fn located_package_element((index, located): (usize, &LocatedPackage)) -> Value {
    let package = &located.package;
    let licence = package.licence.as_deref();
    let expression = licence.and_then(spdx_expression);
    let mut element = json!({
        "SPDXID": format!("SPDXRef-Found-{index}"),
        "name": package.name,
        "versionInfo": package.version,
        "supplier": UNKNOWN,
        "sourceInfo": format!("found in {}", located.locations.join(", ")),
        "downloadLocation": UNKNOWN,
        "filesAnalyzed": false,
        "licenseConcluded": UNKNOWN,
        "licenseDeclared": expression.as_deref().unwrap_or(UNKNOWN),
        "copyrightText": UNKNOWN,
        "externalRefs": [{
            "referenceCategory": "PACKAGE-MANAGER",
            "referenceType": "purl",
            "referenceLocator": located_purl(located),
        }],
    });
    if let Some(licence) = licence.filter(|_| expression.is_none()) {
        element["licenseComments"] = format!("The package declares: {licence}").into();
    }
    element
}

/// A package's maintainers, who supply it on behalf of its archive, as `Organization: NAME (ADDRESS)`.
/// SPDX gives parentheses a meaning, so the name has none.
fn format_supplier(maintainer: &str) -> String {
    let (name, address) = maintainer.split_once('<').unwrap_or((maintainer, ""));
    let address = address.split('>').next().unwrap_or_default().trim();
    let name = name.replace(['(', ')', '"'], "");
    match (name.trim(), address) {
        ("", "") => UNKNOWN.to_owned(),
        ("", name) | (name, "") => format!("Organization: {name}"),
        (name, address) => format!("Organization: {name} ({address})"),
    }
}

fn file_element(file: &CopiedFile) -> Value {
    json!({
        "SPDXID": format!("SPDXRef-File-{}", sha256_hex(file.path.as_bytes())),
        "fileName": format!("./{}", file.path),
        "checksums": [
            {"algorithm": "SHA1", "checksumValue": file.hashes.sha1},
            {"algorithm": "SHA256", "checksumValue": file.hashes.sha256},
        ],
        "licenseConcluded": UNKNOWN,
        "licenseInfoInFiles": [UNKNOWN],
        "copyrightText": UNKNOWN,
    })
}

fn spdx_relationship(from: &str, kind: &str, to: &str) -> Value {
    json!({
        "spdxElementId": from,
        "relationshipType": kind,
        "relatedSpdxElement": to,
    })
}

/// SPDX ids allow only letters, digits, dots and dashes. Package names have no capitals, so the
/// escape for `+` cannot collide with another name.
fn escape_id(text: &str) -> String {
    text.replace('+', ".2B").replace(['_', '~', ':'], "-")
}
