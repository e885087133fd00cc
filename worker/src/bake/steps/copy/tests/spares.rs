//! A copy moves unchanged files out of an earlier result, and takes nothing else from it.

use super::*;

#[test]
fn only_the_content_of_unchanged_files_comes_from_an_earlier_result() {
    const NAMES: [&str; 5] = ["same", "edited", "linked", "marked", "folder/behind"];
    let fill = |root: &Utf8Path| {
        fs::create_dir_all(root.join("app/folder")).unwrap();
        for name in NAMES {
            fs::write(root.join("app").join(name), name).unwrap();
            fs::set_permissions(
                root.join("app").join(name),
                fs::Permissions::from_mode(0o644),
            )
            .unwrap();
        }
    };
    for is_commit in [true, false] {
        let bench = Bench::new();
        let source = bench.layer("source", fill);
        let spare = bench.layer("spare", |root| {
            fill(root);
            let app = root.join("app");
            fs::set_permissions(app.join("same"), fs::Permissions::from_mode(0o4755)).unwrap();
            fs::write(app.join("edited"), "EDITED").unwrap();
            fs::hard_link(app.join("linked"), app.join("removed")).unwrap();
            lsetxattr(
                app.join("marked").as_std_path(),
                "user.old",
                b"1",
                XattrFlags::empty(),
            )
            .unwrap();
            fs::rename(app.join("folder"), app.join("elsewhere")).unwrap();
            symlink("elsewhere", app.join("folder")).unwrap();
        });
        let tree = bench.store.put_folder(&source.root, &|_| false).unwrap();
        let (upper, now) = (bench.path("upper"), Duration::from_secs(1_700_000_000));
        build_upper_directory(CopyRequest {
            copy: &CopyFiles::new(if is_commit { "app" } else { "/app" }, "/app"),
            tree: &bench.store.tree(tree.blob).unwrap(),
            store: &bench.store,
            source: &if is_commit {
                CopyOrigin::Commit
            } else {
                CopyOrigin::Image(vec![source])
            },
            below: &[],
            upper: &upper,
            host_base: bench.host_base,
            dates: CopyDates {
                now: Some(now),
                source_layers: 1,
            },
            spare: Some(&spare),
        })
        .unwrap();
        assert_eq!(
            fs::read_dir(upper.join("app")).unwrap().count(),
            NAMES.len()
        );
        for name in NAMES {
            let file = upper.join("app").join(name);
            assert_eq!(fs::read_to_string(&file).unwrap(), name);
            assert_eq!(
                (mode(&file), file.metadata().unwrap().mtime()),
                (0o644, 1_700_000_000),
                "{name}"
            );
            assert_eq!(
                spare.root.join("app").join(name).exists(),
                name != "same",
                "{name}"
            );
        }
    }
}
