//! What `oast init` writes reaches a fleet without an edit. The tutorial covers plain Node.js.

mod change;

use anyhow::{Result, ensure};
use oast_registry::testing::TestImage;
use oast_tests::examples::ExampleFarm;
use oast_tests::git::Copy;
use oast_tests::http;

use super::start_farm;

/// Each application answers `/` with this text.
const PAGE: &str = "it works";

/// Returns the working copy and the fleet's address.
async fn deploy(farm: &ExampleFarm, name: &str, files: &[(&str, &str)]) -> Result<(Copy, String)> {
    let copy = Copy::new()?;
    copy.commit("Add the application", files)?;
    let (cli, listen) = (farm.cli(&copy), farm.next_address().to_string());
    let options = ["--name", name, "--listen", &listen, "--base", "debian-12"];
    cli.good(&[&["init"], &options[..]].concat())?;
    cli.good(&["validate", "oast.yaml", "farm.yaml"])?;
    cli.good(&["apply", "-f", "farm.yaml", "--yes"])?;
    let commit = copy.commit("Add a pipeline", &[])?;
    copy.push(&farm.farm, 1, &format!("demo/{name}"))?;
    farm.successful_run(&commit).await?;
    let page = http::get(&listen, "/")?;
    ensure!(page.status == 200 && page.body.contains(PAGE), "{page:?}");
    Ok((copy, listen))
}

async fn scenario(name: &str, files: &[(&str, &str)]) -> Result<()> {
    scenario_with(name, files, async |_, _, _| Ok(())).await
}

/// `check` gets the farm, the working copy and the address of the serving fleet.
async fn scenario_with(
    name: &str,
    files: &[(&str, &str)],
    check: impl AsyncFnOnce(&ExampleFarm, &Copy, &str) -> Result<()>,
) -> Result<()> {
    let Some(farm) = start_farm(&format!("init_deploys_{name}")).await? else {
        return Ok(());
    };
    let busybox = TestImage::busybox();
    farm.registry.push("library/busybox:1", &busybox);
    let (copy, listen) = farm.farm.explain(deploy(&farm, name, files).await)?;
    farm.farm.explain(check(&farm, &copy, &listen).await)?;
    farm.finish().await
}

fn expect_statuses(listen: &str, statuses: &[(&str, u16)]) -> Result<()> {
    for (path, status) in statuses {
        let page = http::get(listen, path)?;
        ensure!(page.status == *status, "{path}: {page:?}");
    }
    Ok(())
}

const UPLOAD_SCRIPT: &str =
    "<?php echo $_FILES['f']['size'], ' ', $_ENV['OAST_FLEET'] ?? $_SERVER['OAST_FLEET'];";

/// Sends [`UPLOAD_SCRIPT`] a file above the default limits of nginx and PHP.
fn expect_upload(listen: &str, fleet: &str) -> Result<()> {
    let content = "x".repeat(9_000_000);
    let form = format!(
        "--b\r\nContent-Disposition: form-data; name=f; filename=f\r\n\r\n{content}\r\n--b--\r\n"
    );
    let headers = [("Content-Type", "multipart/form-data; boundary=b")];
    let page = http::post(listen, "/upload.php", &headers, form.as_bytes())?;
    ensure!(page.body.contains(&format!("9000000 {fleet}")), "{page:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn init_deploys_a_dockerfile() -> Result<()> {
    let dockerfile = "FROM busybox:1\nCOPY index.html /www/\nEXPOSE 7000\nCMD [\"httpd\", \"-f\", \"-p\", \"7000\", \"-h\", \"/www\"]\n";
    let files = [("Dockerfile", dockerfile), ("index.html", PAGE)];
    scenario("dockerfile", &files).await
}

#[tokio::test(flavor = "multi_thread")]
async fn init_deploys_go() -> Result<()> {
    let program = r#"package main

import "net/http"

func main() {
	http.ListenAndServe(":9090", http.FileServer(http.Dir("pages")))
}
"#;
    let files = [
        ("go.mod", "module example.com/site\n\ngo 1.19\n"),
        ("cmd/site/main.go", program),
        ("pages/index.html", PAGE),
    ];
    scenario("go", &files).await
}

#[tokio::test(flavor = "multi_thread")]
async fn init_deploys_php() -> Result<()> {
    let manifest = r#"{"require": {"php": ">=8.1"}, "autoload": {"psr-4": {"Site\\": "src/"}}}"#;
    let class = "<?php namespace Site; class Page { const TEXT = 'it works'; }";
    let index = "<?php require __DIR__ . '/../vendor/autoload.php'; echo Site\\Page::TEXT;";
    // This lock file keeps Composer from asking Packagist.
    let lock = r#"{"packages": [], "packages-dev": []}"#;
    let files = [
        ("composer.json", manifest),
        ("composer.lock", lock),
        ("src/Page.php", class),
        ("public/index.php", index),
        ("public/upload.php", UPLOAD_SCRIPT),
    ];
    scenario_with("php", &files, async |farm, copy, listen| {
        expect_upload(listen, "php-staging")?;
        let commit = copy.commit("Add rules", &[("public/data/.htaccess", "Deny from all\n")])?;
        copy.push(&farm.farm, 1, "demo/php")?;
        let run = farm.finished_run(&commit).await?;
        let log = farm.cli(copy).run(&["logs", &run.id])?.said();
        ensure!(
            run.phase == "failed" && log.contains("/app/public/data/.htaccess"),
            "{log}"
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn init_deploys_php_with_access_rules() -> Result<()> {
    let rules = "php_flag display_errors off\nRewriteEngine On\nRewriteRule ^old$ - [G]\n<Files *.ini>\nRequire all denied\n</Files>\n";
    let files = [
        ("index.php", "<?php echo 'it', ' works';"),
        ("index.html", "not the application"),
        ("upload.php", UPLOAD_SCRIPT),
        (".htaccess", rules),
        (".env", ""),
        ("settings.ini", ""),
        ("data/.htaccess", "Deny from all\n"),
        ("data/db.sqlite", ""),
        ("data/script.php", ""),
    ];
    scenario_with("apache", &files, async |_, _, listen| {
        expect_upload(listen, "apache-staging")?;
        ensure!(http::get(listen, "/server-status")?.body == PAGE);
        expect_statuses(
            listen,
            &[
                ("/settings.ini", 403),
                ("/data/db.sqlite", 403),
                ("/data/script.php", 403),
                ("/.env", 404),
                ("/old", 410),
            ],
        )
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn init_deploys_python() -> Result<()> {
    let program = "from flask import Flask\n\nsite = Flask(__name__)\nsite.add_url_rule('/', 'page', lambda: 'it works')\n";
    let files = [("requirements.txt", "flask\n"), ("shop/web.py", program)];
    scenario("python", &files).await
}

#[tokio::test(flavor = "multi_thread")]
async fn init_deploys_typescript() -> Result<()> {
    let manifest = r#"{"scripts": {"build": "tsc --outDir dist server.ts", "prestart": "echo works > word", "start": "node dist/server.js"},
        "config": {"word": "it"},
        "dependencies": {"express": "4"}, "devDependencies": {"typescript": "5.4"}}"#;
    let program = "declare const require: any, process: any;\n\
        const page = process.env.npm_package_config_word + ' ' + require('fs').readFileSync('word');\n\
        require('express')().get('/', (_: any, answer: any) => answer.send(page)).listen(4000);\n";
    let files = [("package.json", manifest), ("server.ts", program)];
    scenario("typescript", &files).await
}

#[tokio::test(flavor = "multi_thread")]
async fn init_deploys_a_single_page_application() -> Result<()> {
    let manifest = r#"{"scripts": {"start": "vite", "build": "vite build"}, "devDependencies": {"vite": "5.4"}}"#;
    let files = [
        ("package.json", manifest),
        ("index.html", "<p>it works in %MODE%</p>"),
    ];
    scenario_with("vite", &files, async |_, _, listen| {
        for path in ["/orders/7", "/package.json"] {
            let page = http::get(listen, path)?;
            ensure!(page.body.contains("in production"), "{page:?}");
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn init_deploys_a_plain_site() -> Result<()> {
    let files = [("index.html", PAGE), ("vendor/a.js", ""), (".env", "")];
    let statuses = [
        ("/vendor/a.js", 200),
        ("/.env", 404),
        ("/farm.yaml", 404),
        ("/missing", 404),
    ];
    scenario_with("site", &files, async |_, _, listen| {
        expect_statuses(listen, &statuses)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn init_deploys_ruby() -> Result<()> {
    let program = "require 'webrick'\nWEBrick::HTTPServer.new(Port: ENV['PORT'], DocumentRoot: ENV['RACK_ENV']).start\n";
    // Debian's Ruby has this gem, and without a source Bundler asks no server.
    let files = [
        ("Gemfile", "gem 'webrick'\n"),
        ("app.rb", program),
        ("production/index.html", PAGE),
    ];
    scenario("ruby", &files).await
}
