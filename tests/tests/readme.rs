//! Executes the README as a user without privileges, on a host that reaches only a stand-in for the
//! public archive.
//!
//! The binary under test replaces `cargo run`. With `OAST_README=short`, the tour is left out, which the
//! suite `quickstart` runs, and all apt sources share one farm.

use anyhow::{Context, Result, ensure};
use oast_tests::{hosts, need};

use host::{AptSources, UserHost, expect_texts};

mod container;
mod host;
mod obstacles;
mod sudo;
mod vm;

/// The README's commands.
struct ReadmeText {
    /// Starts the farm.
    quickstart: String,
    /// Prepares the second terminal.
    terminal: String,
    /// Deploys the user's repository.
    deploy: String,
    /// Where the service then answers.
    url: String,
}

impl ReadmeText {
    fn read(has_tour: bool) -> Result<ReadmeText> {
        let page = std::fs::read_to_string(need::workspace().join("README.md"))?;
        let blocks: Vec<&str> = page
            .split("```")
            .filter_map(|block| block.strip_prefix("sh\n"))
            .collect();
        let [set_up, terminal, deploy] = blocks[..] else {
            anyhow::bail!("the README has commands that this test does not run: {blocks:?}");
        };
        let commands = set_up.lines().filter_map(|line| line.split('#').next());
        let commands: Vec<&str> = commands.map(str::trim).collect();
        ensure!(commands[1..] == ["cargo xtask test"], "{commands:?}");
        let options = if has_tour { "" } else { " --no-demo" };
        let (_, url) = page.split_once("answers at `").context("no address")?;
        Ok(ReadmeText {
            quickstart: commands[0].replace("cargo run --", "target/debug/oast") + options,
            terminal: terminal.to_owned(),
            deploy: deploy.to_owned(),
            url: url.split('`').next().unwrap_or_default().to_owned(),
        })
    }

    /// Runs a script in the second terminal.
    fn in_repository(&self, host: &UserHost, script: &str) -> Result<String> {
        host.as_user(&format!("{}{script}", self.terminal))
    }

    /// Deploys a page that says `text`, and checks that it is served.
    fn deploy_page(&self, host: &UserHost, text: &str) -> Result<()> {
        // After a restart, `oast status` rightly warns until the instance has booted.
        let show = "target/debug/oast fleet show app-staging";
        host.wait_for(&format!("! {show} || {show} | grep '^Healthy *1/1'"))?;
        let output = self.push_page(host, text, "oast watch --exit-status")?;
        ensure!(!output.contains("warning: fleet"), "{output}");
        let page = host.as_user(&format!("curl -fsS {}", self.url))?;
        ensure!(page == text, "{page}");
        Ok(())
    }

    /// Pushes a page that says `text`, and runs `then` once the commit has a run.
    fn push_page(&self, host: &UserHost, text: &str, then: &str) -> Result<String> {
        let deploy = self
            .deploy
            .replace("oast init", "test -e oast.yaml || oast init");
        let pushed = self.in_repository(
            host,
            &format!("echo '<?php echo \"{text}\";' > index.php\n{deploy}"),
        )?;
        host.wait_for(&format!("{}oast status | grep ^RUN", self.terminal))?;
        Ok(pushed + &self.in_repository(host, then)?)
    }

    /// Follows the README from the start, and leaves the farm running.
    fn follow(&self, host: &UserHost, sources: AptSources) -> Result<()> {
        host.use_sources(sources)?;
        let output = host.start_farm(&self.quickstart)?;
        ensure!(!output.contains("warning"), "{output}");
        if !self.quickstart.ends_with("--no-demo") {
            expect_texts(&output, &["✔ Push 4", "The demo passed"])?;
        }
        let earlier = host.archive.requests().len();
        self.deploy_page(host, &format!("{sources:?}"))?;
        // Only requests for the public archive name its host.
        let is_public = !matches!(sources, AptSources::Debian13);
        let doctor = self.in_repository(host, "oast doctor")?;
        ensure!(doctor.contains("deb.debian.org") == is_public, "{doctor}");
        let requests = host.archive.requests().split_off(earlier);
        let is_release = |url: &String| {
            url.ends_with("/bookworm/InRelease") && url.contains("deb.debian.org") == is_public
        };
        ensure!(requests.iter().any(is_release), "{requests:?}");
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ordinary_user_gets_through_the_readme() -> Result<()> {
    let test = "an_ordinary_user_gets_through_the_readme";
    let Some(oast) = need::oast(test).filter(|_| hosts::possible(test)) else {
        return Ok(());
    };
    let is_full = !std::env::var("OAST_README").is_ok_and(|length| length == "short");
    let readme = ReadmeText::read(is_full)?;
    let host = container::boot_container(&oast).await?;
    obstacles::missing_programs_are_installed_on_request(&host)?;
    obstacles::each_obstacle_is_named_and_nothing_is_created(&host)?;
    for sources in [AptSources::Ubuntu, AptSources::Debian13, AptSources::Absent] {
        if is_full {
            host.start_over()?;
        }
        readme.follow(&host, sources)?;
        if matches!(sources, AptSources::Absent) {
            obstacles::a_fleets_obstacles_are_named_before_the_bake(&host, &readme)?;
        }
        host.stop_farm()?;
    }
    sudo::without_a_session_the_advised_command_works(&host, &readme)?;
    sudo::a_farm_of_root_is_usable_and_never_half_removed(&host, &readme)
}
