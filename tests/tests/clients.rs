//! The farm and its files as other people's tools see them: Python over reflection, `buf`, and the
//! language server of VS Code.

mod browser_login;
mod ci_jobs;
mod job_tokens;
mod key_vault;
pub(crate) mod sign_in;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use oast_tests::farm::{Farm, Plan};
use oast_tests::need;

/// The API as it was when it was last published.
const PUBLISHED: &str = "proto/published.binpb";

/// Programs that `cargo xtask test` installs, by the variable that names their folder.
pub(crate) fn programs(variable: &str, test: &str) -> Option<PathBuf> {
    let folder = std::env::var_os(variable).map(PathBuf::from);
    let there = folder.as_ref().is_some_and(|folder| folder.exists());
    let what = format!("{variable}: `cargo xtask test` installs what it names");
    // Also where the variable is missing: nothing is skipped silently.
    need::have(there, &what, test).then_some(folder).flatten()
}

pub(crate) fn run(command: &mut Command) -> Result<String> {
    let done = command
        .output()
        .with_context(|| format!("cannot start {command:?}"))?;
    let said =
        String::from_utf8_lossy(&[done.stdout.as_slice(), &done.stderr].concat()).into_owned();
    ensure!(done.status.success(), "{command:?}: {said}");
    Ok(said)
}

#[test]
fn the_protobuf_api_passes_lint_and_has_no_breaking_changes() -> Result<()> {
    let Some(tools) = programs("OAST_TOOLS", "the_protobuf_api_passes_lint") else {
        return Ok(());
    };
    let root = need::workspace();
    let buf = || {
        let mut buf = Command::new(tools.join("buf"));
        buf.current_dir(root.join("proto/proto"));
        buf
    };
    run(buf().arg("lint"))?;
    let published = root.join(PUBLISHED);
    run(buf()
        .args(["breaking", "--path", "oast/v1", "--against"])
        .arg(published))?;
    Ok(())
}

#[test]
fn microsofts_parser_accepts_every_shipped_query() -> Result<()> {
    let test = "microsofts_parser_accepts_every_shipped_query";
    let Some(tools) = programs("OAST_TOOLS", test) else {
        return Ok(());
    };
    let root = need::workspace();
    let script = root.join("tests/tests/tools/kusto.mjs");
    run(Command::new("node").arg(script).arg(tools).arg(root)).map(drop)
}

#[test]
fn the_examples_for_other_ci_systems_pass_their_validators() -> Result<()> {
    const SCHEMA: &str = "import check_jsonschema as c; \
        print(c.__path__[0] + '/builtin_schemas/vendor/azure-pipelines.json')";
    let test = "the_examples_for_other_ci_systems_pass_their_validators";
    let (Some(tools), Some(python)) = (programs("OAST_TOOLS", test), programs("OAST_GRPC", test))
    else {
        return Ok(());
    };
    let root = need::workspace();
    let mut action = Command::new(python.join("check-jsonschema"));
    action.args(["--builtin-schema", "vendor.github-actions"]);
    run(action.arg(root.join("examples/github/action.yml")))?;
    let schema = run(Command::new(python.join("python")).args(["-c", SCHEMA]))?;
    let script = root.join("tests/tests/tools/pipelines.mjs");
    let mut validator = Command::new("node");
    validator.arg(script).arg(tools).arg(schema.trim());
    run(validator.arg(root.join("examples/azure-pipelines"))).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn python_and_buf_need_nothing_but_an_address_and_a_token() -> Result<()> {
    let test = "python_and_buf_need_nothing_but_an_address_and_a_token";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let (tools, python) = (programs("OAST_TOOLS", test), programs("OAST_GRPC", test));
    let (Some(tools), Some(python)) = (tools, python) else {
        return Ok(());
    };
    let farm = Plan::new(&oast).members(1).start().await?;
    farm.apply("apiVersion: oast/v1\nkind: Team\nname: demo\nspec: {}\n")
        .await?;
    let served = tokio::task::spawn_blocking({
        let (address, token) = (farm.address(1), farm.token("admin").to_owned());
        move || speak(&tools, &python, &address, &token)
    });
    served.await??;
    Farm::finish(farm).await
}

fn speak(tools: &Path, python: &Path, address: &str, token: &str) -> Result<()> {
    let script = need::workspace().join("tests/tests/tools/client.py");
    let mut client = Command::new(python.join("python"));
    let id = run(client.arg(script).args([address, token]))?;
    let mut curl = Command::new(tools.join("buf"));
    curl.args(["curl", "--protocol", "grpc", "--http2-prior-knowledge"]);
    curl.args(["--header", &format!("authorization: Bearer {token}")]);
    curl.args(["--data", &format!("{{\"run\": \"{}\"}}", id.trim())]);
    let found = run(curl.arg(format!("http://{address}/oast.v1.Runs/GetRun")))?;
    ensure!(found.contains("\"phase\": \"cancelled\""), "{found}");
    Ok(())
}

#[test]
fn an_editor_checks_explains_and_completes_the_first_pipeline() -> Result<()> {
    let test = "an_editor_checks_explains_and_completes_the_first_pipeline";
    let (Some(oast), Some(tools)) = (need::oast(test), programs("OAST_TOOLS", test)) else {
        return Ok(());
    };
    let folder = tempfile::tempdir()?;
    run(Command::new(oast).arg("init").arg(folder.path()))?;
    let script = need::workspace().join("tests/tests/tools/editor.mjs");
    let mut editor = Command::new("node");
    editor.arg(script).arg(tools.join("yaml-language-server"));
    run(editor.arg(folder.path()))?;
    Ok(())
}
