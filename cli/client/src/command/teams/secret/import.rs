//! `oast secret import`: stores a `.env` file as a fleet's secrets.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use anyhow::{Context as _, anyhow, bail, ensure};
use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_model::document::text;
use oast_model::names::{FleetName, SecretName};
use oast_proto::v1;
use serde::Serialize;

use super::dotenv::{DotenvVariable, parse_dotenv};
use super::{VALUE_MAX, restart_advice};
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{OutputArgs, print_note};

/// A variable of the file. An empty one has no secret.
#[derive(Serialize)]
struct ImportedVariable {
    variable: String,
    secret: Option<json::Secret>,
}

pub(super) async fn import_secrets(
    connect: &ConnectArgs,
    output: OutputArgs,
    fleet: Option<&FleetName>,
    file: &Path,
) -> anyhow::Result<ProcessExit> {
    let fleet = fleet.ok_or_else(|| {
        CliError::usage("the variables of a .env file belong to a fleet").hint("pass --fleet FLEET")
    })?;
    let client = connect.client()?;
    let variables = match file == Path::new("-") {
        true => read_variables(io::stdin()),
        false => File::open(file)
            .map_err(anyhow::Error::from)
            .and_then(read_variables),
    };
    let variables = variables.with_context(|| format!("cannot import {}", file.display()))?;
    let mut imported = Vec::new();
    for (name, variable) in variables {
        if variable.has_reference {
            print_note(format!(
                "warning: line {}: `$` in {} is not expanded; write the whole value, or put it in single quotes",
                variable.line, variable.name
            ));
        }
        let mut secret = None;
        if !variable.value.expose().is_empty() {
            let request = v1::SetSecretRequest {
                request_id: random::request_id(),
                fleet: fleet.to_string(),
                name: name.to_string(),
                value: variable.value.expose().clone().into(),
                ..v1::SetSecretRequest::default()
            };
            let call = client.call(|member| {
                let request = request.clone();
                async move { member.resources().set_secret(request).await }
            });
            let stored = call.await.inspect_err(|_| {
                if !imported.is_empty() {
                    print_note(format!(
                        "The import stopped at secret {name}; it is safe to repeat."
                    ));
                }
            })?;
            secret = Some(json::Secret::from(stored));
        }
        imported.push(ImportedVariable {
            variable: variable.name,
            secret,
        });
    }
    if output.is_text() {
        print_note(format!(
            "The secrets are stored. Merge these lines into the `spec` of fleet {fleet}, and apply it:"
        ));
    }
    output.list(&imported, |one| &one.variable, "", settings_yaml)?;
    let mut secrets = imported.iter().filter_map(|one| one.secret.as_ref());
    if let Some(advice) = secrets.find_map(restart_advice) {
        print_note(advice);
    }
    Ok(ProcessExit::Ok)
}

/// Checks the whole file, and gives each variable the name of its secret.
fn read_variables(input: impl Read) -> anyhow::Result<BTreeMap<SecretName, DotenvVariable>> {
    let mut bytes = Vec::new();
    input.take(VALUE_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(
        bytes.len() as u64 <= VALUE_MAX,
        "it has more than {VALUE_MAX} bytes"
    );
    let mut variables = BTreeMap::new();
    for variable in parse_dotenv(&text::decode(bytes)?).map_err(|why| anyhow!(why))? {
        let (line, name) = (
            variable.line,
            variable.name.trim_matches('_').to_lowercase(),
        );
        let name = SecretName::new(name.replace('_', "-")).map_err(|error| {
            anyhow!("line {line}: a secret cannot have this name ({error}); use `oast secret set` for it")
        })?;
        if let Some(earlier) = variables.insert(name.clone(), variable) {
            bail!(
                "lines {} and {line} both set the secret {name}; remove one",
                earlier.line
            );
        }
    }
    ensure!(!variables.is_empty(), "it sets no variable");
    Ok(variables)
}

fn settings_yaml(imported: &[ImportedVariable]) -> String {
    let lines = imported.iter().map(|one| match &one.secret {
        Some(secret) => format!("      {}: {{ secret: {} }}\n", one.variable, secret.name),
        None => format!("      {}: \"\"\n", one.variable),
    });
    format!("  settings:\n    env:\n{}", lines.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_from_windows_is_decoded() {
        let saved = "\u{feff}DB_URL=grüße\r\n";
        let utf16: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [saved.as_bytes(), &utf16] {
            let (name, variable) = read_variables(bytes).unwrap().pop_first().unwrap();
            assert_eq!(
                (name.as_str(), variable.value.expose().as_str()),
                ("db-url", "grüße")
            );
        }
    }

    #[test]
    fn a_file_that_cannot_be_stored_whole_is_refused() {
        for (bytes, cause) in [
            (&b"A_B=1\na_b=2"[..], "lines 1 and 2"),
            (b"_1=a", "line 1: a secret cannot"),
            (b"A=gr\xfcn", "not UTF-8"),
            (b"# nothing", "no variable"),
        ] {
            let error = read_variables(bytes).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
