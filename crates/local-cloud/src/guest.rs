//! What the cloud gives an instance's guest daemon: its identity, its secret, and places for state and
//! for the journal.
//!
//! The secret is the key of the instance's proof and of its stored release. It lasts for one
//! machine: a restart keeps it, and a reimage replaces it together with the state.

use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, chown};
use std::path::Path;
use std::time::Duration;

use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::random;
use oast_guest_protocol::app::ImageApp;
use oast_guest_protocol::layout::{
    APP_FILE, BOOT_TIME_FILE, IDENTITY_FILE, INSTANCE_DIR, OOM_FILE, SECRET_FILE, STATE_DIR,
};
pub(crate) use oast_guest_protocol::{DAEMON_PORT, HEALTH_PORT};
use oast_guest_protocol::{InstanceProof, SessionBinding};
use oast_sandbox::{BindMount, IdMap, SandboxSpec, SecretFile, TmpfsMount, cgroup};
use serde::{Deserialize, Serialize};

use super::units::ImageTree;

/// In [`INSTANCE_DIR`]: the memory limit, which an instance on a cgroup v1 host cannot see.
const MEMORY_FILE: &str = "memory";
const JOURNAL_DIR: &str = "/var/log/journal";
const INSTANCE_DIR_BYTES: u64 = 1 << 20;
/// A team can edit its image's description, so its stop timeouts are limited here too.
const STOP_TIMEOUT_MAX: Duration = Duration::from_secs(60 * 60);

/// The identity document and the secret of one machine.
#[derive(Clone, Serialize, Deserialize)]
pub struct GuestCredentials {
    /// The farm's public document; never interpreted here.
    pub identity: String,
    secret: String,
}

impl fmt::Debug for GuestCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GuestCredentials").finish_non_exhaustive()
    }
}

impl GuestCredentials {
    /// Credentials with a new secret.
    #[must_use]
    pub fn issue(identity: String) -> GuestCredentials {
        let secret = blake3::Hash::from_bytes(random::bytes()).to_string();
        GuestCredentials { identity, secret }
    }

    /// The content of the instance's secret file.
    #[must_use]
    pub fn secret(&self) -> &[u8] {
        self.secret.as_bytes()
    }

    /// The content of `/etc/machine-id`. journald reads and trims only the journal of its own ID.
    pub(crate) fn machine_id(&self) -> String {
        let key = blake3::derive_key("oast local cloud machine ID", self.secret());
        format!("{}\n", &blake3::Hash::from_bytes(key).to_hex()[..32])
    }

    /// Whether this machine made `tag` for `binding`.
    #[must_use]
    pub fn is_proof(&self, binding: &[u8], tag: &[u8]) -> bool {
        let proof = InstanceProof::Local { tag: tag.into() };
        let binding = binding.try_into().map(SessionBinding);
        binding.is_ok_and(|binding| binding.verify_local(self.secret(), &proof))
    }
}

/// Whether an image has the guest daemon.
pub(crate) fn is_installed(tree: &ImageTree) -> bool {
    tree.exists(APP_FILE)
}

/// The longest stop timeout of an image's services.
pub(crate) fn stop_timeout(tree: &ImageTree) -> Duration {
    let app = tree.read(APP_FILE);
    let app = app.and_then(|text| serde_json::from_str::<ImageApp>(&text).ok());
    let services = app.into_iter().flat_map(|app| app.services.into_values());
    let longest = services.filter_map(|one| one.stop_timeout_ms).max();
    Duration::from_millis(longest.unwrap_or(0)).min(STOP_TIMEOUT_MAX)
}

/// Where a machine's journal outlasts its boots. It is not inside `state`, where the instance could
/// replace it with a link.
pub(crate) fn journal_folder(state: &Utf8Path) -> Utf8PathBuf {
    state.with_extension("journal")
}

/// Adds the credentials, in memory, the state directory and the journal to a boot.
pub(crate) fn add_guest_files(
    spec: &mut SandboxSpec,
    credentials: &GuestCredentials,
    state: &Utf8Path,
    idmap: IdMap,
    now_ms: u64,
) -> io::Result<()> {
    let mut folders = fs::DirBuilder::new();
    folders.recursive(true).mode(0o700).create(state)?;
    let root = Some(idmap.host_id(0));
    chown(state, root, root)?;
    let bind = BindMount::writable(state.as_std_path(), STATE_DIR);
    spec.binds.push(bind);
    let journal = journal_folder(state);
    folders.mode(0o755).create(&journal)?;
    chown(&journal, root, root)?;
    spec.binds
        .push(BindMount::writable(journal.as_std_path(), JOURNAL_DIR));
    spec.tmpfs.push(TmpfsMount {
        target: INSTANCE_DIR.into(),
        mode: 0o700,
        size_bytes: INSTANCE_DIR_BYTES,
    });
    if let Some(counter) = spec.cgroup.as_ref().and_then(cgroup::v1_oom_counter) {
        let target = Path::new(INSTANCE_DIR).join(OOM_FILE);
        spec.binds.push(BindMount::read_only(counter, target));
    }
    let mut files = vec![
        (IDENTITY_FILE, credentials.identity.clone()),
        (SECRET_FILE, credentials.secret.clone()),
        (BOOT_TIME_FILE, (now_ms * 1000).to_string()),
    ];
    let memory = spec.cgroup.as_ref().and_then(|group| group.memory);
    files.extend(memory.map(|bytes| (MEMORY_FILE, bytes.to_string())));
    for (name, text) in files {
        spec.secrets.push(SecretFile {
            target: Path::new(INSTANCE_DIR).join(name),
            mode: 0o400,
            data: text.into_bytes(),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_grace_is_the_longest_stop_timeout_within_a_limit() {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8PathBuf::from_path_buf(folder.path().to_owned()).unwrap();
        let tree = ImageTree::new(vec![root.clone()], 1);
        assert!(!is_installed(&tree));
        assert_eq!(stop_timeout(&tree), Duration::ZERO);
        let file = root.join(&APP_FILE[1..]);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        for (millis, seconds) in [(90_000, 90), (u64::MAX, 3600)] {
            let services =
                format!(r#""a": {{"stopTimeoutMs": 2000}}, "b": {{"stopTimeoutMs": {millis}}}"#);
            fs::write(&file, format!(r#"{{"services": {{{services}}}}}"#)).unwrap();
            assert!(is_installed(&tree));
            assert_eq!(stop_timeout(&tree), Duration::from_secs(seconds));
        }
    }
}
