use oast_artifacts::{FileSource, SourceFile};

use super::*;

/// A commit with files, and with links where the text starts with `-> `.
fn commit(bench: &Bench, files: &[(&str, &str)]) -> SourceTree {
    let files = files.iter().map(|(path, text)| SourceFile {
        path: (*path).to_owned(),
        source: match text.strip_prefix("-> ") {
            Some(target) => FileSource::Symlink {
                target: target.to_owned(),
            },
            None => FileSource::Bytes {
                bytes: text.as_bytes().to_vec(),
                executable: false,
            },
        },
    });
    let stored = bench.store.put_files(files.collect()).unwrap();
    bench.store.tree(stored.blob).unwrap()
}

fn upload(from: &str, to: &str) -> CopyFiles {
    CopyFiles {
        upload: true,
        ..CopyFiles::new(from, to)
    }
}

fn image(bench: &Bench) -> [UnpackedLayer; 1] {
    [bench.layer("image", |root| {
        for folder in ["etc", "opt", "drop"] {
            fs::create_dir(root.join(folder)).unwrap();
        }
        chmod(&root.join("etc"), 0o755);
        chmod(&root.join("drop"), 0o1777);
        fs::write(
            root.join("etc/passwd"),
            "guest:x:4242:4242::/drop:/bin/sh\n",
        )
        .unwrap();
        fs::write(root.join("etc/private"), "old").unwrap();
        chmod(&root.join("etc/private"), 0o600);
        symlink("private", root.join("etc/alias")).unwrap();
    })]
}

fn run(bench: &Bench, copy: &CopyFiles, tree: &SourceTree, below: &[UnpackedLayer]) -> Utf8PathBuf {
    let upper = bench.path(&format!("upper-{}", oast_daemon::random::number()));
    let request = CopyRequest {
        dates: CopyDates::default(),
        spare: None,
        copy,
        tree,
        store: &bench.store,
        source: &CopyOrigin::Commit,
        below,
        upper: &upper,
        host_base: bench.host_base,
    };
    build_upper_directory(request).unwrap();
    upper
}

#[test]
fn an_upload_sends_what_links_lead_to_and_places_directories_as_scp_does() {
    let bench = Bench::new();
    let files = |text| {
        [
            ("app/own", "own"),
            ("app/twin", "-> own"),
            ("app/conf", "-> ../shared"),
            ("shared/settings", text),
        ]
    };
    let (tree, below) = (commit(&bench, &files("one")), image(&bench));
    for (from, to, folder) in [
        ("app", "/opt", "opt/app"),
        ("app/", "/opt", "opt"),
        ("app", "/new", "new"),
    ] {
        let folder = run(&bench, &upload(from, to), &tree, &below).join(folder);
        for (path, text) in [("own", "own"), ("twin", "own"), ("conf/settings", "one")] {
            assert_eq!(fs::read_to_string(folder.join(path)).unwrap(), text);
        }
        assert!(!folder.join("twin").is_symlink() && !folder.join("conf").is_symlink());
    }
    let copy = upload("app", "/opt");
    let digest = |tree: &SourceTree| select_from_commit(&copy, tree).unwrap().digest;
    assert_ne!(digest(&tree), digest(&commit(&bench, &files("two"))));

    let upper = run(&bench, &upload("app/twin", "/etc/alias"), &tree, &below);
    assert_eq!(
        fs::read_to_string(upper.join("etc/private")).unwrap(),
        "own"
    );
    assert_eq!(mode(&upper.join("etc/private")), 0o600);
}

#[test]
fn a_link_that_an_upload_cannot_follow_is_named() {
    let bench = Bench::new();
    for (target, why) in [
        ("-> ../../etc/passwd", "points outside the repository"),
        ("-> /etc/passwd", "points outside the repository"),
        ("-> absent", "has no target in the commit"),
        ("-> link", "forms a loop"),
        ("-> .", "forms a loop"),
    ] {
        let tree = commit(&bench, &[("app/link", target), ("etc/passwd", "")]);
        let err = select_from_commit(&upload("app", "/opt"), &tree).unwrap_err();
        assert!(
            err.to_string()
                .starts_with(&format!("the link app/link {why}")),
            "{err}"
        );
    }
}

#[test]
fn a_login_user_uploads_only_where_it_may_write() {
    let bench = Bench::new();
    let (tree, below) = (commit(&bench, &[("note", "text")]), image(&bench));
    let check = |to: &str| {
        let copy = CopyFiles {
            owner: Some("guest".to_owned()),
            ..upload("note", to)
        };
        check_upload(&copy, &tree, &below).map_err(|err| err.to_string())
    };
    assert_eq!((check("/drop/a"), check("~/")), (Ok(()), Ok(())));
    assert!(
        check("/etc")
            .unwrap_err()
            .starts_with("guest is not allowed to write to /etc/note;")
    );
    assert!(
        check("/etc/alias")
            .unwrap_err()
            .starts_with("guest is not allowed to write to /etc/private;")
    );
}
