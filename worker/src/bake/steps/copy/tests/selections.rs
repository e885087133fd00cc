//! Which files lists, globs, stages and Docker's rules select, and what their digest covers.

use oast_artifacts::{FileSource, SourceFile};
use oast_disk::layer::manifest;
use oast_model::pipeline::{BuildContext, CopySource, DockerCopy, DockerSource};

use super::*;
use crate::bake::indexes::LayerIndexes;

const REPOSITORY: [&str; 9] = [
    ".env",
    "docs/guide.md",
    "package-lock.json",
    "package.json",
    "pages/[id].js",
    "src/main.js",
    "src/main.js.map",
    "src/test/main.js",
    "tools/package.json",
];

fn texts(items: &[&str]) -> Vec<String> {
    items.iter().map(|item| (*item).to_owned()).collect()
}

fn list(from: &[&str], exclude: &[&str]) -> CopyFiles {
    CopyFiles {
        list: texts(from),
        exclude: texts(exclude),
        ..CopyFiles::new("", "/app")
    }
}

fn one(from: &str, exclude: &[&str]) -> CopyFiles {
    CopyFiles {
        exclude: texts(exclude),
        ..CopyFiles::new(from, "/app")
    }
}

fn docker(sources: &[&str], to: &str, rules: DockerCopy) -> CopyFiles {
    let sources = texts(sources).into_iter().map(DockerSource::Path).collect();
    CopyFiles {
        docker: Some(Box::new(DockerCopy { sources, ..rules })),
        ..CopyFiles::new("title", to)
    }
}

fn from_stage(copy: CopyFiles) -> CopyFiles {
    let stage = "build".to_owned();
    CopyFiles {
        source: CopySource::Stage { stage },
        ..copy
    }
}

fn write(root: &Utf8Path, path: &str, text: &str) {
    fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
    fs::write(root.join(path), text).unwrap();
}

/// The sorted paths of everything but directories.
fn files_in(root: &Utf8Path) -> String {
    let mut files = Vec::new();
    let mut folders = vec![root.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in folder.read_dir_utf8().unwrap().flatten() {
            match entry.file_type().unwrap().is_dir() {
                true => folders.push(entry.into_path()),
                false => files.push(entry.path().strip_prefix(root).unwrap().to_string()),
            }
        }
    }
    files.sort();
    files.join(" ")
}

impl Bench {
    fn tree(&self, files: impl IntoIterator<Item = (&'static str, Vec<u8>)>) -> SourceTree {
        let files = files.into_iter().map(|(path, bytes)| SourceFile {
            path: path.to_owned(),
            source: FileSource::Bytes {
                bytes,
                executable: false,
            },
        });
        let stored = self.store.put_files(files.collect()).unwrap();
        self.store.tree(stored.blob).unwrap()
    }

    /// The repository, in which one file may have another content.
    fn repository(&self, changed: &str) -> SourceTree {
        self.tree(REPOSITORY.map(|path| (path, format!("{path} {}", path == changed).into_bytes())))
    }

    fn make(
        &self,
        copy: &CopyFiles,
        tree: &SourceTree,
        source: &CopyOrigin,
    ) -> Result<Utf8PathBuf, CopyError> {
        let upper = self.path(&format!("upper-{}", oast_daemon::random::number()));
        build_upper_directory(CopyRequest {
            dates: CopyDates::default(),
            spare: None,
            copy,
            tree,
            store: &self.store,
            source,
            below: &[],
            upper: &upper,
            host_base: self.host_base,
        })?;
        Ok(upper)
    }

    fn copied(&self, copy: &CopyFiles) -> Result<String, CopyError> {
        let upper = self.make(copy, &self.repository(""), &CopyOrigin::Commit)?;
        Ok(files_in(&upper))
    }

    /// The digest of what `copy` takes from a stage whose only layer `fill` writes.
    fn stage_digest(
        &self,
        copy: &CopyFiles,
        fill: impl Fn(&Utf8Path),
    ) -> Result<Digest, CopyError> {
        let upper = self.path(&format!("stage-{}", oast_daemon::random::number()));
        fs::create_dir(&upper).unwrap();
        fill(&upper);
        let options = PackOptions {
            key: Digest::of(b"stage"),
            parent: None,
            host_base: self.host_base,
            since: None,
        };
        let (record, _) = pack(&self.store, &upper, &options).unwrap();
        let address = manifest::store_record(&self.store, &record).unwrap();
        let layer = LayerIndexes::default().load(&self.store, address).unwrap();
        digest_in_layers(copy, &self.store, &[layer])
    }
}

#[test]
fn lists_globs_and_exclusions_select_from_the_commit() {
    let bench = Bench::new();
    for (copy, expected) in [
        (
            one("package*.json", &[]),
            "app/package-lock.json app/package.json",
        ),
        (one("*/package.json", &[]), "app/tools/package.json"),
        (one("src/**/*.js", &[]), "app/main.js app/test/main.js"),
        (one("do?s", &[]), "app/docs/guide.md"),
        (one("pages/[id].js", &[]), "app"),
        (one("./src/", &["test", "**/*.map"]), "app/main.js"),
        (list(&["docs"], &[]), "app/docs/guide.md"),
        (list(&["package.json"], &[]), "app/package.json"),
        (
            list(&[".env", "src", ".e*"], &["src/test", "src/*.map"]),
            "app/.env app/src/main.js",
        ),
    ] {
        assert_eq!(bench.copied(&copy).unwrap(), expected, "{copy:?}");
    }
}

#[test]
fn a_selection_that_would_lose_files_fails_with_the_fix() {
    let bench = Bench::new();
    for (copy, expected) in [
        (
            one("src/*.ts", &[]),
            "the commit has nothing that matches src/*.ts (src contains main.js, main.js.map, \
             test)",
        ),
        (list(&["docs", "pom.xml"], &[]), "the commit has no pom.xml"),
        (
            one("docs", &["*.md"]),
            "`exclude` matches everything in docs",
        ),
        (
            list(&["package.json", "tools/package.json"], &[]),
            "would both be copied to package.json",
        ),
    ] {
        let err = bench.copied(&copy).unwrap_err();
        assert!(
            err.is_user_error() && err.to_string().contains(expected),
            "{err}"
        );
    }
}

#[test]
fn only_selected_files_of_the_commit_change_the_digest() {
    let bench = Bench::new();
    let copy = list(&["package*.json", "src"], &["src/test"]);
    let digest = |changed| {
        select_from_commit(&copy, &bench.repository(changed))
            .unwrap()
            .digest
    };
    for path in REPOSITORY {
        let is_selected = path.starts_with("package") || path.starts_with("src/main");
        assert_eq!(digest(path) != digest(""), is_selected, "{path}");
    }
}

#[test]
fn a_stage_counts_by_content_and_modes_but_not_by_time_or_other_files() {
    let bench = Bench::new();
    let copy = from_stage(one("/src/dist", &[]));
    let digest = |change: &dyn Fn(&Utf8Path)| {
        let fill = |root: &Utf8Path| {
            write(root, "src/dist/a.js", "same");
            write(root, "src/dist/b.js", "same");
            change(root);
        };
        bench.stage_digest(&copy, fill).unwrap()
    };
    let first = digest(&|_| ());
    let touched = digest(&|root| {
        write(root, "src/build.log", "moves the offsets");
        let file = fs::File::open(root.join("src/dist/a.js")).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
    });
    assert_eq!(touched, first);
    assert_ne!(digest(&|root| write(root, "src/dist/a.js", "else")), first);
    assert_ne!(digest(&|root| write(root, "src/dist/c.js", "")), first);
    assert_ne!(
        digest(&|root| chmod(&root.join("src/dist/a.js"), 0o700)),
        first
    );
    let linked = digest(&|root| {
        fs::remove_file(root.join("src/dist/b.js")).unwrap();
        fs::hard_link(root.join("src/dist/a.js"), root.join("src/dist/b.js")).unwrap();
    });
    assert_ne!(linked, first);
}

#[test]
fn a_result_that_a_stage_lacks_is_named_with_what_it_has() {
    let bench = Bench::new();
    let copy = from_stage(one("/src/target/orders.jar", &[]));
    let fill = |root: &Utf8Path| write(root, "src/target/orders-1.0.jar", "");
    let err = bench.stage_digest(&copy, fill).unwrap_err().to_string();
    let expected =
        "stage build has no /src/target/orders.jar (/src/target contains orders-1.0.jar)";
    assert!(err.contains(expected), "{err}");
}

#[test]
fn upper_layers_of_a_stage_hide_lower_ones_and_links_are_followed() {
    let bench = Bench::new();
    let lower = bench.layer("lower", |root| {
        write(root, "out/kept", "lower");
        write(root, "out/replaced/old", "");
    });
    let upper = bench.layer("upper", |root| {
        write(root, "out/replaced", "now a file");
        symlink("/out/kept", root.join("latest")).unwrap();
    });
    let (tree, source) = (SourceTree::empty(), CopyOrigin::Image(vec![lower, upper]));
    let copy = from_stage(list(&["/out", "/latest"], &[]));
    let made = bench.make(&copy, &tree, &source).unwrap();
    assert_eq!(files_in(&made), "app/latest app/out/kept app/out/replaced");
    assert_eq!(
        fs::read_to_string(made.join("app/latest")).unwrap(),
        "lower"
    );
}

#[test]
fn docker_copies_the_content_of_directories_from_its_context() {
    let bench = Bench::new();
    let plain = DockerCopy::default;
    let context = |folder: &str, ignore: &[&str]| DockerCopy {
        context: BuildContext {
            folder: folder.to_owned(),
            ignore: texts(ignore),
        },
        ..plain()
    };
    let parents = || DockerCopy {
        parents: true,
        ..plain()
    };
    let excluding = DockerCopy {
        exclude: texts(&["*.map", "test"]),
        ..plain()
    };
    for (copy, expected) in [
        (
            docker(&["docs", "to*"], "/app/", plain()),
            "app/guide.md app/package.json",
        ),
        (
            docker(&["package.json", "yarn.lock*"], "/app/", plain()),
            "app/package.json",
        ),
        (docker(&["package.js[o]n"], "/renamed", plain()), "renamed"),
        (
            docker(&["."], "/", context("src", &["**/*.js", "!test/main.js"])),
            "main.js.map test/main.js",
        ),
        (docker(&["src"], "/", excluding), "main.js"),
        (
            docker(&["**/package.json"], "/app/", parents()),
            "app/package.json app/tools/package.json",
        ),
        (
            docker(&["src/./test"], "/app/", parents()),
            "app/test/main.js",
        ),
    ] {
        assert_eq!(bench.copied(&copy).unwrap(), expected, "{copy:?}");
    }
    let err = bench.copied(&docker(&[".env"], "/", context("", &[".env"])));
    assert!(err.unwrap_err().to_string().contains(".dockerignore"));
}

#[test]
fn add_unpacks_archives_by_their_content() {
    let bench = Bench::new();
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(2);
    header.set_mode(0o750);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    archive
        .append_data(&mut header, "bin/tool", &b"#!"[..])
        .unwrap();
    let packed = zstd::encode_all(&archive.into_inner().unwrap()[..], 1).unwrap();
    let text = zstd::encode_all(&[b'x'; 2048][..], 1).unwrap();
    let tree = bench.tree([("tool.bin", packed), ("text.tar.zst", text)]);
    let rules = DockerCopy {
        unpack: true,
        ..DockerCopy::default()
    };
    let copy = docker(&["tool.bin", "text.tar.zst"], "/opt/", rules);

    let made = bench.make(&copy, &tree, &CopyOrigin::Commit).unwrap();

    assert_eq!(files_in(&made), "opt/bin/tool opt/text.tar.zst");
    assert_eq!(mode(&made.join("opt/bin/tool")), 0o750);
}

#[test]
fn a_link_that_the_same_copy_wrote_is_not_followed() {
    let bench = Bench::new();
    let outside = bench.path("outside");
    fs::create_dir(&outside).unwrap();
    let stage = bench.layer("stage", |root| {
        write(root, "second/name/file", "");
        fs::create_dir(root.join("first")).unwrap();
        symlink(&outside, root.join("first/name")).unwrap();
    });
    let copy = from_stage(docker(&["first", "second"], "/app/", DockerCopy::default()));
    let made = bench.make(&copy, &SourceTree::empty(), &CopyOrigin::Image(vec![stage]));
    assert!(made.unwrap_err().is_user_error());
    assert_eq!(files_in(&outside), "");
}
