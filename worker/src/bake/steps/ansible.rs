//! `ansible`: runs a playbook without installing Ansible in the image.
//!
//! Ansible with its Python and libraries is unpacked from the packages of the image's own
//! distribution and mounted in memory at `/run/oast-ansible`; it uses its own loader and libraries,
//! so the image needs neither. It runs in the booted system, as the login user. Modules use the
//! image's Python as they do over SSH, and Ansible's own while the image has none.
//!
//! The user's `ansible.cfg` applies, including roles and collections elsewhere in the commit. A
//! playbook whose hosts or tags match nothing would succeed silently, so its task list is checked
//! first.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use oast_artifacts::{ArtifactStore, Digest, SourceTree};
use oast_disk::layer::UnpackedLayer;
use oast_model::pipeline::{AnsibleStep, RunStep};
use oast_model::source::ansible::{AnsibleConfig, ConfiguredPath};
use oast_model::source::tree_path::normal_path;
use oast_packer::map::CHECK_PLAYS;
use oast_packer::map::command::shell_quote;
use oast_sandbox::{BindMount, SecretFile, TmpfsMount};
use serde_json::json;

use super::run::StepMounts;
use super::view::LayerView;

/// The packages that provide the tool, along with their dependencies. Modules find apt's library in
/// it, and the filters `json_query`, `ipaddr` and `password_hash` find theirs.
pub const PACKAGES: [&str; 6] = [
    "ansible-core",
    "python3-apt",
    "libc-bin",
    "python3-jmespath",
    "python3-netaddr",
    "python3-passlib",
];
/// The package with the community's collections. It is unpacked apart from the tool, because in some
/// releases it also has another version of Ansible.
pub const COLLECTIONS_PACKAGE: &str = "ansible";
/// The collections' directory in that package.
pub const COLLECTIONS_FOLDER: &str = "usr/lib/python3/dist-packages/ansible_collections";

/// The longest `ansible.cfg`.
pub const CONFIG_BYTES_MAX: u64 = 1 << 20;

const TOOL: &str = "/run/oast-ansible";
const PLAY: &str = "/run/oast-play";
/// The mount point for the commit's directories that are outside the play's own.
const AROUND: &str = "/run/oast-around";
const COLLECTIONS: &str = "/run/oast-collections";
const PLUGINS: &str = "/run/oast-plugins";
/// Ansible's own Python. `connection.py` repeats this path and the next two.
const PYTHON: &str = "/run/oast-python";
/// The image's Python if it has one by now, and otherwise Ansible's.
const MODULE_PYTHON: &str = "/run/oast-module-python";
/// The usual path of the image's Python.
const IMAGE_PYTHON: &str = "/usr/bin/python3";
const INVENTORY: &str = "/run/oast-inventory";
const VARIABLES: &str = "/run/oast-variables.json";
/// Ansible's own files, in memory. They stay in place if a play cleans or mounts `/tmp`.
const SCRATCH: &str = "/dev/oast-ansible";
const SCRATCH_BYTES: u64 = 1 << 30;
/// Temporary files of modules, which can be large or executable. Every `become_user` writes here.
const UPLOADS: &str = "/tmp/.oast-ansible";
/// The inventory of a step that is not from a template. `default` is Packer's name for its machine.
const OWN_INVENTORY: &str = "localhost\n[default]\nlocalhost\n";
/// Where Ansible looks by default, and where an earlier step may have installed something.
const USUAL_ROLES: &str = "~/.ansible/roles:/usr/share/ansible/roles:/etc/ansible/roles";
const USUAL_COLLECTIONS: &str = "~/.ansible/collections:/usr/share/ansible/collections";

/// Parts of Ansible's messages, and what to do about them.
const HINTS: [(&str, &str); 3] = [
    (
        "couldn't resolve module/action",
        "a play can use the collections in the distribution's `ansible` package; list others in \
         `requirements` (in a template, `galaxy_file`), or commit them to `collections/` beside \
         the playbook",
    ),
    (
        "' was not found in ",
        "commit the role to `roles/` beside the playbook, or list it in `requirements` (in a template, `galaxy_file`)",
    ),
    (
        "Failed to import the required Python library",
        "modules use the image's Python; install the library in an earlier task or step",
    ),
];

/// The loader and the folder of libraries of this machine's architecture.
#[cfg(target_arch = "x86_64")]
const LOADER: (&str, &str) = ("ld-linux-x86-64.so.2", "x86_64-linux-gnu");
#[cfg(target_arch = "aarch64")]
const LOADER: (&str, &str) = ("ld-linux-aarch64.so.1", "aarch64-linux-gnu");

/// The directories available to the play.
#[derive(Clone, Copy, Debug)]
pub struct PlayFolders<'a> {
    /// The unpacked tool.
    pub tool: &'a camino::Utf8Path,
    /// The community's collections, if the distribution has them.
    pub collections: Option<&'a camino::Utf8Path>,
    /// The commit's folder with the playbook.
    pub play: &'a camino::Utf8Path,
    /// That directory's path in the commit; empty for the root.
    pub prefix: &'a str,
    /// Other directories of the commit that its config references, by their paths in the commit.
    pub around: &'a BTreeMap<String, camino::Utf8PathBuf>,
}

/// What a play reads from the commit besides its own directory.
#[derive(Clone, Debug)]
pub struct PlaySources {
    /// The user's Ansible config, if the commit has one.
    pub config: Option<AnsibleConfig>,
    /// The directories that the config names outside the play's own.
    pub outside_folders: BTreeSet<String>,
}

impl PlaySources {
    /// Reads the play's config from the commit.
    pub fn find(store: &ArtifactStore, tree: &SourceTree, play: &AnsibleStep) -> PlaySources {
        let config = AnsibleConfig::find(play, |path| {
            store.read_file(tree, path, CONFIG_BYTES_MAX).ok()
        });
        let own = normal_path(play.folder());
        let folders = config.iter().flat_map(AnsibleConfig::folders);
        let outside = folders
            .filter(|path| relative_to(path, own).is_none() && tree.under(path).next().is_some());
        PlaySources {
            outside_folders: outside.map(str::to_owned).collect(),
            config,
        }
    }

    /// The key inputs for the outside directories, and for a config file that Ansible itself would
    /// not find.
    pub fn extra_inputs(self, tree: &SourceTree, play: &AnsibleStep) -> Vec<(String, Digest)> {
        let [usual, _] = AnsibleConfig::candidate_paths(play);
        let file = self.config.map(|config| config.file);
        let file = file.filter(|file| *file != usual);
        let paths = self.outside_folders.into_iter().chain(file);
        let inputs = paths.filter_map(|path| {
            let digest = tree.digest_under(&path)?;
            Some((path, digest))
        });
        inputs.collect()
    }
}

/// The path as the play sees it; `None` if it does not exist in the commit.
fn sandbox_path(place: &ConfiguredPath, folders: PlayFolders<'_>) -> Option<String> {
    let path = match place {
        ConfiguredPath::Image(path) => return Some(path.clone()),
        ConfiguredPath::Commit(path) => path,
    };
    match relative_to(path, folders.prefix) {
        Some(inner) => Some(join_path(PLAY, inner)),
        None => {
            let place = folders.around.keys().position(|known| known == path)?;
            Some(format!("{AROUND}/{place}"))
        }
    }
}

/// A path relative to a directory; None if it is outside.
pub fn relative_to<'p>(path: &'p str, folder: &str) -> Option<&'p str> {
    let rest = path.strip_prefix(folder)?;
    match folder.is_empty() || rest.is_empty() {
        true => Some(rest),
        false => rest.strip_prefix('/'),
    }
}

fn join_path(folder: &str, name: &str) -> String {
    match (folder, name) {
        ("", name) => name.to_owned(),
        (folder, "") => folder.to_owned(),
        (folder, name) => format!("{folder}/{name}"),
    }
}

/// What a play needs besides its step.
#[derive(Clone, Copy, Debug)]
pub struct PlaySetup<'a> {
    /// The playbook's path in the play's directory.
    pub playbook: &'a str,
    /// The path there of the list of roles and collections to fetch first.
    pub requirements: Option<&'a str>,
    /// The user's config.
    pub config: Option<&'a AnsibleConfig>,
    /// The directories.
    pub folders: PlayFolders<'a>,
    /// Whether the image has Python before the play.
    pub has_python: bool,
}

/// Whether an image has a Python for modules.
pub fn has_python(layers: &[UnpackedLayer]) -> bool {
    LayerView(layers).follow(IMAGE_PYTHON).is_some()
}

/// The step's command and mounts.
pub fn step_command(play: &AnsibleStep, setup: PlaySetup<'_>) -> (RunStep, StepMounts) {
    let folders = setup.folders;
    let mut binds = vec![
        BindMount::read_only(folders.tool.as_std_path(), TOOL),
        BindMount::read_only(folders.play.as_std_path(), PLAY),
    ];
    binds.extend(folders.collections.map(|folder| {
        BindMount::read_only(
            folder.as_std_path(),
            format!("{COLLECTIONS}/ansible_collections"),
        )
    }));
    let around = folders.around.values().enumerate();
    binds.extend(around.map(|(place, folder)| {
        BindMount::read_only(folder.as_std_path(), format!("{AROUND}/{place}"))
    }));
    let mounts = StepMounts {
        binds,
        files: in_memory_files(play, setup),
        env: ansible_environment(setup),
        reads: Some(with_hint),
        must_finish: true,
        tmpfs: vec![TmpfsMount {
            target: SCRATCH.into(),
            mode: 0o1777,
            size_bytes: SCRATCH_BYTES,
        }],
        ..StepMounts::default()
    };
    let paths = [setup.playbook].into_iter().chain(setup.requirements);
    let run = RunStep {
        args: paths.map(str::to_owned).collect(),
        timeout: play.timeout,
        network: play.network,
        secrets: play.secrets.clone(),
        machine: true,
        login: play.login.clone(),
        ..RunStep::new(play_script(play, setup))
    };
    (run, mounts)
}

/// The commands that run the play. `$1` is the playbook, and `$2` the requirements.
fn play_script(play: &AnsibleStep, setup: PlaySetup<'_>) -> String {
    let mut options = String::new();
    for (option, wanted) in [("--tags", &play.tags), ("--skip-tags", &play.skip_tags)] {
        if !wanted.is_empty() {
            let _ = write!(options, " {option} {}", shell_quote(&wanted.join(",")));
        }
    }
    for argument in &play.arguments {
        let _ = write!(options, " {}", shell_quote(argument));
    }
    // Only a template's play leaves files in /tmp, as it does under Packer.
    let (list_tmp, clean_tmp) = match play.inventory {
        Some(_) => ("", ""),
        None => (
            "before=$(printf '/%s/' /tmp/* /tmp/.[!.]*)\n",
            "for file in /tmp/* /tmp/.[!.]*; do\n    case $before in *\"/$file/\"*) continue ;; esac\n    case $file in /tmp/systemd-private-*) ;; *) rm -rf \"$file\" || true ;; esac\n  done\n  ",
        ),
    };
    let ansible = format!(
        "env OAST_LC_ALL=\"${{LC_ALL-}}\" LC_ALL=C.UTF-8 LOCPATH={TOOL}/usr/lib/locale {PYTHON} {TOOL}/usr/bin/ansible"
    );
    let bundled = format!("ANSIBLE_COLLECTIONS_PATH=$ANSIBLE_COLLECTIONS_PATH:{COLLECTIONS}");
    // Galaxy fetches nothing that it finds installed, so it first runs without the bundled collections.
    let fetch = match setup.requirements {
        Some(_) => format!(
            "if ! {ansible}-galaxy install -r \"$2\"; then\n  \
             echo \"trying again with the distribution's collections in place of downloads\" >&2\n  \
             {bundled} {ansible}-galaxy install -r \"$2\"\nfi\n"
        ),
        None => String::new(),
    };
    format!(
        "{list_tmp}clean() {{\n  {clean_tmp}rm -rf {UPLOADS} 2>/dev/null || sudo -n rm -rf {UPLOADS} || true\n}}\ntrap clean EXIT\n\
         mkdir -p -m 1777 {UPLOADS}\ncd {PLAY}\n{fetch}export {bundled}\nplaybook=$1 sources='{PLAY} {AROUND} {SCRATCH}/roles {SCRATCH}/collections'\n\
         set -- {ansible}-playbook -i {INVENTORY}/hosts -e @{VARIABLES}{options} \"./$playbook\"\n\
         {CHECK_PLAYS}\"$@\"\n"
    )
}

/// The files that the play finds in memory.
fn in_memory_files(play: &AnsibleStep, setup: PlaySetup<'_>) -> Vec<SecretFile> {
    let (loader, libraries) = LOADER;
    // `--argv0` gives Python its own location, next to which it finds its modules. The packages
    // have no compiled modules, and every start would compile them again.
    let python = format!(
        "#!/bin/sh\nexec {TOOL}/usr/lib/{libraries}/{loader} --argv0 {TOOL}/usr/bin/python3 \
         --library-path {TOOL}/usr/lib/{libraries}:{TOOL}/usr/lib {TOOL}/usr/bin/python3 \
         -X pycache_prefix={SCRATCH}/compiled \"$@\"\n"
    );
    let module_python = format!(
        "#!/bin/sh\n[ ! -x {IMAGE_PYTHON} ] || exec {IMAGE_PYTHON} \"$@\"\nexec {PYTHON} \"$@\"\n"
    );
    let host = json!({
        "ansible_connection": "oast_image",
        "ansible_user": play.login.as_deref().unwrap_or("root"),
        "ansible_python_interpreter": if setup.has_python { IMAGE_PYTHON } else { MODULE_PYTHON },
    });
    let inventory = play.inventory.as_deref().unwrap_or(OWN_INVENTORY);
    let file = |target: &str, mode: u32, text: String| SecretFile {
        target: target.into(),
        mode,
        data: text.into_bytes(),
    };
    let mut files = vec![
        file(PYTHON, 0o555, python),
        file(MODULE_PYTHON, 0o555, module_python),
        file(
            &format!("{PLUGINS}/oast_image.py"),
            0o444,
            include_str!("ansible/connection.py").to_owned(),
        ),
        file(&format!("{INVENTORY}/hosts"), 0o444, inventory.to_owned()),
        file(VARIABLES, 0o400, json!(play.variables).to_string()),
    ];
    // Variables of a host outrank those of the user's groups. Tasks that are delegated to
    // `localhost` run in the image too, because there is no other machine.
    let first = inventory.lines().next().filter(|name| !name.contains('/'));
    let hosts: BTreeSet<&str> = ["127.0.0.1", "localhost"]
        .into_iter()
        .chain(first)
        .collect();
    files.extend(hosts.into_iter().map(|name| {
        file(
            &format!("{INVENTORY}/host_vars/{name}.json"),
            0o444,
            host.to_string(),
        )
    }));
    files
}

/// Ansible's settings. They override the user's `ansible.cfg`.
fn ansible_environment(setup: PlaySetup<'_>) -> Vec<(String, String)> {
    let env = [
        ("ANSIBLE_NOCOLOR", "1"),
        ("ANSIBLE_LOCALHOST_WARNING", "0"),
        ("ANSIBLE_INVENTORY_UNPARSED_WARNING", "0"),
        ("ANSIBLE_RETRY_FILES_ENABLED", "0"),
        // The arguments of modules can be secret, and a syslog daemon would store them.
        ("ANSIBLE_NO_TARGET_SYSLOG", "1"),
        // With these two, `become_user` works in an image without `setfacl`.
        ("ANSIBLE_PIPELINING", "1"),
        ("ANSIBLE_SHELL_ALLOW_WORLD_READABLE_TEMP", "1"),
        ("ANSIBLE_CONNECTION_PLUGINS", PLUGINS),
        ("ANSIBLE_HOME", SCRATCH),
        ("ANSIBLE_REMOTE_TEMP", UPLOADS),
    ];
    let mut env: Vec<(String, String)> = env
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into();
    env.push(("ANSIBLE_LOCAL_TEMP".to_owned(), format!("{SCRATCH}/local")));
    // Fetched content goes to the first path of each list.
    let mut places = |name: &str, first: String, own: &[ConfiguredPath], last: &str| {
        let own = own
            .iter()
            .filter_map(|place| sandbox_path(place, setup.folders));
        let all: Vec<String> = [first]
            .into_iter()
            .chain(own)
            .chain([last.to_owned()])
            .collect();
        env.push((name.to_owned(), all.join(":")));
    };
    let (roles, collections) = setup.config.map_or((&[][..], &[][..]), |config| {
        (&config.roles[..], &config.collections[..])
    });
    places(
        "ANSIBLE_ROLES_PATH",
        format!("{SCRATCH}/roles"),
        roles,
        USUAL_ROLES,
    );
    let first = format!("{SCRATCH}/collections:{PLAY}/collections");
    places(
        "ANSIBLE_COLLECTIONS_PATH",
        first,
        collections,
        USUAL_COLLECTIONS,
    );
    let config = setup
        .config
        .and_then(|config| relative_to(&config.file, setup.folders.prefix));
    env.extend(config.map(|file| ("ANSIBLE_CONFIG".to_owned(), join_path(PLAY, file))));
    env
}

/// A line of Ansible's output, with the fix if it reports something that is missing.
fn with_hint(line: &[u8]) -> Option<Vec<u8>> {
    let text = String::from_utf8_lossy(line);
    let is_error = text.contains("ERROR") || text.contains("FAILED!");
    let hint_entry = HINTS
        .iter()
        .find(|(mark, _)| is_error && text.contains(mark));
    let hint = hint_entry.map(|(_, hint)| format!(" (hint: {hint})"));
    Some([line, hint.unwrap_or_default().as_bytes()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "[defaults]\n# roles_path = /no\nroles_path = ../roles:./own:/opt/roles ; ours\ncollections_paths: vendor\n[ssh_connection]\nroles_path = other\n";

    #[test]
    fn roles_of_the_users_configuration_are_found_wherever_they_are_in_the_commit() {
        let config = AnsibleConfig::parse("deploy/ansible.cfg", CONFIG);
        let folders: Vec<&str> = config.folders().collect();
        assert_eq!(folders, ["roles", "deploy/own", "deploy/vendor"]);

        let play = AnsibleStep {
            playbook: "deploy/site.yml".to_owned(),
            folder: None,
            variables: BTreeMap::new(),
            tags: Vec::new(),
            skip_tags: Vec::new(),
            requirements: None,
            timeout: oast_model::units::TimeSpan::from_secs(60),
            network: oast_model::pipeline::StepNetwork::None,
            secrets: Vec::new(),
            login: None,
            inventory: None,
            arguments: Vec::new(),
        };
        assert_eq!(
            AnsibleConfig::candidate_paths(&play),
            ["deploy/ansible.cfg"; 2]
        );
        let around = BTreeMap::from([("roles".to_owned(), "/work/roles".into())]);
        let folders = PlayFolders {
            tool: "/tool".into(),
            collections: None,
            play: "/play".into(),
            prefix: "deploy",
            around: &around,
        };
        let setup = PlaySetup {
            playbook: "site.yml",
            requirements: None,
            config: Some(&config),
            folders,
            has_python: false,
        };
        let (_, found) = step_command(&play, setup);
        let value = |name: &str| {
            let found = found.env.iter().find(|(known, _)| known == name);
            found.map(|(_, value)| value.clone())
        };
        assert_eq!(
            value("ANSIBLE_ROLES_PATH"),
            Some(format!(
                "{SCRATCH}/roles:/run/oast-around/0:/run/oast-play/own:/opt/roles:{USUAL_ROLES}"
            ))
        );
        assert_eq!(
            value("ANSIBLE_COLLECTIONS_PATH"),
            Some(format!(
                "{SCRATCH}/collections:/run/oast-play/collections:/run/oast-play/vendor:{USUAL_COLLECTIONS}"
            ))
        );
        assert_eq!(
            value("ANSIBLE_CONFIG").as_deref(),
            Some("/run/oast-play/ansible.cfg")
        );
    }

    #[test]
    fn an_error_about_something_missing_says_how_to_add_it() {
        let shown = |line: &str| String::from_utf8(with_hint(line.as_bytes()).unwrap()).unwrap();
        for (line, fix) in [
            (
                "ERROR! couldn't resolve module/action 'acme.db.user'.",
                "`collections/`",
            ),
            ("ERROR! the role 'web' was not found in /a:/b", "`roles/`"),
        ] {
            assert!(
                shown(line).starts_with(line) && shown(line).contains(fix),
                "{line}"
            );
        }
        let plain = "ok: 'a' was not found in b";
        assert_eq!(shown(plain), plain);
    }
}
