//! Remembers which saved tokens belong to CI jobs, so that later commands renew them.
//!
//! The records are in `jobs.json` beside the contexts, because released CLIs reject a context with
//! an unknown key. They hold no secret.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;

use anyhow::Context as _;
use oast_daemon::config::process_env;
use oast_daemon::secret::Secret;
use oast_oidc::job::{self, JobIdentityChoice};
use oast_proto::v1;
use serde::{Deserialize, Serialize};

use super::{
    ContextsFile, contexts_file_path, read_contexts_file, write_contexts_file, write_text,
};
use crate::client::TokenRenewer;
use crate::output::{now_ms, print_note};
use crate::sanitize::strip_control_sequences;

/// How and when a token is renewed.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct RenewalRecord {
    choice: JobIdentityChoice,
    /// By this machine's clock.
    due_at_ms: u64,
}

impl RenewalRecord {
    /// The renewal is due after three quarters of the token's life.
    fn new(choice: JobIdentityChoice, signed_in: &v1::SignedIn, now_ms: u64) -> RenewalRecord {
        let life_ms = match signed_in.expires_in_ms {
            0 => signed_in.expires_at_ms.saturating_sub(now_ms),
            life_ms => life_ms,
        };
        let due_at_ms = now_ms.saturating_add(life_ms / 4 * 3);
        RenewalRecord { choice, due_at_ms }
    }
}

/// The records by the digest of their token.
type RenewalRecords = BTreeMap<String, RenewalRecord>;

fn token_digest(token: &str) -> String {
    blake3::hash(token.as_bytes()).to_hex().to_string()
}

fn records_path() -> anyhow::Result<PathBuf> {
    Ok(contexts_file_path()?.with_file_name("jobs.json"))
}

/// A missing or damaged file has no records, and the next sign-in replaces it.
fn read_records() -> RenewalRecords {
    let bytes = records_path().ok().and_then(|path| fs::read(path).ok());
    let records = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
    records.unwrap_or_default()
}

/// Adds a record, and drops those of tokens that no context has.
fn add_record(file: &ContextsFile, token: &str, record: &RenewalRecord) -> anyhow::Result<()> {
    let saved = file.contexts.values().filter_map(|it| it.token.as_deref());
    let saved: Vec<String> = saved.map(token_digest).collect();
    let mut records = read_records();
    records.retain(|known, _| saved.contains(known));
    records.insert(token_digest(token), record.clone());
    write_text(&records_path()?, &serde_json::to_string(&records)?)
}

/// Excludes other processes that change the records, until the result is dropped.
fn lock_session_records() -> anyhow::Result<File> {
    let path = contexts_file_path()?;
    let folder = path.parent().context("the context file is in a folder")?;
    let locked = File::open(folder).and_then(|opened| opened.lock().map(|()| opened));
    locked.with_context(|| format!("cannot lock {}", folder.display()))
}

/// Marks a saved token as a job's.
pub fn remember_job(choice: JobIdentityChoice, signed_in: &v1::SignedIn) -> anyhow::Result<()> {
    let _lock = lock_session_records()?;
    let record = RenewalRecord::new(choice, signed_in, now_ms());
    add_record(
        &read_contexts_file(&contexts_file_path()?)?,
        &signed_in.token,
        &record,
    )
}

/// A job's token in use.
#[derive(Debug)]
pub(super) struct JobSession {
    token: Secret<String>,
    addresses: Vec<String>,
    record: RenewalRecord,
}

impl JobSession {
    /// `None` unless `oast login` obtained this token for a job.
    pub(super) fn find(token: &Secret<String>, addresses: &[String]) -> Option<JobSession> {
        Some(JobSession {
            record: read_records().remove(&token_digest(token.expose()))?,
            token: token.clone(),
            addresses: addresses.to_vec(),
        })
    }
}

impl TokenRenewer for JobSession {
    fn is_due(&self) -> bool {
        now_ms() >= self.record.due_at_ms
    }

    fn id_token(&self) -> anyhow::Result<Secret<String>> {
        job::fetch_job_token(&process_env, &self.record.choice)?.context(
            "this step is missing the variables that `oast login` used to obtain the job's \
             identity",
        )
    }

    fn record(&mut self, signed_in: &v1::SignedIn) -> anyhow::Result<()> {
        let old = std::mem::replace(&mut self.token, Secret::new(signed_in.token.clone()));
        self.record = RenewalRecord::new(self.record.choice.clone(), signed_in, now_ms());
        let (_lock, path) = (lock_session_records()?, contexts_file_path()?);
        let mut file = read_contexts_file(&path)?;
        // A sign-out, a sign-in or another command's renewal may have replaced the token.
        let name = file.contexts.iter().find_map(|(name, entry)| {
            let is_ours = entry.token.as_ref() == Some(old.expose());
            (is_ours && entry.addresses == self.addresses).then(|| name.clone())
        });
        let Some(name) = name else {
            return Ok(());
        };
        // The record comes first, so that a starting command finds one for either token.
        add_record(&file, &signed_in.token, &self.record)?;
        file.contexts.entry(name).or_default().token = Some(signed_in.token.clone());
        write_contexts_file(&path, &file)
    }

    fn warn(&self, why: &str) {
        print_note(format!(
            "warning: cannot renew the job's token: {}",
            strip_control_sequences(why)
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_renewal_is_scheduled_by_the_local_clock() {
        let due = |expires_in_ms| {
            let signed_in = v1::SignedIn {
                expires_at_ms: 9000,
                expires_in_ms,
                ..v1::SignedIn::default()
            };
            RenewalRecord::new(JobIdentityChoice::default(), &signed_in, 1000).due_at_ms
        };
        assert_eq!(due(400), 1300);
        assert_eq!(due(0), 7000, "an older member names only the end");
    }
}
