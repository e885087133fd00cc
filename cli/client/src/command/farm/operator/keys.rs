//! `oast operator keys`: lists and replaces the farm's signing and encryption keys.

use std::io::Write as _;

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_proto::v1;

use crate::context::ConnectArgs;
use crate::json;
use crate::output::{
    DECLINED, OutputArgs, confirm_action, format_table, format_time_ago, print_note,
    strip_control_sequences,
};

#[derive(Debug, clap::Subcommand)]
pub enum KeysCommand {
    /// List the farm's current and previous signing keys, current first
    List {
        /// Print the public keys as PEM, for `--key` and openssl
        #[arg(long)]
        pem: bool,
    },
    /// Replace the signing key; earlier signatures still verify
    Rotate {
        /// Reason for the audit log
        #[arg(long, value_name = "TEXT", default_value = "")]
        reason: String,
        /// Continue with this member's keys after the signing key or the encryption key was lost
        #[arg(long)]
        force: bool,
        /// Skip the confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Encrypt all secrets and the signing key with the members' new `secrets_key_file`
    Reencrypt {
        /// Skip the confirmation
        #[arg(long)]
        yes: bool,
    },
}

pub async fn run(
    command: &KeysCommand,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let request_id = random::request_id();
    let keys = match command {
        KeysCommand::List { .. } => {
            let call = client.call(|member| async move {
                member.operator().get_keys(v1::GetKeysRequest {}).await
            });
            call.await?
        }
        KeysCommand::Rotate { reason, force, yes } => {
            let question = "Replace the signing key? Consumers will need the new public key to \
                verify new images.";
            if !confirm_action(question, *yes)? {
                return Ok(DECLINED);
            }
            let request = v1::RotateSigningKeyRequest {
                request_id,
                reason: reason.clone(),
                force: *force,
            };
            let call = client.call(|member| {
                let request = request.clone();
                async move { member.operator().rotate_signing_key(request).await }
            });
            call.await?
        }
        KeysCommand::Reencrypt { yes } => {
            let question = "Change the encryption key? Every member must have the new key.";
            if !confirm_action(question, *yes)? {
                return Ok(DECLINED);
            }
            let request = v1::ReencryptSecretsRequest { request_id };
            let call = client.call(|member| {
                let request = request.clone();
                async move { member.operator().reencrypt_secrets(request).await }
            });
            call.await?
        }
    };
    let keys = json::FarmKeys::from(keys);
    for finding in keys.problems.iter().chain(&keys.warnings) {
        print_note(format!(
            "warning: member {}: {}",
            keys.member,
            strip_control_sequences(finding)
        ));
    }
    let Some(current) = keys.signing_keys.first() else {
        anyhow::bail!("the farm has no usable signing key; run `oast doctor` for details");
    };
    if matches!(command, KeysCommand::List { pem: true }) {
        let mut out = std::io::stdout().lock();
        for key in &keys.signing_keys {
            out.write_all(key.pem.as_bytes())?;
        }
    } else {
        output.one(&current.id, &keys, || format_farm_keys(&keys))?;
    }
    Ok(ProcessExit::Ok)
}

fn format_farm_keys(keys: &json::FarmKeys) -> String {
    let rows = keys.signing_keys.iter().enumerate().map(|(place, key)| {
        let state = if place == 0 { "current" } else { "retired" };
        let set = match key.set_at_ms {
            0 => String::new(),
            at => format_time_ago(at),
        };
        [
            key.id.clone(),
            state.to_owned(),
            set,
            strip_control_sequences(&key.set_by),
        ]
    });
    let table = format_table(["SIGNING KEY", "STATE", "SET", "BY"], rows);
    match keys.encryption_key.as_str() {
        "" => table,
        key => format!("{table}\nSecrets are encrypted with key {key}.\n"),
    }
}
