//! Executes docs/tutorial/production.md on a quickstart farm.
//!
//! Its `sh` blocks run in one shell, and each `text` block must be in the output of the block before
//! it. Only addresses, the farm's directory and the way to PostgreSQL's administrator are replaced.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use oast_tests::database::{self, DatabaseServer};
use oast_tests::need;
use oast_tests::ports::Ports;
use oast_tests::quickstart::Quickstart;

/// Printed before each block's output.
const SEPARATOR: &str = "--- next block ---";

/// The page's shell blocks, each with the output that it promises.
fn blocks(page: &str) -> Vec<(&str, &str)> {
    let mut blocks: Vec<(&str, &str)> = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        if let Some(script) = block.strip_prefix("sh\n") {
            blocks.push((script, ""));
        } else if let (Some(text), Some(last)) = (block.strip_prefix("text\n"), blocks.last_mut()) {
            last.1 = text;
        }
    }
    blocks
}

#[test]
fn the_tutorial_leads_to_production() -> Result<()> {
    let test = "the_tutorial_leads_to_production";
    let Some(oast) = need::oast(test).filter(|_| database::have_postgres(test)) else {
        return Ok(());
    };
    let ports = Ports::block()?;
    let server = DatabaseServer::postgres(ports.at(0))?;
    let mut page = fs::read_to_string(need::workspace().join("docs/tutorial/production.md"))?;
    let addresses = ["127.0.0.1:5432", "127.0.0.1:8081", "127.0.0.1:8082"];
    for (offset, address) in (0..).zip(addresses) {
        page = page.replace(address, &ports.at(offset).to_string());
    }
    let page = page.replace("sudo -u postgres psql", &server.client().join(" "));
    let blocks = blocks(&page);
    let ((start, _), blocks) = blocks.split_first().context("the page has no commands")?;
    let options = start.strip_prefix("oast quickstart");
    let options = options.context("the first block starts no farm")?;
    let options: Vec<&str> = options.split_whitespace().collect();
    let farm = Quickstart::start_with(&oast, "tutorial", &options)?;
    farm.wait_for_the_end_of_the_story()?;

    std::os::unix::fs::symlink(
        need::workspace().join("examples"),
        farm.folder().join("examples"),
    )?;
    let script: String = (blocks.iter())
        .flat_map(|&(script, _)| ["echo '", SEPARATOR, "'\n", script])
        .collect();
    // The file that `oast init` writes has the default address of the database.
    let database = format!("-e 's/127.0.0.1:5432/{}/' -e", ports.at(0));
    let script = script
        .replace("sed -i 's/^  # /", &format!("sed -i {database} 's/^  # /"))
        .replace("127.0.0.1:7443", &farm.ports().at(0).to_string())
        .replace(".oast/quickstart", "data");
    let programs = oast.parent().context("a folder")?.display();
    let output = Command::new("bash")
        .args(["-ec", &format!("exec 2>&1\n{script}")])
        .env_clear()
        .envs([oast_daemon::testing::NO_PUBLIC_ARCHIVES])
        .env("PATH", format!("{programs}:{}", std::env::var("PATH")?))
        .env("HOME", farm.folder())
        .envs(["GIT_AUTHOR_NAME", "GIT_COMMITTER_NAME"].map(|name| (name, "you")))
        .env("EMAIL", "you@example.com")
        .current_dir(farm.folder())
        .output()?;
    let printed = String::from_utf8_lossy(&output.stdout);
    farm.end()?;
    ensure!(output.status.success(), "{printed}");
    for ((script, promised), printed) in blocks.iter().zip(printed.split(SEPARATOR).skip(1)) {
        ensure!(
            printed.contains(promised.trim_end()),
            "{script}printed:{printed}"
        );
    }
    Ok(())
}
