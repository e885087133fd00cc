//! The inputs of a layer's cache key, as pure functions. [`LayerKey`] computes the hash.
//!
//! A key includes everything that can change a layer's content, and nothing else: titles, timeouts
//! and retry counts are excluded. The archives' index digest is part of the base's key, and
//! therefore, through the chain of parents, of every key above it. Secrets are included by name,
//! never by value; [`super::leaks`] decides when their versions count.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use oast_artifacts::{Digest, SourceTree};
use oast_model::bake::{CachedLayer, ENGINE_VERSION, TrustScope};
use oast_model::names::SecretName;
pub use oast_model::pipeline::StepEnvironment;
use oast_model::pipeline::{
    AnsibleStep, Arch, AzureImage, BakeSpec, ContainerMount, ContainerMountKind, CopyFiles,
    CopySource, FileFormat, PackagesStep, RunStep, SecretDelivery, SecretUse, SystemdStep,
};
use serde_json::json;

pub use self::inputs::KeyInputs;
use oast_disk::layer::LayerKey;
use oast_model::source::tree_path::normal_path;

mod chain;
mod disk_files;
mod inputs;
mod kernel;
mod selected;

/// The sharing scope of a base. The engine picks its packages from archives that the operator
/// trusts, so all teams share it unless the pipeline supplies its own archive.
const EVERYBODY: &str = "everybody";

/// The key inputs that all steps of a bake share.
#[derive(Clone, Copy, Debug)]
pub struct KeyScope<'a> {
    /// The target architecture.
    pub arch: Arch,
    /// The trust scope within which the layers may be reused.
    pub trust: &'a TrustScope,
    /// The team that owns the bake.
    pub team: &'a str,
    /// Secrets that only some branches get, with the branch of this bake.
    pub limited: &'a BTreeMap<SecretName, String>,
    /// Records each key's inputs; None if they are not needed.
    pub notes: Option<&'a KeyInputs>,
}

impl KeyScope<'_> {
    /// The sharing scope of a layer that depends on nothing but the inputs of its key.
    fn plain_scope(&self) -> String {
        self.trust.of_plain_layers().to_string()
    }

    /// The sharing scope of a step's layer. Using a secret or a cached directory restricts it to
    /// the team, and to the branches that receive the secret.
    fn sharing_scope(&self, secrets: &[SecretUse], keeps: bool) -> String {
        let mut scope = match keeps || !secrets.is_empty() {
            true => self.trust.to_string(),
            false => self.plain_scope(),
        };
        if *self.trust == TrustScope::Protected && (keeps || !secrets.is_empty()) {
            scope.push_str(" of ");
            scope.push_str(self.team);
        }
        for secret in secrets {
            if let Some(branch) = self.limited.get(&secret.name) {
                // Writing to a String does not fail.
                let _ = write!(scope, ", {} on {branch}", secret.name);
            }
        }
        scope
    }
}

fn layer_key_digest(
    scope: KeyScope<'_>,
    parent: Option<Digest>,
    step: &serde_json::Value,
    env: &BTreeMap<String, String>,
    inputs: &[(String, Digest)],
    packages: &str,
    trust: &str,
) -> Digest {
    let text = step.to_string();
    let key = LayerKey {
        parent,
        engine: ENGINE_VERSION,
        arch: scope.arch.as_str(),
        step: text.as_bytes(),
        env,
        args: &BTreeMap::new(),
        inputs,
        packages,
        trust_scope: trust,
    };
    if let Some(notes) = scope.notes {
        notes.record(&key, step);
    }
    key.digest()
}

/// The key of a base. `index` is the digest of the verified package indices.
pub fn for_base(
    scope: KeyScope<'_>,
    bake: &BakeSpec,
    keyring: Option<Digest>,
    index: &str,
) -> Digest {
    let mirror = bake.mirror.as_ref();
    let mut step = json!({
        "base": bake.from.to_string(),
        "packages": bake.packages,
        "sources": bake.sources,
        "mirror": mirror.map(|mirror| json!({
            "url": mirror.url,
            "components": mirror.components,
        })),
    });
    if bake.scope.is_some() {
        step["kernel"] = json!(false);
    }
    let trust = match mirror {
        Some(_) => scope.plain_scope(),
        None => EVERYBODY.to_owned(),
    };
    let inputs: Vec<_> = keyring
        .map(|digest| ("keyring".to_owned(), digest))
        .into_iter()
        .collect();
    layer_key_digest(scope, None, &step, &BTreeMap::new(), &inputs, index, &trust)
}

/// The key of a registry image, by its repository and digest. The image may be private, so the key
/// is the team's.
pub fn for_registry_image(scope: KeyScope<'_>, image: &str) -> Digest {
    let step = json!({ "base": "registry", "image": image });
    let trust = format!("team {}", scope.team);
    layer_key_digest(scope, None, &step, &BTreeMap::new(), &[], "", &trust)
}

/// The key of the empty base.
pub fn for_scratch(scope: KeyScope<'_>) -> Digest {
    let step = json!({ "base": "scratch" });
    layer_key_digest(scope, None, &step, &BTreeMap::new(), &[], "", EVERYBODY)
}

/// The key of the layer below a package base, which holds the packages before they are configured.
pub fn for_unpacked_base(base: Digest) -> Digest {
    Digest::of(&[b"oast layer unpacked 1", base.as_bytes().as_slice()].concat())
}

/// The key of a base that is an Azure image. If the image is the latest version, `index` works as
/// it does for packages.
pub fn for_azure_image(scope: KeyScope<'_>, image: &AzureImage, index: &str) -> Digest {
    let step = json!({ "azure": image.image.to_string(), "os": image.os.as_str() });
    layer_key_digest(scope, None, &step, &BTreeMap::new(), &[], index, EVERYBODY)
}

/// The parent key for the first step on top of an image. It identifies the image by content, not by
/// how it was built: a version baked without the cache has the same keys as its predecessor, but
/// different layers.
pub fn on_image(image: &CachedLayer) -> Digest {
    let mut hasher = blake3::Hasher::new();
    hasher.update(b"oast layer over image 1");
    hasher.update(image.key.as_bytes());
    hasher.update(image.manifest.as_bytes());
    Digest::from_bytes(*hasher.finalize().as_bytes())
}

/// The key of a base file with this content. All teams may share it, because its digest is its only
/// input.
pub fn for_base_file(scope: KeyScope<'_>, format: FileFormat, content: &str) -> Digest {
    let step = json!({ "base": format.as_str(), "content": content });
    layer_key_digest(scope, None, &step, &BTreeMap::new(), &[], "", EVERYBODY)
}

/// Secrets by name and delivery method.
fn secrets_json(secrets: &[SecretUse]) -> Vec<serde_json::Value> {
    secrets
        .iter()
        .map(|secret| {
            let (how, name) = match &secret.delivery {
                SecretDelivery::Env(name) => ("env", name),
                SecretDelivery::File(name) => ("file", name),
            };
            json!([secret.name.as_str(), how, name])
        })
        .collect()
}

/// The key of a `run` step. `files` has its script, when it has one.
pub fn for_run_step(
    scope: KeyScope<'_>,
    parent: Digest,
    run: &RunStep,
    state: &StepEnvironment,
    files: &[(String, Digest)],
) -> Digest {
    let mut step = json!({
        "run": run.command,
        "shell": run.shell,
        "network": run.network.as_str(),
        "secrets": secrets_json(&run.secrets),
        "workdir": state.workdir,
    });
    // Omit unused fields, so that keys from before they existed stay valid.
    if let Some(user) = &state.user {
        step["user"] = json!(user);
    }
    if !run.caches.is_empty() {
        step["caches"] = json!(run.caches);
    }
    if run.script.is_some() || !run.args.is_empty() {
        step["args"] = json!(run.args);
    }
    if !run.env.is_empty() {
        step["env"] = json!(run.env);
    }
    if !run.exit_codes.is_empty() {
        step["exitCodes"] = json!(run.exit_codes);
    }
    if run.machine {
        step["machine"] = json!(true);
    }
    if let Some(login) = &run.login {
        step["login"] = json!(login);
    }
    if let Some(launcher) = &run.launcher {
        step["launcher"] = json!(launcher);
    }
    if !run.exec.is_empty() {
        step["exec"] = json!(run.exec);
    }
    if let Some(process) = &run.container {
        let mounts: Vec<_> = process.mounts.iter().map(mount_json).collect();
        step["container"] = json!({ "workdir": process.workdir, "user": process.user });
        step["mounts"] = json!(mounts);
    }
    let trust = scope.sharing_scope(&run.secrets, run.uses_caches());
    layer_key_digest(scope, Some(parent), &step, &state.env, files, "", &trust)
}

/// A mount's settings. A bind mount counts by its content, wherever that comes from.
fn mount_json(mount: &ContainerMount) -> serde_json::Value {
    match &mount.kind {
        ContainerMountKind::Bind { writable, .. } => {
            json!([mount.target, { "writable": writable }])
        }
        kind => json!([mount.target, kind]),
    }
}

/// The key of a `systemd` step with its unit files.
pub fn for_systemd_step(
    scope: KeyScope<'_>,
    parent: Digest,
    units: &SystemdStep,
    files: &[(String, Digest)],
) -> Digest {
    let step = json!({ "systemd": units.verbs() });
    let trust = scope.plain_scope();
    layer_key_digest(
        scope,
        Some(parent),
        &step,
        &BTreeMap::new(),
        files,
        "",
        &trust,
    )
}

/// The key of the step of `app`, with the digests of what it installs.
pub fn for_app_step(scope: KeyScope<'_>, parent: Digest, files: &[(String, Digest)]) -> Digest {
    let (step, trust) = (json!({ "app": true }), scope.plain_scope());
    layer_key_digest(
        scope,
        Some(parent),
        &step,
        &BTreeMap::new(),
        files,
        "",
        &trust,
    )
}

/// The key of a `packages` step. `index` is the digest of the indices that it installs from, or the
/// day on which the cached layer is valid, so an archive update changes the key.
pub fn for_packages_step(
    scope: KeyScope<'_>,
    parent: Digest,
    packages: &PackagesStep,
    index: &str,
) -> Digest {
    let step = json!({
        "packages": packages.install,
        "recommends": packages.recommends,
    });
    let trust = scope.plain_scope();
    layer_key_digest(
        scope,
        Some(parent),
        &step,
        &BTreeMap::new(),
        &[],
        index,
        &trust,
    )
}

/// The key of an `ansible` step with its directory. `index` works as it does for packages, because
/// Ansible is installed from them.
pub fn for_ansible_step(
    scope: KeyScope<'_>,
    parent: Digest,
    play: &AnsibleStep,
    state: &StepEnvironment,
    files: &[(String, Digest)],
    index: &str,
) -> Digest {
    let mut step = json!({
        "ansible": play.playbook,
        "variables": play.variables,
        "tags": play.tags,
        "network": play.network.as_str(),
        "secrets": secrets_json(&play.secrets),
    });
    // Omit unused fields, so that keys from before they existed stay valid.
    if !play.skip_tags.is_empty() {
        step["skipTags"] = json!(play.skip_tags);
    }
    if let Some(requirements) = &play.requirements {
        step["requirements"] = json!(requirements);
    }
    if play.login.is_some() || play.inventory.is_some() || !play.arguments.is_empty() {
        step["template"] = json!([play.login, play.inventory, play.arguments]);
    }
    let trust = scope.sharing_scope(&play.secrets, false);
    layer_key_digest(scope, Some(parent), &step, &state.env, files, index, &trust)
}

/// Derives a per-run key from a step's normal key, for steps that must run every time.
pub fn each_time(scope: KeyScope<'_>, step: Digest, run: &str) -> Digest {
    let trust = scope.plain_scope();
    let always = json!({ "always": run });
    layer_key_digest(
        scope,
        Some(step),
        &always,
        &BTreeMap::new(),
        &[],
        "",
        &trust,
    )
}

/// The last segment of a path or URL.
pub fn last_segment(path: &str) -> &str {
    let path = path.split(['?', '#']).next().unwrap_or(path);
    path.trim_end_matches('/')
        .rsplit('/')
        .next()
        .unwrap_or(path)
}

/// The key of a `copy` step that selects its files. `files` has their digest.
pub fn selective_copy(
    scope: KeyScope<'_>,
    parent: Digest,
    copy: &CopyFiles,
    files: &[(String, Digest)],
) -> Digest {
    let mut step = json!({
        "copy": copy.to,
        "mode": copy.mode,
        "owner": copy.owner,
        "docker": copy.docker.as_ref().map(|rules| json!({ "unpack": rules.unpack })),
    });
    if copy.upload {
        // The last component, or a slash in its place, is a part of the destination.
        step["upload"] = json!(copy.from.rsplit('/').next());
    }
    let trust = scope.plain_scope();
    layer_key_digest(
        scope,
        Some(parent),
        &step,
        &BTreeMap::new(),
        files,
        "",
        &trust,
    )
}

/// The key of a `copy` of one whole path; `None` if the source path is not in the tree. `image` is the digest of
/// the layers that it copies from. The commands' environment and working directory do not affect
/// it.
pub fn for_copy_step(
    scope: KeyScope<'_>,
    parent: Digest,
    copy: &CopyFiles,
    tree: &SourceTree,
    image: Option<Digest>,
) -> Option<Digest> {
    let from = normal_path(&copy.from);
    let mut step = json!({
        "copy": copy.to,
        "mode": copy.mode,
        "owner": copy.owner,
    });
    let mut inputs = Vec::new();
    match &copy.source {
        CopySource::Commit => {
            inputs.push(("from".to_owned(), tree.digest_under(from)?));
            // The destination depends on whether the source is a single file or a directory.
            let single = tree.get(from).is_some();
            step["file"] = json!(single.then(|| from.rsplit('/').next()));
        }
        // The key depends on the content, not on its URL.
        CopySource::Url { sha256 } => {
            step["sha256"] = json!(sha256);
            step["file"] = json!(last_segment(&copy.from));
            if let Some(rules) = &copy.docker {
                step["docker"] = json!({ "unpack": rules.unpack });
            }
        }
        CopySource::Stage { .. } => return None,
        CopySource::Image { .. } => {
            step["image"] = json!(copy.from);
            // The metadata that is preserved in addition to content, times and modes.
            step["keeps"] = json!("attributes and links");
            inputs.push(("image".to_owned(), image?));
        }
    }
    let trust = scope.plain_scope();
    Some(layer_key_digest(
        scope,
        Some(parent),
        &step,
        &BTreeMap::new(),
        &inputs,
        "",
        &trust,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROTECTED: KeyScope<'_> = KeyScope {
        arch: Arch::Amd64,
        trust: &TrustScope::Protected,
        team: "payments",
        limited: &BTreeMap::new(),
        notes: None,
    };

    fn state() -> StepEnvironment {
        StepEnvironment {
            ..StepEnvironment::fresh()
        }
    }

    fn run(scope: KeyScope<'_>, parent: Digest, step: &RunStep, state: &StepEnvironment) -> Digest {
        for_run_step(scope, parent, step, state, &[])
    }

    #[test]
    fn keys_of_steps_with_secrets_or_caches_depend_on_the_team_and_trust_level() {
        let parent = Digest::of(b"parent");
        let ads = KeyScope {
            team: "ads",
            ..PROTECTED
        };
        let same = |step: &RunStep, one: KeyScope<'_>, other: KeyScope<'_>| {
            run(one, parent, step, &state()) == run(other, parent, step, &state())
        };
        let plain = RunStep::new("make");
        assert!(same(&plain, PROTECTED, ads), "everybody's");
        let mut keeping = plain.clone();
        keeping.caches.push("/root/.m2".to_owned());
        assert!(!same(&keeping, PROTECTED, ads));
        let mut told = plain.clone();
        let name: SecretName = "npm".parse().unwrap();
        told.secrets.push(SecretUse {
            name: name.clone(),
            delivery: SecretDelivery::Env("NPM_TOKEN".to_owned()),
        });
        assert!(!same(&told, PROTECTED, ads));
        let on = |branch: &str| BTreeMap::from([(name.clone(), branch.to_owned())]);
        let (main, other) = (on("main"), on("other"));
        let limited = |limited| KeyScope {
            limited,
            ..PROTECTED
        };
        assert!(!same(&told, limited(&main), limited(&other)));
        assert!(same(&plain, limited(&main), limited(&other)));
        let trust = TrustScope::PullRequest("7".to_owned());
        let pull_request = KeyScope {
            trust: &trust,
            ..PROTECTED
        };
        assert!(same(&plain, PROTECTED, pull_request));
        assert!(!same(&keeping, PROTECTED, pull_request));
        assert!(!same(&told, PROTECTED, pull_request));
    }

    #[test]
    fn what_changes_a_layer_changes_its_key_and_nothing_else_does() {
        let parent = Digest::of(b"parent");
        let step = RunStep::new("make");
        let key = run(PROTECTED, parent, &step, &state());
        let mut patient = step.clone();
        patient.timeout = oast_model::units::TimeSpan::from_secs(5);
        patient.retries = 3;
        assert_eq!(run(PROTECTED, parent, &patient, &state()), key);

        let mut others = vec![
            run(PROTECTED, Digest::of(b"other"), &step, &state()),
            run(PROTECTED, parent, &RunStep::new("make all"), &state()),
        ];
        let mut online = step.clone();
        online.network = oast_model::pipeline::StepNetwork::None;
        others.push(run(PROTECTED, parent, &online, &state()));
        let upload = TrustScope::Upload("shop".to_owned());
        let scope = KeyScope {
            trust: &upload,
            ..PROTECTED
        };
        others.push(run(scope, parent, &step, &state()));
        let mut elsewhere = state();
        elsewhere.workdir = "/srv".to_owned();
        others.push(run(PROTECTED, parent, &step, &elsewhere));
        let mut with_env = state();
        with_env.env.insert("A".to_owned(), "1".to_owned());
        others.push(run(PROTECTED, parent, &step, &with_env));
        let mut somebody = state();
        somebody.user = Some("app".to_owned());
        others.push(run(PROTECTED, parent, &step, &somebody));
        let mut cached = step.clone();
        cached.caches.push("/root/.cache".to_owned());
        others.push(run(PROTECTED, parent, &cached, &state()));
        let mut own = step.clone();
        own.env.insert("A".to_owned(), "1".to_owned());
        others.push(run(PROTECTED, parent, &own, &state()));
        let mut lenient = step.clone();
        lenient.exit_codes = vec![0, 3];
        others.push(run(PROTECTED, parent, &lenient, &state()));
        let mut machine = step.clone();
        machine.machine = true;
        others.push(run(PROTECTED, parent, &machine, &state()));
        others.push(key);
        others.sort();
        others.dedup();
        assert_eq!(others.len(), 12);
    }
}
