//! Checks of a backend's own calls.

use std::ops::ControlFlow;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use oast_types::digest::Digest;

use super::{REQUIRED, incompressible_bytes};
use crate::backend::{
    BackendErrorKind, DELETE_BATCH, ObjectInfo, StoreBackend, WriteCondition, delete_all, list_all,
    wall_clock,
};
use crate::object::StoreObject;
use crate::parallel::{for_each_parallel, map_on_threads};

pub(super) fn check_object_operations(backend: &dyn StoreBackend) {
    assert_eq!(
        sorted_object_names(backend, ""),
        [""; 0],
        "the backend must be empty"
    );
    objects_are_read_whole_and_in_ranges(backend);
    conditions_guard_writes_and_deletions(backend);
    the_trash_keeps_names_and_a_touch_prevents_deletion(backend);
    appends_happen_once_and_leave_no_gap(backend);
    listings_are_complete_and_batches_are_deleted(backend);
    assert_eq!(
        sorted_object_names(backend, ""),
        [""; 0],
        "all objects were deleted"
    );
}

fn sorted_object_names(backend: &dyn StoreBackend, prefix: &str) -> Vec<String> {
    let all = list_all(backend, prefix).expect(REQUIRED).into_iter();
    let mut names: Vec<String> = all.map(|info| info.name).collect();
    names.sort();
    names
}

fn put_and_stat(backend: &dyn StoreBackend, name: &str, text: &'static str) -> ObjectInfo {
    backend
        .put(name, text.into(), WriteCondition::Always)
        .expect(REQUIRED);
    stat_existing(backend, name)
}

fn stat_existing(backend: &dyn StoreBackend, name: &str) -> ObjectInfo {
    backend
        .stat(name)
        .expect(REQUIRED)
        .expect("the object exists")
}

fn delete_version(backend: &dyn StoreBackend, info: &ObjectInfo) -> bool {
    let only = [(info.name.clone(), Some(info.version.clone()))];
    backend.delete(&only).expect(REQUIRED) == [true]
}

fn objects_are_read_whole_and_in_ranges(backend: &dyn StoreBackend) {
    let name = "checks/a.b_c-d";
    assert_eq!(backend.stat(name).expect(REQUIRED), None);
    assert_eq!(backend.get(name).expect(REQUIRED), None);
    assert_eq!(backend.get_range(name, 0..9).expect(REQUIRED), None);
    assert_eq!(
        backend
            .touch(name)
            .expect_err("a conforming backend refuses this")
            .kind,
        BackendErrorKind::Missing
    );
    for text in ["", "0123456789"] {
        let info = put_and_stat(backend, name, text);
        assert_eq!(
            (&*info.name, info.size, info.trashed),
            (name, text.len() as u64, None)
        );
        let hour = Duration::from_secs(3600);
        assert!((wall_clock() - hour..wall_clock() + hour).contains(&info.modified));
        assert_eq!(
            backend.get(name).expect(REQUIRED),
            Some((info.clone(), text.into()))
        );
        assert_eq!(list_all(backend, "checks/").expect(REQUIRED), [info]);
        for (start, end) in [(0, 3), (4, 10), (8, 99), (10, 20), (50, 60)] {
            let part = &text[text.len().min(start)..text.len().min(end)];
            let read = backend
                .get_range(name, start as u64..end as u64)
                .expect(REQUIRED);
            assert_eq!(read, Some(part.into()), "{start}..{end} of {text:?}");
        }
    }
    assert!(delete_version(backend, &stat_existing(backend, name)));
}

fn conditions_guard_writes_and_deletions(backend: &dyn StoreBackend) {
    let name = "checks/guarded";
    let is_written = |text: &'static str, condition| match backend.put(name, text.into(), condition)
    {
        Err(err) if err.kind == BackendErrorKind::ConditionFailed => Ok(false),
        written => written.map(|()| true),
    };
    let texts = ["a", "b", "c", "d"];
    let won =
        map_on_threads(4, &texts, |text| is_written(text, WriteCondition::Absent)).expect(REQUIRED);
    assert_eq!(
        won.iter().filter(|won| **won).count(),
        1,
        "one creator wins"
    );
    let first = stat_existing(backend, name);
    let unchanged = || WriteCondition::Unchanged(first.version.clone());
    assert!(is_written("second", unchanged()).expect(REQUIRED));
    assert!(!is_written("third", unchanged()).expect(REQUIRED));
    assert!(!delete_version(backend, &first));
    let (second, text) = backend.get(name).expect(REQUIRED).expect(REQUIRED);
    assert_eq!(text, "second");
    assert!(delete_version(backend, &second) && !delete_version(backend, &second));
    assert!(!is_written("fourth", WriteCondition::Unchanged(second.version)).expect(REQUIRED));
}

fn the_trash_keeps_names_and_a_touch_prevents_deletion(backend: &dyn StoreBackend) {
    let name = &StoreObject::Chunk(Digest::of(b"trash")).name();
    let at = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    let first = put_and_stat(backend, name, "chunk");
    backend.touch(name).expect(REQUIRED);
    assert!(
        backend
            .trash(name, &first.version, at)
            .expect_err("a conforming backend refuses this")
            .is_outdated()
    );

    backend
        .trash(name, &stat_existing(backend, name).version, at)
        .expect(REQUIRED);
    let trashed = stat_existing(backend, name);
    assert_eq!(trashed.trashed, Some(at));
    assert!(trashed.modified >= first.modified);
    assert_eq!(
        backend.get(name).expect(REQUIRED),
        Some((trashed.clone(), "chunk".into()))
    );
    for prefix in ["", "chunks/", &name[..9]] {
        assert_eq!(
            list_all(backend, prefix).expect(REQUIRED),
            std::slice::from_ref(&trashed)
        );
    }
    assert_eq!(sorted_object_names(backend, "manifests/"), [""; 0]);

    backend.touch(name).expect(REQUIRED);
    assert!(!delete_version(backend, &trashed));
    let restored = stat_existing(backend, name);
    assert_eq!(restored.trashed, None);

    backend.trash(name, &restored.version, at).expect(REQUIRED);
    let trashed = stat_existing(backend, name);
    let again = put_and_stat(backend, name, "chunk");
    delete_version(backend, &trashed);
    assert_eq!(
        stat_existing(backend, name).trashed,
        None,
        "a write survives the trash"
    );
    assert!(delete_version(backend, &again));
    assert!(
        backend
            .trash(name, &again.version, at)
            .expect_err("a conforming backend refuses this")
            .is_outdated()
    );
}

fn appends_happen_once_and_leave_no_gap(backend: &dyn StoreBackend) {
    let name = "logs/checks/task/1.log";
    let log = Bytes::from(incompressible_bytes("log", 2 << 20));
    let append = |from: usize, to: usize| {
        let length = backend.append(name, from as u64, log.slice(from..to));
        length.expect(REQUIRED) as usize
    };
    assert_eq!(
        (append(5, 9), backend.stat(name).expect(REQUIRED)),
        (0, None)
    );
    assert_eq!((append(0, 0), stat_existing(backend, name).size), (0, 0));
    assert_eq!(
        [append(0, 9), append(0, 9), append(0, 4), append(20, 30)],
        [9; 4]
    );
    // An account's logs have parts of this size.
    let part = 768 << 10;
    assert_eq!([append(part, part + 9), append(part + 5, part + 9)], [9; 2]);
    assert_eq!([append(9, part), append(part + 5, part + 9)], [part; 2]);
    assert_eq!(
        backend
            .get_range(name, part as u64..1 << 30)
            .expect(REQUIRED)
            .expect(REQUIRED),
        ""
    );
    assert_eq!(
        [append(part, log.len()), append(9, part), append(0, 0)],
        [log.len(); 3]
    );

    let (info, bytes) = backend.get(name).expect(REQUIRED).expect(REQUIRED);
    assert!(bytes == log && info.size == log.len() as u64);
    assert_eq!(
        list_all(backend, "").expect(REQUIRED),
        std::slice::from_ref(&info)
    );
    let read = backend
        .get_range(name, 7..1 << 30)
        .expect(REQUIRED)
        .expect(REQUIRED);
    assert!(read == log.slice(7..));
    assert!(delete_version(backend, &info));
    assert_eq!(append(part + 5, part + 9), 0, "no part outlives its log");
}

fn listings_are_complete_and_batches_are_deleted(backend: &dyn StoreBackend) {
    let name = |number| format!("checks/many/{}/{number:03}", number / 100);
    let many: Vec<String> = (0..DELETE_BATCH + 2).map(name).collect();
    for_each_parallel(&many, |name| {
        backend.put(name, "x".into(), WriteCondition::Always)
    })
    .expect(REQUIRED);
    let beside = put_and_stat(backend, "checks/many-more", "x");
    assert_eq!(sorted_object_names(backend, "checks/many/"), many);
    assert_eq!(sorted_object_names(backend, "checks/none/"), [""; 0]);
    let mut folders = backend.folders("checks/many/").expect(REQUIRED);
    folders.sort();
    assert_eq!(folders, ["0", "1", "2"]);
    assert_eq!(backend.folders("checks/").expect(REQUIRED), ["many"]);
    assert_eq!(backend.folders("checks/none/").expect(REQUIRED), [""; 0]);
    let mut pages = 0;
    let list_result = backend.list("checks/", &mut |_| {
        pages += 1;
        assert!(
            delete_version(backend, &beside),
            "a visitor may call the backend"
        );
        ControlFlow::Break(())
    });
    assert_eq!((list_result.expect(REQUIRED), pages), ((), 1));

    let mut all: Vec<_> = many.into_iter().map(|name| (name, None)).collect();
    all.insert(3, (beside.name, None));
    let deleted = delete_all(backend, &all).expect(REQUIRED);
    let expected: Vec<bool> = (0..all.len()).map(|index| index != 3).collect();
    assert_eq!(deleted, expected);
}
