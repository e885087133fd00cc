mod assets;
mod projects;

use std::process::Command;

use super::*;

fn args(folder: &Path) -> Args {
    Args {
        folder: folder.to_owned(),
        name: None,
        team: TeamName::new("demo").ok(),
        project: None,
        base: None,
        listen: SocketAddr::from(([127, 0, 0, 1], 8081)),
        domain: None,
        from_packer: None,
        windows: false,
    }
}

fn repository(files: &[(&str, &str)]) -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("a folder");
    for (path, text) in files {
        let path = folder.path().join(path);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("create");
        std::fs::write(path, text).expect("write");
    }
    folder
}

/// The pipeline, the farm's file and the advice for a repository. Both files must be valid.
fn drafted(files: &[(&str, &str)]) -> (String, String, String) {
    let folder = repository(files);
    let mut args = args(folder.path());
    args.name = PipelineName::new("web").ok();
    let draft = draft_files(&args, folder.path()).expect("a draft");
    let checked = oast_model::pipeline::parse_pipeline(PIPELINE_PATH, &draft.pipeline);
    assert_eq!(checked.problems, [], "{}", draft.pipeline);
    if let Some(farm) = &draft.farm {
        let checked = oast_model::resource::parse_resources(FARM_PATH, farm);
        assert_eq!(checked.problems, [], "{farm}");
    }
    let farm = draft.farm.unwrap_or_default();
    (draft.pipeline, farm, draft.advice.join("\n"))
}

#[test]
fn the_generated_pipeline_is_valid_as_written_and_with_its_rollout_uncommented() {
    let (text, farm, _) = drafted(&[]);
    assert!(farm.contains("name: web-staging") && text.contains("fleet: web-staging"));
    assert_eq!(
        oast_model::pipeline::parse_pipeline(PIPELINE_PATH, &text).problems,
        []
    );
    let (head, tail) = text
        .split_once("# rollout:")
        .expect("a rollout to switch on");
    let on = format!("{head}rollout:{}", tail.replace("\n# ", "\n"));
    let checked = oast_model::pipeline::parse_pipeline(PIPELINE_PATH, &on);
    assert_eq!(checked.problems, []);
    assert_eq!(checked.value.expect("a pipeline").rollout.len(), 1);
}

#[test]
fn a_second_init_writes_only_what_is_missing() {
    let folder = tempfile::tempdir().expect("a folder");
    let first = write_all(&args(folder.path())).expect("init").files;
    assert!(
        first
            .iter()
            .all(|(_, outcome)| *outcome == FileOutcome::Written),
        "{first:?}"
    );

    std::fs::write(folder.path().join(PIPELINE_PATH), "mine").expect("edit");
    std::fs::remove_file(folder.path().join(RESOURCE_SCHEMA)).expect("remove");
    let second = write_all(&args(folder.path())).expect("init").files;
    let outcome = |file: &str| &second.iter().find(|(f, _)| *f == file).expect("a file").1;
    assert_eq!(*outcome(RESOURCE_SCHEMA), FileOutcome::Written);
    assert_eq!(*outcome(PIPELINE_SCHEMA), FileOutcome::Same);
    assert_eq!(
        *outcome(PIPELINE_PATH),
        FileOutcome::Different("it already exists")
    );
    assert_eq!(
        std::fs::read_to_string(folder.path().join(PIPELINE_PATH)).expect("read"),
        "mine"
    );
    let left = std::fs::read_dir(folder.path().join(".oast/schema"))
        .expect("list")
        .count();
    assert_eq!(left, 3, "no temporary file is left");
}

#[test]
fn a_dangling_link_is_not_written_through() {
    let folder = tempfile::tempdir().expect("a folder");
    let target = folder.path().join("elsewhere");
    std::os::unix::fs::symlink(&target, folder.path().join(PIPELINE_PATH)).expect("link");
    write_all(&args(folder.path())).expect("init");
    assert!(!target.exists());
}

#[test]
fn folders_give_names() {
    assert_eq!(name_of(Path::new("/x/My_Web.App")), "my-web-app");
    assert_eq!(name_of(Path::new("/")), "app");
    assert_eq!(name_of(Path::new("/x/2048")), "app");
}

#[test]
fn the_schemas_stay_out_of_the_commit() {
    let folder = repository(&[("package.json", "{}"), ("server.js", "")]);
    write_all(&args(folder.path())).expect("init");
    let git = |words: &[&str]| {
        let mut git = Command::new("git");
        let output = git.args(words).current_dir(folder.path()).output();
        String::from_utf8(output.expect("git").stdout).expect("text")
    };
    git(&["init", "-q"]);
    git(&["add", "."]);
    let added = git(&["ls-files"]);
    assert!(added.contains("farm.yaml\noast.yaml\n"), "{added}");
    assert!(!added.contains(".oast/"), "{added}");
}

#[test]
fn a_pipeline_of_the_user_gets_no_fleet() {
    let files = [
        ("package.json", "{}"),
        ("server.js", ""),
        (PIPELINE_PATH, "mine"),
    ];
    let folder = repository(&files);
    write_all(&args(folder.path())).expect("init");
    assert!(!folder.path().join(FARM_PATH).exists());
}

#[test]
fn a_chosen_kind_wins_or_fails_with_the_reason() {
    let files = [
        ("Dockerfile", "FROM nginx\n"),
        ("package.json", "{}"),
        ("server.js", ""),
    ];
    let folder = repository(&files);
    let mut args = args(folder.path());
    args.project = Some(ProjectKind::Go);
    let refused = write_all(&args).expect_err("no go.mod");
    assert!(format!("{refused:#}").contains("go.mod"), "{refused:#}");
    assert!(!folder.path().join(".oast").exists());

    args.project = Some(ProjectKind::Node);
    args.base = Some(DebianRelease::Debian13);
    let pipeline = draft_files(&args, folder.path()).expect("a draft").pipeline;
    assert!(pipeline.contains("node server.js") && pipeline.contains("from: debian-13"));
}

#[test]
fn a_repository_on_master_is_baked_from_it() {
    let (pipeline, _, _) = drafted(&[(".git/HEAD", "ref: refs/heads/master\n")]);
    assert!(pipeline.contains("branches: [main, master]"), "{pipeline}");
}

#[test]
fn below_the_top_of_a_repository_paths_start_at_the_top() {
    let folder = repository(&[
        (".git/HEAD", "ref: refs/heads/master\n"),
        ("apps/vote/Dockerfile", "FROM nginx\n"),
        ("apps/vote/package.json", r#"{"dependencies": {"a": "1"}}"#),
        ("apps/vote/server.js", ""),
    ]);
    let directory = folder.path().join("apps/vote");
    let mut args = args(&directory);
    let node = ["from: [apps/vote/package.json]", "from: apps/vote, to"];
    for (project, parts) in [
        (None, ["dockerfile: apps/vote/Dockerfile", "[main, master]"]),
        (Some(ProjectKind::Node), node),
    ] {
        args.project = project;
        let draft = draft_files(&args, &directory).expect("a draft");
        let (pipeline, farm) = (draft.pipeline, draft.farm.expect("a farm"));
        assert!(
            parts.iter().all(|part| pipeline.contains(part)),
            "{pipeline}"
        );
        assert_eq!(
            oast_model::pipeline::parse_pipeline("a", &pipeline).problems,
            []
        );
        assert!(farm.contains("path: apps/vote/oast.yaml }"), "{farm}");
        assert_eq!(
            oast_model::resource::parse_resources("a", &farm).problems,
            []
        );
        let advice = draft.advice.join("\n");
        for command in [
            "oast run --dir ../.. -f apps/vote/oast.yaml\n",
            "://you:$TOKEN@",
            "/git/demo/vote.git\" HEAD:main",
        ] {
            assert!(advice.contains(command), "{advice}");
        }
    }
}

#[test]
fn files_from_windows_give_the_same_pipeline_or_a_note() {
    let files = [
        ("requirements.txt", "psycopg2\n"),
        (".python-version", "3.12\n"),
        (
            "Procfile",
            "web: gunicorn a\nqueue: celery\nrelease: ./up\n",
        ),
    ];
    let folder = repository(&files);
    let draft = || draft_files(&args(folder.path()), folder.path()).expect("a draft");
    let clean = draft();
    let saved_as = |encode: fn(&str) -> Vec<u8>| {
        for (path, text) in files {
            let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
            std::fs::write(folder.path().join(path), encode(&text)).expect("write");
        }
        draft()
    };
    let marked = saved_as(|text| text.into());
    assert_eq!(
        (&marked.pipeline, &marked.advice),
        (&clean.pipeline, &clean.advice)
    );
    let utf16 = saved_as(|text| text.encode_utf16().flat_map(u16::to_le_bytes).collect());
    assert_eq!((utf16.pipeline, utf16.farm), (clean.pipeline, clean.farm));
    assert!(
        utf16
            .advice
            .concat()
            .contains("requirements.txt is saved as UTF-16")
    );
    let utf32 = saved_as(|text| {
        text.chars()
            .flat_map(|c| u32::from(c).to_le_bytes())
            .collect()
    });
    assert!(utf32.advice.concat().contains("Procfile was not read"));
}

#[test]
fn a_template_with_an_unknown_base_gets_no_guessed_base_or_value() {
    let template = "variable \"iso\" {}\nsource \"qemu\" \"a\" {\niso_url = var.iso\n}\nbuild { sources = [\"qemu.a\"] }\n";
    let folder = repository(&[("t.pkr.hcl", template)]);
    let mut args = args(folder.path());
    args.from_packer = Some(folder.path().join("t.pkr.hcl"));
    let draft = draft_files(&args, folder.path()).expect("a draft");
    assert!(draft.advice.concat().contains("cannot be baked yet"));
    assert!(
        draft.pipeline.contains("`varFiles`: iso"),
        "{}",
        draft.pipeline
    );
    let checked = oast_model::pipeline::parse_pipeline(PIPELINE_PATH, &draft.pipeline);
    let bake = checked.value.expect("a pipeline").bake;
    assert_eq!(bake.from, oast_model::pipeline::BaseImage::Template);
    assert!(bake.packer.expect("a template").vars.is_empty());
}
