//! A rebake reuses the previous version's disk.

use std::cell::RefCell;

use super::*;

fn disk_count(disks: &DiskCache) -> usize {
    disks.lru.entries(CacheEntryKind::Disk).len()
}

/// Makes a disk, checks it against one that is built at once, and returns it with the log.
fn make(bench: &Bench, disks: &DiskCache, chain: &DiskInputs) -> (BuiltDisk, String) {
    let log = RefCell::new(Vec::new());
    let made = disks.make(chain, &|line| log.borrow_mut().push(line));
    let made = made.unwrap();
    let BootOrigin::Made(tools) = &chain.boot else {
        unreachable!("the bench has no imported disk");
    };
    let (whole, options) = (bench.root.join("whole.raw"), chain.options());
    image::build_disk(&chain.layers, tools, &options, DiskPurpose::Image, &whole).unwrap();
    let expected = bench.store.put_sparse_file(&whole).unwrap().blob;
    assert_eq!(made.disk, expected, "the stored disk");
    let (cached, _pin) = disks.find_by_address(made.disk).unwrap();
    let cached = bench.store.put_sparse_file(&cached).unwrap().blob;
    assert_eq!(cached, expected, "the cached disk");
    (made, log.into_inner().join("\n"))
}

#[test]
fn a_change_of_any_layer_patches_the_one_cached_disk() {
    if !have_program("debugfs") {
        return;
    }
    let bench = Bench::new();
    let (base, long) = (bench.base(), "library\n".repeat(300_000));
    let library = bench.layer("library", "library", &[("srv/library", &long)]);
    // It frees blocks with content, which later layers reuse.
    let smaller = bench.layer("smaller", "smaller", &[("srv/library", "short\n")]);
    let code = |name: &str, text: &str| bench.layer(name, name, &[("srv/code/main", text)]);
    let (one, two) = (code("one", "1\n"), code("two", &"2\n".repeat(90_000)));
    let assets = bench.layer("assets", "assets", &[("srv/page", "built\n")]);
    let disks = bench.disks("disks", u64::MAX);
    let versions: [&[&UnpackedLayer]; 6] = [
        &[&library, &one, &assets],
        &[&library, &two, &assets],
        &[&library, &smaller, &two, &assets],
        &[&library, &smaller, &one],
        &[&library],
        &[&one, &assets],
    ];
    for (round, layers) in versions.into_iter().enumerate() {
        let layers = std::iter::once(&base).chain(layers.iter().copied());
        let (_, log) = make(&bench, &disks, &bench.chain(layers.cloned().collect()));
        assert_eq!(log.contains("writing the disk"), round == 0, "{log}");
        assert!(!log.contains("warning"), "{log}");
        assert_eq!(disk_count(&disks), 1, "round {round}");
    }
}

#[test]
fn a_disk_that_is_in_use_or_would_be_lost_is_copied() {
    if !have_program("debugfs") {
        return;
    }
    let bench = Bench::new();
    let (base, disks) = (bench.base(), bench.disks("disks", u64::MAX));
    let chain = |name: &str, path: &str| {
        bench.chain(vec![base.clone(), bench.layer(name, name, &[(path, name)])])
    };
    let (first, _) = make(&bench, &disks, &chain("one", "srv/page"));
    let (path, pin) = disks.find_by_address(first.disk).unwrap();
    make(&bench, &disks, &chain("two", "srv/page"));
    assert_eq!(bench.store.put_sparse_file(&path).unwrap().blob, first.disk);
    drop(pin);

    // The boot partition cannot be undone.
    make(&bench, &disks, &chain("kernel", "boot/vmlinuz-6.1.0-9"));
    assert_eq!(disk_count(&disks), 3);
    let (_, log) = make(&bench, &disks, &chain("three", "srv/page"));
    assert!(!log.contains("writing the disk"), "{log}");
    assert_eq!(disk_count(&disks), 3);

    for path in disks.lru.entries(CacheEntryKind::Disk) {
        fs::write(history::history_path(&path), "damaged").unwrap();
    }
    let (_, log) = make(&bench, &disks, &chain("four", "srv/page"));
    assert!(log.contains("writing the disk"), "{log}");
}

#[test]
fn pull_requests_and_branches_patch_only_their_own_disks() {
    if !have_program("debugfs") {
        return;
    }
    let bench = Bench::new();
    let (base, disks) = (bench.base(), bench.disks("disks", u64::MAX));
    for (version, is_pull_request, is_first) in [
        ("one", true, true),
        ("two", false, true),
        ("three", true, false),
        ("four", false, false),
    ] {
        let code = bench.layer(version, version, &[("srv/page", version)]);
        let chain = DiskInputs {
            is_pull_request,
            ..bench.chain(vec![base.clone(), code])
        };
        let log = make(&bench, &disks, &chain).1;
        assert_eq!(
            log.contains("writing the disk"),
            is_first,
            "{version}: {log}"
        );
    }
    assert_eq!(disk_count(&disks), 2);
}

#[test]
fn the_log_names_a_cache_that_is_too_small() {
    if !have_program("debugfs") {
        return;
    }
    let bench = Bench::new();
    let (base, disks) = (bench.base(), bench.disks("disks", 1024));
    let bake = |image: &str, version: &str| {
        let code = bench.layer(version, version, &[("srv/page", version)]);
        let chain = DiskInputs {
            hostname: image.to_owned(),
            ..bench.chain(vec![base.clone(), code])
        };
        make(&bench, &disks, &chain).1
    };
    assert!(!bake("shop", "one").contains("warning"));
    assert!(!bake("till", "two").contains("warning"));
    let log = bake("shop", "three");
    assert!(log.contains("raise `bake.layer_cache`"), "{log}");
}
