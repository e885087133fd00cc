//! dpkg's database for packages that the engine has unpacked.
//!
//! dpkg finds every package in the state `unpacked`, as if it had unpacked them itself, and
//! configures them; afterwards the image's own dpkg and apt work as on any machine.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io;

use oast_sandbox::root_tree::{EntryAttributes, RootTree};

use super::index::ControlStanzas;
use super::unpack::UnpackedPackage;

const ADMIN: &str = "var/lib/dpkg";

/// A placeholder package for something that the engine does itself. It satisfies the dependencies
/// of real packages, because apt refuses to work on a system with broken dependencies.
#[derive(Clone, Copy, Debug)]
pub struct StandIn {
    pub name: &'static str,
    pub provides: &'static str,
    pub summary: &'static str,
}

/// A database that cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    #[error("cannot write dpkg's database: /{path}")]
    Write {
        path: String,
        #[source]
        source: io::Error,
    },
    #[error("cannot write dpkg's database: the control file of {package} is not UTF-8 text")]
    NotText { package: String },
}

/// Writes the database of a root.
pub fn write_dpkg_database(
    tree: &RootTree,
    packages: &[UnpackedPackage],
    stand_ins: &[StandIn],
    modified: i64,
) -> Result<(), DatabaseError> {
    let writer = DatabaseWriter { tree, modified };
    for folder in ["alternatives", "info", "parts", "triggers", "updates"] {
        let path = format!("{ADMIN}/{folder}");
        tree.make_folders(path.as_bytes())
            .map_err(|source| DatabaseError::Write { path, source })?;
    }
    let mut status = String::new();
    let mut triggers = DpkgTriggers::default();
    for package in packages {
        let text = control_text(package)?;
        let stem = info_file_stem(package, text);
        writer.info(&stem, package)?;
        triggers.read(&stem, package);
        add_status(&mut status, text, package);
    }
    for stand_in in stand_ins {
        writer.file(&format!("info/{}.list", stand_in.name), b"/.\n", 0o644)?;
        writer.file(&format!("info/{}.md5sums", stand_in.name), b"", 0o644)?;
        status.push_str(&stand_in.status());
    }
    writer.file("status", status.as_bytes(), 0o644)?;
    for empty in [
        "available",
        "diversions",
        "statoverride",
        "triggers/Unincorp",
    ] {
        writer.file(empty, b"", 0o644)?;
    }
    // Without this file, dpkg treats `name:arch.list` files as corruption.
    writer.file("info/format", b"1\n", 0o644)?;
    writer.file("triggers/File", triggers.files.as_bytes(), 0o644)?;
    for (name, text) in &triggers.named {
        writer.file(&format!("triggers/{name}"), text.as_bytes(), 0o644)?;
    }
    Ok(())
}

/// The base name of the package's files in `info/`. Multi-arch packages include their architecture.
pub fn info_file_stem(package: &UnpackedPackage, control: &str) -> String {
    let stanza = ControlStanzas::new(control).next();
    let field = |key: &str| stanza.as_ref().and_then(|s| s.get(key)).unwrap_or_default();
    if field("Multi-Arch") == "same" {
        format!("{}:{}", package.name, field("Architecture"))
    } else {
        package.name.clone()
    }
}

/// The package's control file.
pub fn control_text(package: &UnpackedPackage) -> Result<&str, DatabaseError> {
    let bytes = package
        .control
        .get("control")
        .map(Vec::as_slice)
        .unwrap_or_default();
    std::str::from_utf8(bytes).map_err(|_| DatabaseError::NotText {
        package: package.name.clone(),
    })
}

struct DatabaseWriter<'a> {
    tree: &'a RootTree,
    modified: i64,
}

impl DatabaseWriter<'_> {
    fn file(&self, name: &str, bytes: &[u8], mode: u32) -> Result<(), DatabaseError> {
        let path = format!("{ADMIN}/{name}");
        self.tree
            .write(&path, bytes, EntryAttributes::root(mode, self.modified))
            .map_err(|source| DatabaseError::Write { path, source })
    }

    fn info(&self, stem: &str, package: &UnpackedPackage) -> Result<(), DatabaseError> {
        let mut list = b"/.\n".to_vec();
        for path in &package.paths {
            list.push(b'/');
            list.extend_from_slice(path);
            list.push(b'\n');
        }
        self.file(&format!("info/{stem}.list"), &list, 0o644)?;
        for (name, bytes) in &package.control {
            if name == "control" {
                continue;
            }
            let script = matches!(
                name.as_str(),
                "preinst" | "postinst" | "prerm" | "postrm" | "config"
            );
            self.file(
                &format!("info/{stem}.{name}"),
                bytes,
                if script { 0o755 } else { 0o644 },
            )?;
        }
        Ok(())
    }
}

/// Writes one stanza of the status file: the control file, its state, its configuration files.
fn add_status(status: &mut String, control: &str, package: &UnpackedPackage) {
    let mut lines = control.trim_end().lines();
    status.push_str(lines.next().unwrap_or_default());
    status.push_str("\nStatus: install ok unpacked\n");
    for line in lines {
        status.push_str(line);
        status.push('\n');
    }
    if !package.conffiles.is_empty() {
        status.push_str("Conffiles:\n");
        for (path, digest) in &package.conffiles {
            status.push_str(" /");
            status.push_str(&String::from_utf8_lossy(path));
            status.push(' ');
            status.push_str(digest);
            status.push('\n');
        }
    }
    status.push('\n');
}

impl StandIn {
    fn status(&self) -> String {
        format!(
            "Package: {}\nStatus: install ok installed\nPriority: optional\nSection: admin\n\
             Maintainer: Oast <root@localhost>\nArchitecture: all\nVersion: 1\nProvides: {}\n\
             Description: {}\n\n",
            self.name, self.provides, self.summary
        )
    }
}

/// The packages' trigger interests, in dpkg's file format.
#[derive(Default)]
struct DpkgTriggers {
    files: String,
    named: BTreeMap<String, String>,
}

impl DpkgTriggers {
    fn read(&mut self, stem: &str, package: &UnpackedPackage) {
        let Some(text) = package.control.get("triggers") else {
            return;
        };
        for line in String::from_utf8_lossy(text).lines() {
            let line = line.split('#').next().unwrap_or_default();
            let mut words = line.split_whitespace();
            let (Some(directive), Some(trigger)) = (words.next(), words.next()) else {
                continue;
            };
            let suffix = match directive {
                "interest" | "interest-await" => "",
                "interest-noawait" => "/noawait",
                _ => continue,
            };
            if trigger.starts_with('/') {
                let _ = writeln!(self.files, "{trigger} {stem}{suffix}");
            } else if !trigger.contains('/') {
                let lines = self.named.entry(trigger.to_owned()).or_default();
                let _ = writeln!(lines, "{stem}{suffix}");
            }
        }
    }
}
