//! Whole files, through expansion and lowering.

mod mistakes;

use std::collections::BTreeMap;

use oast_model::container::ContainerConfig;
use oast_model::pipeline::{
    self, BakeSpec, BaseImage, ContainerMountKind, CopyFiles, CopySource, DockerSource,
    MountAccess, RunStep, SecretDelivery, StepAction, StepNetwork,
};
use oast_model::units::TimeSpan;

use crate::{DockerfileExpansion, DockerfileSummary, expand, lower, summary};

/// The files beside every Dockerfile.
const FILES: [&str; 4] = ["a.txt", "src/main.c", "api/app.js", "docs/index.md"];

/// Expands the pipeline stage `web`, which has these keys.
fn expanded(keys: &str, files: &[(&str, &str)]) -> (BakeSpec, DockerfileExpansion) {
    let text = format!(
        "apiVersion: oast/v1\nname: web\nteam: shop\nbake:\n  from: debian-12\n  stages:\n    \
         tools: {{ from: scratch, env: {{ TOOL: cc }}, steps: [{{ workdir: /tools }}] }}\n    \
         web: {{ {keys} }}\npublish: {{ image: web, channel: stable }}\n"
    );
    let mut bake = pipeline::parse_pipeline("oast.yaml", &text)
        .into_result()
        .unwrap()
        .bake;
    let files = FILES
        .map(|path| (path, ""))
        .into_iter()
        .chain(files.iter().copied());
    let files: BTreeMap<String, String> = files
        .map(|(path, text)| (path.into(), text.into()))
        .collect();
    let expansion = expand(&bake, "oast.yaml", &files);
    bake.stages.clone_from(&expansion.stages);
    (bake, expansion)
}

/// Every registry image sets `PATH`, `HOME` and a command, and `legacy` also has a trigger.
fn base_config(base: &BaseImage) -> ContainerConfig {
    let BaseImage::Registry(image) = base else {
        return ContainerConfig::default();
    };
    let env = [("PATH", "/bin"), ("HOME", "/root")];
    ContainerConfig {
        env: env
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
        cmd: vec!["sh".to_owned()],
        on_build: Vec::from_iter((image.reference == "legacy").then(|| "RUN make".to_owned())),
        ..ContainerConfig::default()
    }
}

/// The lowered stage `web`.
struct Lowered {
    actions: Vec<StepAction>,
    config: ContainerConfig,
}

impl Lowered {
    fn of(dockerfile: &str) -> Lowered {
        Lowered::with("dockerfile: Dockerfile", &[("Dockerfile", dockerfile)])
    }

    fn with(keys: &str, files: &[(&str, &str)]) -> Lowered {
        let (mut bake, expansion) = expanded(keys, files);
        assert_eq!(expansion.errors, []);
        // The ledger plans by the instructions what the worker does with their replacements.
        let outline = |bake: &BakeSpec| -> Vec<String> {
            let steps = bake.all_steps().map(|step| &step.action);
            steps
                .map(|action| {
                    format!(
                        "{} {:?} {:?}",
                        action.is_setting(),
                        action.secrets(),
                        action.stages()
                    )
                })
                .collect()
        };
        let planned = outline(&bake);
        let mut configs = lower(&mut bake, &base_config).unwrap();
        assert_eq!(outline(&bake), planned);
        let steps = &bake.stage("web").unwrap().steps;
        Lowered {
            actions: steps.iter().map(|step| step.action.clone()).collect(),
            config: configs.remove("web").unwrap(),
        }
    }

    fn runs(&self) -> Vec<&RunStep> {
        let runs = self.actions.iter().filter_map(|action| match action {
            StepAction::Run(run) => Some(run),
            _ => None,
        });
        runs.collect()
    }

    fn copies(&self) -> Vec<&CopyFiles> {
        let copies = self.actions.iter().filter_map(|action| match action {
            StepAction::Copy(copy) => Some(copy),
            _ => None,
        });
        copies.collect()
    }
}

fn variables(env: &BTreeMap<String, String>) -> String {
    let pairs: Vec<String> = env
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    pairs.join(" ")
}

fn stages(keys: &str, dockerfile: &str) -> Vec<String> {
    let (bake, expansion) = expanded(keys, &[("Dockerfile", dockerfile)]);
    assert_eq!(expansion.errors, []);
    let stages = bake.stages.iter().skip(1);
    stages
        .map(|stage| format!("{} < {}", stage.name, stage.from))
        .collect()
}

const MULTI_STAGE: &str = "ARG V=22\nFROM node:$V AS Deps\nFROM deps AS lint\nRUN --mount=type=ssh lint\n\
    FROM --platform=$BUILDPLATFORM deps\nFROM scratch AS app\nCOPY --from=2 /a /a\n\
    COPY --from=nginx /b /b\nRUN --mount=from=docker.io/library/nginx:latest,target=/n true\n";

#[test]
fn only_the_stages_that_the_target_needs_are_built() {
    let expected = [
        "web.1-image < registry nginx",
        "web.deps < registry node:22",
        "web.2 < stage web.deps",
        "web < scratch",
    ];
    assert_eq!(stages("dockerfile: Dockerfile", MULTI_STAGE), expected);
    let keys = "dockerfile: { target: deps, args: { V: 24 } }";
    assert_eq!(stages(keys, MULTI_STAGE), ["web < registry node:24"]);
}

#[test]
fn bases_replace_images_and_stages() {
    let keys = "dockerfile: { bases: { deps: debian-13, 'nginx:latest': { stage: tools } } }";
    assert_eq!(
        stages(keys, MULTI_STAGE),
        ["web.2 < debian-13", "web < scratch"]
    );
}

#[test]
fn a_stages_own_steps_continue_from_the_target() {
    let keys = "dockerfile: Dockerfile, env: { B: b }, steps: [{ user: app }]";
    let file = "FROM node\nENV A=a\nWORKDIR /app\n";
    assert_eq!(
        stages(keys, file),
        ["web.0 < registry node", "web < stage web.0"]
    );
    let config = Lowered::with(keys, &[("Dockerfile", file)]).config;
    assert_eq!(variables(&config.env), "A=a B=b HOME=/root PATH=/bin");
    assert_eq!(config.workdir.as_deref(), Some("/app"));
    assert_eq!(config.user.as_deref(), Some("app"));
}

#[test]
fn a_step_shows_its_instruction_and_its_line() {
    let file = "FROM node\n\nRUN --mount=type=cache,target=/c \\\n  npm   ci\n";
    let (mut bake, _) = expanded("dockerfile: api/Dockerfile", &[("api/Dockerfile", file)]);
    lower(&mut bake, &base_config).unwrap();
    let step = &bake.stage("web").unwrap().steps[0];
    assert_eq!(step.title(), "RUN npm ci");
    assert_eq!(step.place().unwrap(), "line 3 of api/Dockerfile");
}

#[test]
fn arguments_have_dockers_scopes() {
    let file = "ARG G=global HIDDEN=1\nFROM node AS base\nARG G INHERITED=$G!\nFROM base\nRUN a\n\
        ARG GIVEN=default UNSET TARGETARCH HOME=/later\nENV PATH=/app:$PATH OLD=$PATH G=env\nRUN b\n";
    let keys = "dockerfile: { args: { GIVEN: $x, no_proxy: a } }";
    let lowered = Lowered::with(keys, &[("Dockerfile", file)]);
    let seen: Vec<String> = lowered
        .runs()
        .iter()
        .map(|run| variables(&run.env))
        .collect();
    let expected = [
        "G=global HOME=/root INHERITED=global! PATH=/bin no_proxy=a",
        "G=env GIVEN=$x HOME=/later INHERITED=global! OLD=/bin PATH=/app:/bin TARGETARCH=amd64 no_proxy=a",
    ];
    assert_eq!(seen, expected);
    assert_eq!(
        variables(&lowered.config.env),
        "G=env HOME=/root OLD=/bin PATH=/app:/bin"
    );
}

#[test]
fn a_stage_of_the_pipeline_passes_its_settings_to_a_dockerfile() {
    let keys = "dockerfile: { bases: { sdk: { stage: tools } } }";
    let lowered = Lowered::with(keys, &[("Dockerfile", "FROM sdk\nWORKDIR $TOOL\n")]);
    assert_eq!(lowered.copies()[0].to, "/tools/cc");
    assert!(lowered.config.env["PATH"].ends_with(":/usr/bin:/sbin:/bin"));
}

#[test]
fn settings_become_the_configuration() {
    let file = r#"FROM node
ARG P="80 53/UDP" SIGNAL=SIGQUIT
LABEL "a b"="c d" e=
ENV OLD  two  words
EXPOSE $P 8000-8001
VOLUME ["/data"]
USER app:staff
STOPSIGNAL $SIGNAL
HEALTHCHECK --interval=1m30s --timeout=0.5s --retries=2 CMD curl $URL
SHELL ["/bin/bash", "-c"]
ENTRYPOINT exec serve $P
"#;
    let config = Lowered::of(file).config;
    assert_eq!(variables(&config.labels), "a b=c d e=");
    assert_eq!(config.env["OLD"], "two  words");
    let ports = Vec::from_iter(&config.exposed_ports);
    assert_eq!(ports, ["53/udp", "80/tcp", "8000/tcp", "8001/tcp"]);
    assert!(config.volumes.contains("/data"));
    assert_eq!(config.user.as_deref(), Some("app:staff"));
    assert_eq!(config.stop_signal.as_deref(), Some("SIGQUIT"));
    assert_eq!(config.command(), ["/bin/bash", "-c", "exec serve $P"]);
    let check = config.health_check.unwrap();
    assert_eq!(check.test, ["CMD-SHELL", "curl $URL"]);
    assert_eq!(check.interval, Some(TimeSpan::from_secs(90)));
    assert_eq!(check.timeout, Some(TimeSpan::from_millis(500)));
    assert_eq!((check.start_period, check.retries), (None, Some(2)));
}

#[test]
fn an_entrypoint_clears_only_an_inherited_command() {
    let own = "FROM node\nCMD [\"b\"]\nENTRYPOINT [\"a\"]\n";
    assert_eq!(Lowered::of(own).config.command(), ["a", "b"]);
    let inherited = "FROM node AS base\nCMD [\"b\"]\nFROM base\nENTRYPOINT [\"a\"]\n";
    assert_eq!(Lowered::of(inherited).config.command(), ["a"]);
}

#[test]
fn every_form_of_run_becomes_arguments_or_a_script() {
    let file = "FROM node\nRUN echo $A\nRUN [\"echo\", \"$A\"]\nRUN [ -d / ]\nRUN <<-EOF\n\tone\n\tEOF\n\
        RUN cat <<'A' >a\n$x\nA\nWORKDIR /w\nUSER 7\nRUN --network=none <<EOF\n#!/bin/awk -f\nEOF\n";
    let keys = "dockerfile: { timeout: 2h, network: host }";
    let lowered = Lowered::with(keys, &[("Dockerfile", file)]);
    let runs = lowered.runs();
    let arguments: Vec<String> = runs.iter().map(|run| run.exec.join("|")).collect();
    let expected = [
        "/bin/sh|-c|echo $A",
        "echo|$A",
        "/bin/sh|-c|[ -d / ]",
        "/bin/sh|-c|one\n",
        "/bin/sh|-c|cat <<'A' >a\n$x\nA",
        "",
    ];
    assert_eq!(arguments, expected);
    assert_eq!(runs[5].command, "#!/bin/awk -f\n");
    assert_eq!(
        (runs[0].network, runs[5].network),
        (StepNetwork::Host, StepNetwork::None)
    );
    assert_eq!(runs[0].timeout, TimeSpan::from_secs(7200));
    let process = runs[5].container.as_ref().unwrap();
    assert_eq!(
        (process.workdir.as_str(), process.user.as_deref()),
        ("/w", Some("7"))
    );
}

#[test]
fn mounts_get_dockers_defaults() {
    let file = "FROM node\nARG UID=5\nWORKDIR /w\nRUN --mount=type=cache,target=c,uid=$UID,sharing=locked \
        --mount=src=./src,dst=/s,rw --mount=type=tmpfs,target=/t,size=2m --mount=type=secret,id=npm \
        --mount=type=secret,id=npm,env=TOKEN --mount=type=secret,id=absent make\n";
    let keys = "dockerfile: { secrets: { npm: npm-token } }";
    let lowered = Lowered::with(keys, &[("Dockerfile", file)]);
    let run = lowered.runs()[0];
    let targets: Vec<&str> = run.mounts().iter().map(|one| one.target.as_str()).collect();
    assert_eq!(targets, ["/w/c", "/s", "/t", "/run/secrets/npm"]);
    let access = |mode: u32, uid: u32| MountAccess { mode, uid, gid: 0 };
    let expected = [
        ContainerMountKind::Cache {
            id: "/w/c".to_owned(),
            access: access(0o755, 5),
            read_only: false,
        },
        ContainerMountKind::Bind {
            source: CopySource::Commit,
            from: "src".to_owned(),
            context: pipeline::BuildContext::default(),
            writable: true,
        },
        ContainerMountKind::Tmpfs {
            size: Some(2 << 20),
        },
        ContainerMountKind::Secret {
            name: "npm-token".parse().unwrap(),
            access: access(0o400, 0),
        },
    ];
    let kinds: Vec<ContainerMountKind> = run.mounts().iter().map(|one| one.kind.clone()).collect();
    assert_eq!(kinds, expected);
    assert_eq!(
        run.secrets[1].delivery,
        SecretDelivery::Env("TOKEN".to_owned())
    );
}

#[test]
fn a_mount_without_a_target_covers_the_working_directory() {
    let lowered = Lowered::of("FROM node\nWORKDIR /w\nRUN --mount=source=. make\n");
    assert_eq!(lowered.runs()[0].mounts()[0].target, "/w");
}

#[test]
fn copies_have_absolute_destinations_and_clean_sources() {
    let sum = "ab".repeat(32);
    let file = format!(
        "FROM node\nARG N=a\nUSER app\nWORKDIR /w/../srv\nCOPY --link --chown=1:2 --chmod=640 ../$N.txt /src/ .\n\
         ADD [\"a.txt\", \"sub dir/b\"]\nCOPY <<A <<'B' /etc/\n\"$N\"\nA\n$N\nB\n\
         ADD --checksum=sha256:{sum} https://example.com/$N.tgz /opt/\n"
    );
    let lowered = Lowered::of(&file);
    let copies = lowered.copies();
    let targets: Vec<&str> = copies.iter().map(|copy| copy.to.as_str()).collect();
    assert_eq!(
        targets,
        ["/srv", "/srv/", "/srv/sub dir/b", "/etc/", "/opt/"]
    );
    let docker = |index: usize| copies[index].docker.clone().unwrap();
    assert_eq!(
        (copies[0].owner.as_deref(), docker(0).sources.len()),
        (Some("app"), 0)
    );
    assert_eq!(
        (copies[1].owner.as_deref(), copies[1].mode),
        (Some("1:2"), Some(0o640))
    );
    assert_eq!(
        docker(1).sources,
        ["a.txt", "src"].map(|path| DockerSource::Path(path.to_owned()))
    );
    assert_eq!(
        [1, 2, 4].map(|index| docker(index).unpack),
        [false, true, false]
    );
    let inline = [("A", "\"a\"\n"), ("B", "$N\n")].map(|(name, content)| DockerSource::Inline {
        name: name.to_owned(),
        content: content.to_owned(),
    });
    assert_eq!(docker(3).sources, inline);
    assert_eq!(copies[4].from, "https://example.com/a.tgz");
    assert_eq!(copies[4].source, CopySource::Url { sha256: sum });
}

#[test]
fn each_context_has_its_own_ignore_file() {
    let mut files = vec![
        (
            "api/Dockerfile",
            "FROM node\nCOPY . /a\nCOPY --from=manual . /m\n",
        ),
        ("api/.dockerignore", "# logs\r\n\r\n *.log \r\n"),
        ("docs/.dockerignore", "drafts\n"),
    ];
    let contexts = |files: &[(&str, &str)]| -> Vec<String> {
        let keys = "dockerfile: { path: api/Dockerfile, contexts: { manual: ./docs } }";
        let lowered = Lowered::with(keys, files);
        let copies = lowered.copies().into_iter();
        let contexts = copies.map(|copy| copy.docker.clone().unwrap().context);
        contexts
            .map(|one| format!("{} {}", one.folder, one.ignore.join(",")))
            .collect()
    };
    assert_eq!(contexts(&files), ["api *.log", "docs drafts"]);
    files.push(("api/Dockerfile.dockerignore", "own\n"));
    assert_eq!(contexts(&files), ["api own", "docs drafts"]);
}

#[test]
fn triggers_run_in_the_next_stage_only() {
    let file = "FROM node AS a\nONBUILD ENV T=${T}x\nFROM a AS b\nFROM b\nONBUILD RUN later\n";
    let config = Lowered::of(file).config;
    assert_eq!(config.env["T"], "x");
    assert_eq!(config.on_build, ["RUN later"]);
}

#[test]
fn the_reader_of_a_path_respects_wildcards_and_ignore_rules() {
    let files = [
        ("Dockerfile", "FROM node\nCOPY *.txt /\nCOPY src /src\n"),
        (".dockerignore", "src/theme\n"),
    ];
    let (_, expansion) = expanded("dockerfile: Dockerfile", &files);
    assert_eq!(expansion.reader_of("big.txt"), Some("line 2 of Dockerfile"));
    assert_eq!(
        expansion.reader_of("src/vendor"),
        Some("line 3 of Dockerfile")
    );
    assert_eq!(expansion.reader_of("src/theme"), None);
    assert_eq!(expansion.reader_of("docs/theme"), None);
}

#[test]
fn a_summary_follows_the_last_stage() {
    let file = "ARG PORT=3000\nFROM node AS base\nARG PORT\nEXPOSE $PORT\nHEALTHCHECK CMD a\nFROM node\nEXPOSE 1\n\
        RUN --mount=type=secret,id=npmrc a\nFROM base\nHEALTHCHECK NONE\nCMD serve\n";
    let expected = DockerfileSummary {
        ports: vec![3000],
        has_healthcheck: false,
        has_command: true,
        secrets: vec!["npmrc".to_owned()],
    };
    assert_eq!(summary(file), Ok(expected));
}
