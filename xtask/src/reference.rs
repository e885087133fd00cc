//! `cargo xtask reference`: generates the reference pages of configuration and YAML keys.

mod keys;

use std::fmt::Write as _;
use std::fs;

use anyhow::{Context, Result, ensure};

use crate::problem::TidyProblem;
use crate::workspace::CargoWorkspace;

/// A table in a config file: its name as users write it, and the type that parses it.
type ConfigTable = (&'static str, &'static str, &'static str);

const MEMBER: &[ConfigTable] = &[
    ("", "coordinator/src/config.rs", "CoordinatorConfig"),
    ("[tls]", "coordinator/src/config.rs", "MemberTlsConfig"),
    ("[sign_in]", "crates/identity/src/config.rs", "OidcConfig"),
    (
        "[[workloads]]",
        "crates/identity/src/config.rs",
        "WorkloadConfig",
    ),
    (
        "[backup]",
        "coordinator/src/config/backup.rs",
        "BackupConfig",
    ),
    ("[[key_vaults]]", "coordinator/src/config.rs", "KeyVault"),
    (
        "[notifications]",
        "coordinator/src/config/notifications.rs",
        "NotificationsConfig",
    ),
    (
        "[notifications.mail]",
        "coordinator/src/config/notifications.rs",
        "MailConfig",
    ),
    (
        "[export]",
        "coordinator/src/config/export.rs",
        "ExportConfig",
    ),
    ("[log]", "crates/daemon/src/telemetry.rs", "LogConfig"),
    ("[limits]", "crates/server/src/lib.rs", "PortLimits"),
];
const WORKER: &[ConfigTable] = &[
    ("", "worker/src/config.rs", "WorkerConfig"),
    ("[tls]", "worker/src/config.rs", "WorkerTlsConfig"),
    ("[bake]", "worker/src/config.rs", "BakeConfig"),
    ("[[bake.mirrors]]", "worker/src/config.rs", "MirrorConfig"),
    (
        "[[bake.registries]]",
        "worker/src/config/registry.rs",
        "RegistryConfig",
    ),
    ("[source]", "worker/src/config.rs", "SourceConfig"),
    ("[local_cloud]", "worker/src/config.rs", "LocalCloudAccess"),
    (
        "[azure]",
        "crates/azure-farm/src/settings.rs",
        "AzureSettings",
    ),
    (
        "[azure.cloud]",
        "crates/azure/src/cloud.rs",
        "CloudSettings",
    ),
    (
        "[azure.attestation]",
        "crates/azure/src/attestation.rs",
        "AttestationSettings",
    ),
];
const LOCAL_CLOUD: &[ConfigTable] = &[
    ("", "crates/local-cloud/src/lib.rs", "LocalCloudConfig"),
    ("[permit]", "crates/http/src/permit.rs", "AddressPermits"),
];
const SHIP: &[ConfigTable] = &[("", "crates/azure-farm/src/logs.rs", "ShipConfig")];

const FILES: [(&str, &str, &[ConfigTable]); 4] = [
    (
        "Members",
        "`oast coordinator --config FILE`; with the package `/etc/oast/member/coordinator.toml`.",
        MEMBER,
    ),
    (
        "Workers",
        "`oast worker --config FILE`; with the package `/etc/oast/worker.toml`. `[log]` and `[limits]` are those of members.",
        WORKER,
    ),
    (
        "Local cloud",
        "With the package `/etc/oast/local-cloud.toml`. `[limits]` is that of members.",
        LOCAL_CLOUD,
    ),
    (
        "Log Analytics and traces",
        "`oast ship --config FILE`; with the package `/etc/oast/ship.toml`. `cloud` and `credential` are those of a worker's `[azure]`.",
        SHIP,
    ),
];

/// Writes the pages.
pub fn write_pages(workspace: &CargoWorkspace) -> Result<bool> {
    for (path, text) in render_pages(workspace)? {
        fs::write(workspace.root.join(path), text).context(path)?;
        println!("reference: {path}");
    }
    Ok(true)
}

/// Reports the pages that are out of date.
pub fn find_outdated_pages(workspace: &CargoWorkspace) -> Result<Vec<TidyProblem>> {
    let mut problems = Vec::new();
    for (path, text) in render_pages(workspace)? {
        if fs::read_to_string(workspace.root.join(path)).unwrap_or_default() != text {
            let message = "the page is out of date: run `cargo xtask reference`";
            problems.push(TidyProblem::new(path, message));
        }
    }
    Ok(problems)
}

fn render_pages(workspace: &CargoWorkspace) -> Result<[(&'static str, String); 2]> {
    Ok([
        (
            "docs/reference/configuration.md",
            configuration_page(workspace)?,
        ),
        ("docs/reference/keys.md", keys::render_page(workspace)?),
    ])
}

/// Lists the keys of the TOML files, with the doc comments of their fields.
fn configuration_page(workspace: &CargoWorkspace) -> Result<String> {
    let mut page = String::from(
        "# Configuration files\n\nEvery key of the files in TOML. A key that is not there is an error, with its place. `cargo xtask reference` makes this page from the code.\n",
    );
    for (title, about, tables) in FILES {
        let _ = writeln!(page, "\n## {title}\n\n{about}");
        for (name, file, kind) in tables {
            let text = fs::read_to_string(workspace.root.join(file));
            let fields = documented_fields(&text.with_context(|| (*file).to_owned())?, kind);
            ensure!(!fields.is_empty(), "{file} has no `{kind}` with fields");
            if !name.is_empty() {
                let _ = writeln!(page, "\n### `{name}`");
            }
            page.push_str("\n| key | meaning |\n| --- | --- |\n");
            for (field, meaning) in fields {
                let _ = writeln!(page, "| `{field}` | {meaning} |");
            }
        }
    }
    Ok(page)
}

/// A type's fields and their doc comments.
fn documented_fields(source: &str, kind: &str) -> Vec<(String, String)> {
    let head = format!("pub struct {kind} {{");
    let body = source.split_once(&head).map_or("", |(_, rest)| rest);
    let body = body.split("\n}").next().unwrap_or_default();
    let (mut fields, mut comment) = (Vec::new(), String::new());
    for line in body.lines().map(str::trim) {
        if let Some(text) = line.strip_prefix("///") {
            comment.push(' ');
            comment.push_str(text.trim());
        } else if let Some((name, _)) = line.strip_prefix("pub ").and_then(|l| l.split_once(':')) {
            let meaning = comment.trim().replace('|', "\\|").replace(['[', ']'], "");
            fields.push((name.to_owned(), meaning));
            comment.clear();
        }
    }
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_field_gets_only_its_own_doc_comment() {
        let source = "pub struct Other {\n    /// no\n    pub x: u8,\n}\n/// Of a thing.\npub struct Thing {\n    /// First of\n    /// two lines.\n    #[serde(default)]\n    pub one: Option<String>,\n    /// `a | b`.\n    pub two: u8,\n}\n";
        let found = documented_fields(source, "Thing");
        let wanted = [("one", "First of two lines."), ("two", "`a \\| b`.")];
        assert_eq!(
            found,
            wanted.map(|(name, text)| (name.to_owned(), text.to_owned()))
        );
        assert!(documented_fields(source, "None").is_empty());
    }
}
