//! A fleet from `oast init` takes a change, a `.env` file and a broken version while it serves.

use std::fs;

use anyhow::{Result, ensure};
use oast_tests::examples::ExampleFarm;
use oast_tests::http;
use oast_tests::traffic::Traffic;

use super::{deploy, start_farm};

/// A server that never closes a connection, and answers `/` with this status.
fn server_source(status: u16) -> String {
    format!(
        "import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Page(BaseHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'

    def do_GET(self):
        body = os.environ.get('PAGE_TEXT', 'it works').encode()
        self.send_response({status} if self.path == '/' or {status} == 500 else 200)
        self.send_header('Content-Length', len(body))
        self.end_headers()
        self.wfile.write(body)

ThreadingHTTPServer(('', 8000), Page).serve_forever()
"
    )
}

async fn play(farm: &ExampleFarm) -> Result<()> {
    let source = server_source(200);
    let (copy, listen) =
        deploy(farm, "shop", &[("pyproject.toml", ""), ("app.py", &source)]).await?;
    let push = |status: u16| -> Result<String> {
        let commit = copy.commit("Change the status", &[("app.py", &server_source(status))])?;
        copy.push(&farm.farm, 1, "demo/shop")?;
        Ok(commit)
    };
    let clients = [
        Traffic::keep_alive(&listen, "/page", 24),
        Traffic::begin(&listen, "/page", 24),
    ];
    farm.successful_run(&push(404)?).await?;
    ensure!(http::get(&listen, "/")?.status == 404);

    // The rest does not wait as long as the unedited file does.
    let (cli, path) = (farm.cli(&copy), copy.folder().join("farm.yaml"));
    let dotenv = cli
        .clone()
        .typed("export PAGE_TEXT=\"two\r\nlines\"\r\nEMPTY=\r\n");
    let settings = dotenv.good(&["secret", "import", "-", "--fleet", "shop-staging"])?;
    let edited = fs::read_to_string(&path)?
        .replace(
            "healthyDeadline: 2m }",
            "healthyDeadline: 30s }\n  drain: { timeout: 1s }",
        )
        .replace("  settings:\n    env:\n", &settings);
    fs::write(path, edited)?;
    cli.good(&["apply", "-f", "farm.yaml", "--yes", "--wait"])?;

    let broken = farm.finished_run(&push(500)?).await?;
    ensure!(
        broken.phase == "failed" && broken.fleets[0].reason.contains("status 500"),
        "{broken:?}"
    );
    let page = http::get(&listen, "/")?;
    ensure!(page.status == 404 && page.body == "two\nlines", "{page:?}");
    clients
        .iter()
        .try_for_each(|traffic| traffic.nobody_failed("the three rollouts"))
}

#[tokio::test(flavor = "multi_thread")]
async fn init_deploys_changes_without_an_outage() -> Result<()> {
    let Some(farm) = start_farm("init_deploys_changes_without_an_outage").await? else {
        return Ok(());
    };
    farm.farm.explain(play(&farm).await)?;
    farm.finish().await
}
