//! People sign in with a real provider of OpenID Connect, at the terminal and on the pages.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use oast_tests::cli::Cli;
use oast_tests::documents::TEAM;
use oast_tests::farm::Plan;
use oast_tests::need;
use oast_tests::ports::Ports;
use oast_tests::wait::{seen, until_blocking};

const STARTED: Duration = Duration::from_secs(20);

/// A process that ends with the test.
pub(crate) struct Own(pub(crate) Child);

impl Drop for Own {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) fn node(script: &str, words: &[&str], modules: &Path) -> Command {
    let mut command = Command::new("node");
    command
        .arg(need::workspace().join("tests/tests/tools").join(script))
        .args(words)
        .env("OAST_MODULES", modules)
        .stdin(Stdio::null());
    command
}

/// The first line of a file that has this, once it is there.
pub(crate) fn line(file: &Path, with: &str) -> Result<String> {
    let mut found = String::new();
    until_blocking(&format!("a line with `{with}`"), STARTED, || {
        let text = fs::read_to_string(file)?;
        let line = text.lines().find(|line| line.contains(with));
        line.unwrap_or_default().clone_into(&mut found);
        Ok(seen(line.map(|_| ()), &text))
    })?;
    Ok(found)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_signs_in_by_device_code_and_on_the_web_and_gets_their_team_roles() -> Result<()> {
    let test = "a_user_signs_in_by_device_code";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let tools = std::env::var_os("OAST_TOOLS").map(PathBuf::from);
    let modules = tools.and_then(|bin| Some(bin.parent()?.to_owned()));
    let what = "npm's packages of tests/tests/tools (`cargo xtask test` installs them)";
    if !need::have(modules.is_some(), what, test) {
        return Ok(());
    }
    let modules = modules.context("there, as was just seen")?;

    let port = Ports::block()?;
    let issuer = format!("http://127.0.0.1:{}", port.base());
    let secret = tempfile::NamedTempFile::new()?;
    fs::write(secret.path(), "between us\n")?;
    let config = format!(
        "sign_in = {{ issuer = '{issuer}', client_id = 'oast', client_secret_file = '{}', scopes = ['openid', 'email', 'groups'] }}\n",
        secret.path().display()
    );
    let plan = Plan::new(&oast).members(1).member_extra(&config);
    let farm = plan.start().await?;
    let members = "  members: [{ group: web, role: operator }]\n";
    farm.apply(&format!("{TEAM}{members}")).await?;
    let address = farm.members()[0].clone();

    let said = farm.folder().join("provider.log");
    let back = format!("http://{address}/sign-in/callback");
    let listen = port.base().to_string();
    let start_provider = || -> Result<Own> {
        let provider = node("provider.mjs", &[&listen, &back], &modules)
            .stdout(fs::File::create(&said)?)
            .stderr(Stdio::null())
            .spawn()?;
        let provider = Own(provider);
        line(&said, "provider ready")?;
        Ok(provider)
    };
    let provider = start_provider()?;

    // At the terminal: the user may use another machine's browser.
    let home = farm.folder().join("ann");
    fs::create_dir_all(&home)?;
    let ann = Cli::new(&oast, &home);
    let told = farm.folder().join("login.log");
    let login = ann
        .command(&["login", "--addr", &address])
        .stderr(fs::File::create(&told)?)
        .spawn()?;
    let mut login = Own(login);
    let page = line(&told, "user_code=")?;
    let page = page.trim_start_matches("or open ").trim();
    let agreed = node("person.mjs", &[page, &issuer], &modules).output()?;
    ensure!(agreed.status.success(), "{agreed:?}");
    let ended = until_blocking("the end of `oast login`", STARTED, || {
        Ok(seen(login.0.try_wait()?, "still running"))
    })?;
    ensure!(ended.success(), "{}", fs::read_to_string(&told)?);
    let who = ann.good(&["whoami"])?;
    for part in ["ann@example.com", "operator", "demo"] {
        ensure!(who.contains(part), "{who}");
    }
    ann.run(&["operator", "token", "list"])?
        .failed(4, &["it needs the role admin"])?;

    // On the pages.
    let start = format!("http://{address}/sign-in/provider");
    let walked = node("person.mjs", &[&start, &issuer], &modules).output()?;
    let walked = String::from_utf8_lossy(&walked.stdout).into_owned();
    ensure!(walked.contains("ann@example.com"), "{walked}");

    // ID tokens that the provider issued itself.
    let job = farm.folder().join("job");
    fs::create_dir_all(&job)?;
    let issued = |kind: &str| -> Result<String> {
        let prefix = format!("{kind}-token ");
        Ok(line(&said, &prefix)?.replace(&prefix, ""))
    };
    let exchange = |token: &str| {
        let cli = Cli::new(&oast, &job).env("OAST_ID_TOKEN", token);
        cli.run(&["login", "--addr", &address])
    };
    let before = issued("valid")?;
    let admitted = exchange(&before)?;
    ensure!(admitted.code == 0, "{admitted:?}");
    for (kind, reason) in [
        ("expired", "has expired"),
        ("foreign", "another service"),
        ("forged", "did not sign"),
        ("namesake", "belongs to another account"),
    ] {
        exchange(&issued(kind)?)?.failed(4, &[reason])?;
    }

    // The provider rotates its key. Members ask for new keys at most every ten seconds.
    drop(provider);
    let provider = start_provider()?;
    let after = issued("valid")?;
    until_blocking("a token of the new key to be admitted", STARTED, || {
        let tried = exchange(&after)?;
        Ok(seen((tried.code == 0).then_some(()), format!("{tried:?}")))
    })?;
    exchange(&before)?.failed(4, &["did not sign"])?;
    until_blocking("the denials in the audit log", STARTED, || {
        let log = farm.cli().good(&["audit", "--output", "json"])?;
        Ok(seen(log.contains("has expired").then_some(()), &log))
    })?;

    // Without the provider, new sign-ins fail and existing tokens keep working.
    drop(provider);
    let stranger = farm.folder().join("bob");
    fs::create_dir_all(&stranger)?;
    Cli::new(&oast, &stranger)
        .run(&["login", "--addr", &address])?
        .failed(3, &["is not responding"])?;
    ann.good(&["whoami"])?;
    ann.good(&["logout"])?;
    ann.run(&["whoami", "--addr", &address])?.failed(4, &[])?;

    // Releasing the name ends the account's remaining sessions.
    let (admin, session) = (farm.cli(), Cli::new(&oast, &job));
    let bound = admin.good(&["operator", "user", "list"])?;
    ensure!(
        bound.contains("ann@example.com") && bound.contains(&issuer),
        "{bound}"
    );
    session.good(&["whoami"])?;
    admin.good(&["operator", "user", "release", "ann@example.com", "--yes"])?;
    session.run(&["whoami"])?.failed(4, &[])?;
    farm.finish().await
}
