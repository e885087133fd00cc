//! Maps licence names in Debian copyright files to SPDX identifiers.
//!
//! Only the machine-readable format (DEP-5) is parsed; licences are never guessed from free text. A
//! short name that SPDX does not list becomes a package-specific `LicenseRef`, because the same
//! name means different texts in different packages.

use std::collections::{BTreeMap, BTreeSet};

use crate::control::parse_stanzas;

/// The licence that a package declares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeclaredLicence {
    /// An SPDX licence expression.
    pub expression: String,
    /// Maps each reference in the expression to its name in the copyright file.
    pub references: BTreeMap<String, String>,
}

impl DeclaredLicence {
    /// The SPDX identifier, if the expression is a single licence from the SPDX list.
    pub fn single(&self) -> Option<&str> {
        let plain = self.references.is_empty() && !self.expression.contains(' ');
        plain.then_some(self.expression.as_str())
    }
}

/// Debian's short names that differ from SPDX's, in lower case. Families with versions are in
/// [`gnu_licence_id`].
const NAMES: &[(&str, &str)] = &[
    ("expat", "MIT"),
    ("mit", "MIT"),
    ("x11", "X11"),
    ("isc", "ISC"),
    ("zlib", "Zlib"),
    ("bsd-2-clause", "BSD-2-Clause"),
    ("bsd-3-clause", "BSD-3-Clause"),
    ("bsd-4-clause", "BSD-4-Clause"),
    ("0bsd", "0BSD"),
    ("apache-1.1", "Apache-1.1"),
    ("apache-2", "Apache-2.0"),
    ("apache-2.0", "Apache-2.0"),
    ("artistic", "Artistic-1.0-Perl"),
    ("artistic-2", "Artistic-2.0"),
    ("artistic-2.0", "Artistic-2.0"),
    ("bsl-1.0", "BSL-1.0"),
    ("boost-1.0", "BSL-1.0"),
    ("cc0", "CC0-1.0"),
    ("cc0-1.0", "CC0-1.0"),
    ("cc-by-3.0", "CC-BY-3.0"),
    ("cc-by-4.0", "CC-BY-4.0"),
    ("cc-by-sa-3.0", "CC-BY-SA-3.0"),
    ("cc-by-sa-4.0", "CC-BY-SA-4.0"),
    ("mpl-1.1", "MPL-1.1"),
    ("mpl-2", "MPL-2.0"),
    ("mpl-2.0", "MPL-2.0"),
    ("openssl", "OpenSSL"),
    ("ofl-1.1", "OFL-1.1"),
    ("psf-2", "PSF-2.0"),
    ("python-2.0", "Python-2.0"),
    ("postgresql", "PostgreSQL"),
    ("curl", "curl"),
    ("bzip2-1.0.6", "bzip2-1.0.6"),
    ("unlicense", "Unlicense"),
    ("wtfpl", "WTFPL"),
];

/// Licences that come as "this version" and "this version or later".
const FAMILIES: &[(&str, &[&str])] = &[
    ("gpl", &["1", "2", "3"]),
    ("lgpl", &["2", "2.1", "3"]),
    ("agpl", &["3"]),
    ("gfdl", &["1.1", "1.2", "1.3"]),
];

/// `GPL-2+` is `GPL-2.0-or-later`, `LGPL-2.1` is `LGPL-2.1-only`.
fn gnu_licence_id(name: &str) -> Option<String> {
    let (family, version) = name.split_once('-')?;
    let (_, versions) = FAMILIES.iter().find(|(known, _)| *known == family)?;
    let (version, ending) = match version.strip_suffix('+') {
        Some(version) => (version, "or-later"),
        None => (version, "only"),
    };
    let version = version.strip_suffix(".0").unwrap_or(version);
    versions.contains(&version).then_some(())?;
    let dot = if version.contains('.') { "" } else { ".0" };
    Some(format!("{}-{version}{dot}-{ending}", family.to_uppercase()))
}

fn spdx_licence_id(name: &str) -> Option<String> {
    let name = name.to_ascii_lowercase();
    let entry = NAMES.iter().find(|(short, _)| *short == name);
    entry
        .map(|(_, id)| (*id).to_owned())
        .or_else(|| gnu_licence_id(&name))
}

/// The text as an SPDX expression, if it is one and all its licences are known. Validators refuse a
/// whole document for one unknown identifier.
pub(crate) fn spdx_expression(text: &str) -> Option<String> {
    let spaced = text.replace('(', " ( ").replace(')', " ) ");
    let (mut words, mut depth, mut needs_licence) = (Vec::new(), 0_usize, true);
    for word in spaced.split_whitespace() {
        let upper = word.to_ascii_uppercase();
        match (upper.as_str(), needs_licence) {
            ("(", true) => depth += 1,
            (")", false) => depth = depth.checked_sub(1)?,
            ("AND" | "OR", false) => needs_licence = true,
            (_, true) => {
                let short = word.trim_end_matches("-only").replace("-or-later", "+");
                words.push(spdx_licence_id(&short)?);
                needs_licence = false;
                continue;
            }
            (_, false) => return None,
        }
        words.push(upper);
    }
    let is_complete = depth == 0 && !needs_licence;
    is_complete.then(|| words.join(" ").replace("( ", "(").replace(" )", ")"))
}

/// The combined licence that a copyright file declares for the package's files. None if the file is
/// not DEP-5 or declares no licence.
pub fn declared_licence(package: &str, copyright: &str) -> Option<DeclaredLicence> {
    combine_licences(package, &licence_lines(copyright)?)
}

/// The distinct `License:` lines that apply to files. None if the text is not DEP-5.
pub(crate) fn licence_lines(copyright: &str) -> Option<BTreeSet<String>> {
    let stanzas = parse_stanzas(copyright);
    let (header, rest) = stanzas.split_first()?;
    let format = header
        .get("format")
        .or_else(|| header.get("format-specification"))?;
    (format.contains("copyright-format") || format.contains("dep5")).then_some(())?;
    // A paragraph without `Files` only holds the text of a licence that other paragraphs refer to.
    let of_files = rest.iter().filter(|stanza| stanza.contains_key("files"));
    let names = of_files.filter_map(|stanza| stanza.get("license"));
    Some(names.chain(header.get("license")).cloned().collect())
}

/// The licence of a package whose copyright file has these lines.
pub(crate) fn combine_licences(package: &str, names: &BTreeSet<String>) -> Option<DeclaredLicence> {
    let mut references = BTreeMap::new();
    let mut expressions = BTreeSet::new();
    for name in names.iter().filter(|name| !name.is_empty()) {
        expressions.insert(convert_licence_line(package, name, &mut references));
    }
    let many = expressions.len() > 1;
    let parts: Vec<String> = expressions
        .into_iter()
        .map(|part| match many && part.contains(" OR ") {
            true => format!("({part})"),
            false => part,
        })
        .collect();
    (!parts.is_empty()).then(|| DeclaredLicence {
        expression: parts.join(" AND "),
        references,
    })
}

/// Converts one `License:` line. A comma lowers the precedence of the operator after it, and "and"
/// binds tighter than "or", as in SPDX.
fn convert_licence_line(
    package: &str,
    text: &str,
    references: &mut BTreeMap<String, String>,
) -> String {
    let mut join = |parts: Vec<&str>, with: &str| {
        let parts = parts.into_iter().map(|part| {
            let part = convert_licence_line(package, part, references);
            match with == " AND " && part.contains(" OR ") {
                true => format!("({part})"),
                false => part,
            }
        });
        parts.collect::<Vec<_>>().join(with)
    };
    for (word, with) in [
        (", and ", " AND "),
        (", or ", " OR "),
        (" or ", " OR "),
        (" and ", " AND "),
    ] {
        if text.contains(word) {
            return join(text.split(word).collect(), with);
        }
    }
    let name = text.trim().trim_end_matches(',');
    spdx_licence_id(name).unwrap_or_else(|| {
        let plain = |text: &str| -> String {
            let allowed = |c: char| {
                if c.is_ascii_alphanumeric() || c == '.' {
                    c
                } else {
                    '-'
                }
            };
            text.chars().map(allowed).collect()
        };
        let reference = format!("LicenseRef-debian-{}-{}", plain(package), plain(name));
        references.insert(reference.clone(), name.to_owned());
        reference
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(lines: &[&str]) -> Option<DeclaredLicence> {
        let format = "Format: https://www.debian.org/doc/packaging-manuals/copyright-format/1.0/";
        let files = |line: &&str| {
            format!("Files: *\nCopyright: x\nLicense: {line}\n text\n .\n more: text\n")
        };
        let stanzas: Vec<String> = lines.iter().map(files).collect();
        declared_licence("pkg+x", &format!("{format}\n\n{}", stanzas.join("\n")))
    }

    fn expression(lines: &[&str]) -> String {
        of(lines).unwrap().expression
    }

    #[test]
    fn debian_licence_names_are_converted_to_spdx() {
        for (debian, spdx) in [
            ("GPL-2+", "GPL-2.0-or-later"),
            ("GPL-2.0", "GPL-2.0-only"),
            ("LGPL-2.1+", "LGPL-2.1-or-later"),
            ("GFDL-1.3", "GFDL-1.3-only"),
            ("Expat", "MIT"),
            ("BSD-3-clause", "BSD-3-Clause"),
            (
                "GPL-1+ or Artistic",
                "GPL-1.0-or-later OR Artistic-1.0-Perl",
            ),
            (
                "GPL-2+ or Expat, and ISC",
                "(GPL-2.0-or-later OR MIT) AND ISC",
            ),
            ("GPL-2 or Expat and ISC", "GPL-2.0-only OR MIT AND ISC"),
        ] {
            assert_eq!(expression(&[debian]), spdx, "{debian}");
        }
    }

    #[test]
    fn the_licences_of_all_files_are_declared_together_and_each_once() {
        assert_eq!(
            expression(&["ISC", "GPL-2 or Expat", "ISC", "Expat"]),
            "(GPL-2.0-only OR MIT) AND ISC AND MIT"
        );
    }

    #[test]
    fn a_licence_unknown_to_spdx_becomes_a_licence_ref_of_its_package() {
        let licence = of(&["public-domain", "GPL-3+ with Autoconf exception"]).unwrap();
        assert_eq!(
            licence.expression,
            "LicenseRef-debian-pkg-x-GPL-3--with-Autoconf-exception AND LicenseRef-debian-pkg-x-public-domain"
        );
        assert_eq!(
            licence.references["LicenseRef-debian-pkg-x-public-domain"],
            "public-domain"
        );
        assert_eq!(licence.single(), None);
        assert_eq!(of(&["Expat"]).unwrap().single(), Some("MIT"));
    }

    #[test]
    fn free_text_and_files_without_a_declaration_yield_no_licence() {
        assert_eq!(
            declared_licence("x", "This is GPL.\nLicense: GPL-2\n"),
            None
        );
        assert_eq!(declared_licence("x", ""), None);
        assert_eq!(of(&[]), None);
        assert_eq!(of(&[""]), None);
    }
}
