//! The example script that gives a program the settings in its VM's user data.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use oast_model::release::user_data::SETTINGS_LINE;
use oast_tests::need;
use serde_json::json;

use super::machine::{WindowsTools, write_program};

const TITLE: &str = "Today’s $offers";

/// The metadata service and a key vault in one.
fn respond(mut stream: &TcpStream) -> io::Result<()> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty())).join("\n");
    let asks = |path: &str, header: &str| {
        head.starts_with(&format!("GET {path}?")) && head.contains(header)
    };
    let secret = json!({ "keyVault": format!("http://{}/secrets/db/1", stream.local_addr()?) });
    let settings =
        json!({"identity": "a", "env": {"TITLE": TITLE, "DB": secret}, "files": {"key": secret}});
    let body = if asks("/metadata/instance/compute/userData", "Metadata: true") {
        STANDARD.encode(format!("own\n{SETTINGS_LINE}{settings}\n"))
    } else if asks("/metadata/identity/oauth2/token", "Metadata: true") {
        json!({"access_token": "pass"}).to_string()
    } else if asks("/secrets/db/1", "Authorization: Bearer pass") {
        json!({"value": "walnut"}).to_string()
    } else {
        return write!(stream, "HTTP/1.0 400 Bad Request\r\n\r\n");
    };
    write!(stream, "HTTP/1.0 200 OK\r\n\r\n{body}")
}

#[test]
fn a_program_without_services_starts_with_its_settings() -> Result<()> {
    let Some(tools) = WindowsTools::find("a_program_without_services_starts_with_its_settings")
    else {
        return Ok(());
    };
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = format!("http://{}", listener.local_addr()?);
    std::thread::spawn(move || listener.incoming().try_for_each(|stream| respond(&stream?)));

    let home = tempfile::tempdir()?;
    let program = home.path().join("shop");
    write_program(&program, r#"echo "$TITLE $DB $(cat "$HOME/key")"; exit 7"#)?;
    let mut command = tools.command("pwsh", home.path());
    command.args(["-NoProfile", "-File"]);
    command.arg(need::workspace().join("examples/azure/Start-WithSettings.ps1"));
    command
        .args(["-Metadata", &address, "-Program"])
        .arg(program);
    let output = command.arg("-Files").arg(home.path()).output()?;
    ensure!(output.status.code() == Some(7), "{output:?}");
    ensure!(
        output.stdout == format!("{TITLE} walnut walnut\n").as_bytes(),
        "{output:?}"
    );
    Ok(())
}
