//! Starts a daemon with every TOML example in `docs/`, `deploy/` and `examples/`.
//!
//! A complete file, one with `farm` or `coordinators`, runs as printed. A fragment is added to the
//! generated configuration of a member or worker. All addresses lead to the test host itself.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use oast_coordinator::config::CoordinatorConfig;
use oast_tests::hosts::Hosts;
use oast_tests::need;
use toml::{Table, Value};

use super::InstallMedia;

/// Leaves the files of a member and of a joined worker, with nothing running.
const PREPARE: &str = "cd; ip route add local 10.0.0.0/16 dev lo
    oast operator pki init --name acme
    oast operator pki issue member m1 --host op.example --host 10.0.0.1 --host new-host
    cp -r pki/members/m1 /etc/oast/member
    systemctl start oast-coordinator
    oast operator init
    oast operator worker-token create --name w1 --command | sh
    systemctl stop oast-coordinator
    cp -a /var/lib/oast/shared /root/shared
    cp -r /var/lib/oast/worker/tls /root/tls";
/// A closed port of the test host, in place of Azure's services.
const NOWHERE: &str = "http://127.0.0.1:9";

/// Collects TOML files and TOML code blocks, each with its location.
fn collect(path: &Path, examples: &mut Vec<(String, String)>) -> Result<()> {
    let extension = path.extension().unwrap_or_default();
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            collect(&entry?.path(), examples)?;
        }
    } else if extension == "toml" {
        examples.push((path.display().to_string(), fs::read_to_string(path)?));
    } else if extension == "md" {
        for (number, rest) in fs::read_to_string(path)?
            .split("```toml\n")
            .enumerate()
            .skip(1)
        {
            let block = rest.split("```").next().unwrap_or(rest);
            examples.push((
                format!("{}, block {number}", path.display()),
                block.to_owned(),
            ));
        }
    }
    Ok(())
}

fn merge(base: &mut Table, fragment: Table) {
    for (key, value) in fragment {
        match (base.get_mut(&key), value) {
            (Some(Value::Table(base)), Value::Table(inner)) => merge(base, inner),
            (_, value) => drop(base.insert(key, value)),
        }
    }
}

/// Replaces the default addresses of Azure, including that of the metadata service.
fn redirect_azure(table: &mut Table, prefix: &str) -> Result<()> {
    for service in ["metadata", "manager", "authority", "analytics"] {
        merge(
            table,
            format!("{prefix}cloud.{service} = '{NOWHERE}'").parse()?,
        );
    }
    Ok(())
}

/// Creates the secret files that an example names, and resolves its host names to loopback.
fn provide(hosts: &Hosts, key: &str, value: &Value) -> Result<()> {
    match value {
        Value::Table(table) => table
            .iter()
            .try_for_each(|(key, value)| provide(hosts, key, value)),
        Value::Array(items) => items.iter().try_for_each(|item| provide(hosts, key, item)),
        Value::String(path) if key.contains("_file") && !hosts.path("op", path)?.exists() => {
            hosts.write("op", path, oast_daemon::random::access_token().expose())
        }
        Value::String(address) if address.contains(':') => {
            let address = address.rsplit("://").next().unwrap_or(address);
            let name = address.split([':', '/']).next().unwrap_or(address);
            hosts
                .on("op", &format!("echo '127.0.0.1 {name}' >> /etc/hosts"))
                .map(drop)
        }
        _ => Ok(()),
    }
}

fn start(hosts: &Hosts, text: &str) -> Result<()> {
    let example: Table = text.parse()?;
    let has = |key| example.contains_key(key);
    let (command, base, started) = if has("traces") || has("endpoint") {
        (
            "ship",
            "/usr/share/oast/examples/config/ship.toml",
            "position=",
        )
    } else if has("permit") {
        (
            "local-cloud",
            "/usr/share/oast/examples/config/local-cloud.toml",
            "Local cloud is ready",
        )
    } else if has("farm") || toml::from_str::<CoordinatorConfig>(text).is_ok() {
        (
            "coordinator",
            "/etc/oast/member/coordinator.toml",
            "The member is running|Requesting a member ID",
        )
    } else {
        ("worker", "/etc/oast/worker.toml", "The worker is running")
    };
    let mut config = Table::new();
    if !has("farm") && !has("coordinators") {
        config = fs::read_to_string(hosts.path("op", base)?)?.parse()?;
        if has("azure") {
            let required =
                "azure = { subscription = 's', group = 'g', gallery = 'g', region = 'westeurope' }";
            merge(&mut config, required.parse()?);
        }
    }
    merge(&mut config, example);
    if command == "ship" {
        redirect_azure(&mut config, "")?;
    } else if config.contains_key("azure") {
        redirect_azure(&mut config, "azure.")?;
    }
    if config.contains_key("export") {
        redirect_azure(&mut config, "export.azure.")?;
    }
    let vaults = config.get_mut("key_vaults").and_then(Value::as_array_mut);
    for vault in vaults.into_iter().flatten().filter_map(Value::as_table_mut) {
        redirect_azure(vault, "azure.")?;
    }
    hosts.on("op", "rm -rf /var/lib/oast/*")?;
    if command == "local-cloud" || config.contains_key("local_cloud") {
        hosts.on("op", "cp -a /root/shared /var/lib/oast/")?;
    }
    hosts.write("op", "/root/example.toml", &config.to_string())?;
    let tls = config.get("tls").and_then(|tls| tls.get("dir")?.as_str());
    if let Some(folder) = tls.filter(|_| command == "worker") {
        hosts.on("op", &format!("mkdir -p {folder}; cp /root/tls/* {folder}"))?;
    }
    provide(hosts, "", &Value::Table(config))?;
    let script = format!(
        ": > /root/log
        OAST_WORKER_NAME=w1 timeout 60 oast {command} --config /root/example.toml &> /root/log &
        until grep -Eq '{started}' /root/log; do
            kill -0 $! || {{ cat /root/log; exit 1; }}
            sleep 0.1
        done
        kill -KILL $(cat /proc/$!/task/$!/children)
        wait || true"
    );
    hosts.on("op", &script).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_configuration_example_starts() -> Result<()> {
    let Some(media) = InstallMedia::provide("every_configuration_example_starts").await? else {
        return Ok(());
    };
    let hosts = media.boot(&[], &[])?;
    hosts.on("op", PREPARE)?;
    let mut examples = Vec::new();
    for folder in ["docs", "deploy", "examples"] {
        collect(&need::workspace().join(folder), &mut examples)?;
    }
    examples.sort();
    println!("{} examples", examples.len());
    ensure!(examples.len() >= 10, "the examples were not found");
    let failures = examples.iter().filter_map(|(place, text)| {
        start(&hosts, text)
            .err()
            .map(|error| format!("{place}: {error:#}"))
    });
    let failures: Vec<String> = failures.collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
