//! The sandbox specification, written by the worker or the local cloud and read by the helper
//! processes.
//!
//! Paths on the left (`source`, `lowers`, `upper`) are the caller's; paths on the right (`target`,
//! `cwd`) are inside.

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::findings::KernelGuard;
use crate::isolate::cgroup::Cgroup;
use crate::isolate::{IdMap, SyscallContext, SyscallError};

/// The complete description of one sandbox.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SandboxSpec {
    /// Host name inside, and the name in logs.
    pub hostname: String,
    pub root: SandboxRoot,
    pub init: InitMode,
    /// Program and arguments. A program without a slash is looked up in `PATH` of [`SandboxSpec::env`].
    pub command: Vec<String>,
    /// The whole environment; nothing of the worker's own is inherited.
    pub env: BTreeMap<String, String>,
    pub cwd: PathBuf,
    /// Creates what is missing of [`SandboxSpec::cwd`], owned by the command's user.
    pub creates_cwd: bool,
    /// User and group ids inside the sandbox.
    pub uid: u32,
    pub gid: u32,
    /// Supplementary groups.
    pub groups: Vec<u32>,
    pub network: SandboxNetwork,
    /// Addresses on the loopback device besides 127.0.0.1.
    pub addresses: Vec<Ipv4Addr>,
    pub binds: Vec<BindMount>,
    pub tmpfs: Vec<TmpfsMount>,
    pub secrets: Vec<SecretFile>,
    /// Mounted last, so they can be inside any other mount.
    pub placed: Vec<PlacedFile>,
    /// Applies only to [`InitMode::Ours`].
    pub guard: Option<KernelGuard>,
    pub rlimits: Vec<Rlimit>,
    /// Memory limit for all processes, in bytes. Like [`SandboxSpec::cpus`], it applies only to
    /// [`InitMode::Ours`].
    pub memory: Option<u64>,
    /// The CPUs that the processes may run on; empty allows all.
    pub cpus: Vec<usize>,
    pub cgroup: Option<Cgroup>,
    /// Gives the command a terminal instead of its streams; the caller gets the other end. Not for
    /// an image's own init.
    pub terminal: bool,
    /// Boots the image's systemd and runs the command in that system. Needs an overlay as the root,
    /// [`InitMode::Ours`] and a launcher that [can boot](crate::SandboxLauncher::can_boot).
    pub boot: Option<BootPlan>,
}

/// How the system around a command is booted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootPlan {
    /// The path of systemd in the image.
    pub systemd: String,
    /// Whether to resume the system that the topmost [`crate::CARRIED_FOLDER`] describes.
    pub resumes: bool,
    /// Whether a first boot also starts enabled units that do not come from packages.
    pub starts_local_units: bool,
    /// The units that the command's login would start.
    pub login_units: Vec<String>,
    /// Whether the command has secrets, which it may put into `/run`.
    pub has_secrets: bool,
    /// Whether the command fails if a shutdown ends it.
    pub must_finish: bool,
    /// Variables for every service.
    pub service_env: BTreeMap<String, String>,
    /// Files that the image has during this step only. Their paths must contain no links.
    pub files: Vec<SecretFile>,
    /// Shell commands that run as root before the shutdown. Their files in `/run/oast-carried` are
    /// carried to the next step.
    pub save: String,
    /// Shell commands that run as root before the services resume.
    pub restore: String,
    /// Shell commands that run as root after a restart, before the services start.
    pub reset: String,
}

/// The root file system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SandboxRoot {
    /// This folder, read and written in place.
    Dir(PathBuf),
    /// Layers with everything written going to `upper`.
    Overlay(OverlayMount),
}

/// An overlay mounted inside the sandbox's user namespace (`userxattr`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverlayMount {
    /// Read-only layers, the top one first.
    pub lowers: Vec<PathBuf>,
    /// Owned by the mapped root; `work` is beside it in the same folder and empty.
    pub upper: PathBuf,
    pub work: PathBuf,
    /// Skips every sync to disk, which makes package installation several times faster. A machine
    /// crash loses the upper directory, which is acceptable for steps because they restart from
    /// their parent layer. A volatile upper cannot be mounted as an upper again, only as a lower.
    pub volatile: bool,
}

impl OverlayMount {
    /// Creates `folder/upper` and `folder/work`, owned by the sandbox's root, in a directory that
    /// it may enter.
    pub fn prepare(
        folder: &Path,
        lowers: Vec<PathBuf>,
        idmap: IdMap,
    ) -> Result<Self, SyscallError> {
        use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o711)
            .create(folder)
            .at("mkdir", folder)?;
        let mode = std::fs::metadata(folder)
            .at("stat", folder)?
            .permissions()
            .mode();
        if mode & 0o011 != 0o011 {
            std::fs::set_permissions(folder, PermissionsExt::from_mode(mode & 0o7777 | 0o011))
                .at("chmod", folder)?;
        }
        let root = idmap.host_id(0);
        let [upper, work] = ["upper", "work"].map(|name| folder.join(name));
        for made in [&upper, &work] {
            match std::fs::DirBuilder::new().mode(0o755).create(made) {
                Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
                    return Err(error).at("mkdir", made);
                }
                _ => std::os::unix::fs::chown(made, Some(root), Some(root)).at("chown", made)?,
            }
        }
        Ok(Self {
            lowers,
            upper,
            work,
            volatile: true,
        })
    }
}

/// Which program is process 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum InitMode {
    /// A small reaper of ours that starts the command and ends everything when the command ends.
    /// Capabilities are cut to what package scripts need.
    Ours,
    /// The command itself (an image's `/sbin/init`): gets `container=oast`, a console, `/run` and
    /// `/tmp` in memory, and the capabilities of a container manager's guest.
    Own,
}

/// What the sandbox can reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SandboxNetwork {
    /// Its own loopback device and nothing else.
    None,
    /// As `None`, with a listening socket at 127.0.0.1:3128 that is handed to the caller for
    /// [`super::proxy`].
    Proxy,
    /// As `Proxy`, but only for programs' own lookups and connections: there is no proxy's port and
    /// no variable.
    Redirected,
    /// The worker's own network. Needs the worker's permission.
    Host,
}

/// A host directory or file that is mounted inside. Missing targets are created (and remain in an
/// overlay's upper).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindMount {
    pub source: PathBuf,
    pub target: PathBuf,
    pub writable: bool,
    /// Maps owners as if the files had been written inside: id 0 on disk is root inside. Without
    /// this, only owners in the sandbox's own id range are mapped. Only matters (and only works) as
    /// real root.
    pub mapped: bool,
}

impl BindMount {
    pub fn read_only(source: impl Into<PathBuf>, target: impl Into<PathBuf>) -> Self {
        Self {
            source: source.into(),
            target: target.into(),
            writable: false,
            mapped: false,
        }
    }

    pub fn writable(source: impl Into<PathBuf>, target: impl Into<PathBuf>) -> Self {
        Self {
            source: source.into(),
            target: target.into(),
            writable: true,
            mapped: false,
        }
    }

    #[must_use]
    pub fn mapped(mut self) -> Self {
        self.mapped = true;
        self
    }
}

/// A file system in memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TmpfsMount {
    pub target: PathBuf,
    pub mode: u32,
    pub size_bytes: u64,
}

/// A file that exists in the sandbox's memory only. Its folder must be on one of [`SandboxSpec::tmpfs`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretFile {
    pub target: PathBuf,
    pub mode: u32,
    pub data: Vec<u8>,
}

impl fmt::Debug for SecretFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SecretFile")
            .field("target", &self.target)
            .finish_non_exhaustive()
    }
}

/// A file in the sandbox's memory that is mounted anywhere. A missing target is created, as for a
/// [`BindMount`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacedFile {
    pub file: SecretFile,
    /// Its owner and group inside the sandbox.
    pub uid: u32,
    pub gid: u32,
}

/// A limit of `setrlimit(2)`, soft and hard the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rlimit {
    pub resource: LimitOf,
    pub value: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LimitOf {
    OpenFiles,
    Processes,
    FileSize,
    CoreSize,
}

/// The default search path for commands.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Size limit for temporary files in memory.
const SCRATCH_BYTES: u64 = 512 * 1024 * 1024;
const MAX_OPEN_FILES: u64 = 65_536;
/// Maximum processes and threads per step: far more than large builds start, but too few to exhaust
/// the machine's tables.
const MAX_PROCESSES: u64 = 16_384;

impl SandboxSpec {
    /// A step: the command under our init with `/run` and `/tmp` in memory, no network, a small
    /// environment.
    pub fn step(root: SandboxRoot, command: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let env = [
            ("PATH", DEFAULT_PATH),
            ("HOME", "/root"),
            ("LANG", "C.UTF-8"),
            ("TERM", "dumb"),
        ];
        Self {
            hostname: "oast".into(),
            root,
            init: InitMode::Ours,
            command: command.into_iter().map(Into::into).collect(),
            env: env.map(|(key, value)| (key.into(), value.into())).into(),
            cwd: PathBuf::from("/"),
            creates_cwd: false,
            uid: 0,
            gid: 0,
            groups: Vec::new(),
            network: SandboxNetwork::None,
            addresses: Vec::new(),
            binds: Vec::new(),
            tmpfs: vec![
                TmpfsMount {
                    target: "/run".into(),
                    mode: 0o755,
                    size_bytes: SCRATCH_BYTES,
                },
                TmpfsMount {
                    target: "/tmp".into(),
                    mode: 0o1777,
                    size_bytes: SCRATCH_BYTES,
                },
            ],
            secrets: Vec::new(),
            placed: Vec::new(),
            guard: None,
            rlimits: vec![
                Rlimit {
                    resource: LimitOf::OpenFiles,
                    value: MAX_OPEN_FILES,
                },
                Rlimit {
                    resource: LimitOf::Processes,
                    value: MAX_PROCESSES,
                },
                Rlimit {
                    resource: LimitOf::CoreSize,
                    value: 0,
                },
            ],
            memory: None,
            cpus: Vec::new(),
            cgroup: None,
            terminal: false,
            boot: None,
        }
    }

    /// An instance: the image's own init as process 1, in a control group of its own.
    pub fn instance(root: SandboxRoot, hostname: impl Into<String>, cgroup: Cgroup) -> Self {
        let mut spec = Self::step(root, ["/sbin/init"]);
        spec.hostname = hostname.into();
        spec.init = InitMode::Own;
        spec.env = [
            ("container", "oast"),
            ("PATH", DEFAULT_PATH),
            ("TERM", "linux"),
        ]
        .map(|(key, value)| (key.into(), value.into()))
        .into();
        spec.cgroup = Some(cgroup);
        spec
    }
}
