use super::*;

fn version(number: u32) -> ImageRef {
    decode_image(&format!("web {number} 0.0.{number}")).expect("an image")
}

fn order(slot: u32, operation: &str, row_operation: RowOperation) -> RowRequest {
    RowRequest {
        slot,
        mark: operation_mark(operation),
        if_match: None,
        row_operation,
    }
}

fn made(image: u32) -> RowOperation {
    RowOperation::Make {
        image: version(image),
        held: false,
    }
}

fn replace(image: u32) -> RowOperation {
    RowOperation::Replace {
        image: version(image),
    }
}

/// Machines with these numbers that run the model's image.
fn machines(numbers: &[u32]) -> BTreeMap<u32, MachineStatus> {
    let standing = MachineStatus {
        busy: false,
        runs: true,
        current: true,
    };
    numbers.iter().map(|number| (*number, standing)).collect()
}

fn noted(
    table: &InstanceTable,
    machines: &BTreeMap<u32, MachineStatus>,
    orders: &[RowRequest],
) -> InstanceTable {
    let mut draft = TableDraft::new(table.clone(), machines, false);
    for order in orders {
        assert_eq!(draft.record_operation(order), Ok(()), "{order:?}");
    }
    draft.table
}

#[test]
fn a_full_set_fits_its_tags_and_reads_as_it_was_written() {
    let mut table = InstanceTable {
        images: (0..9).map(version).collect(),
        leaving: BTreeSet::from([7, 65_000]),
        ..InstanceTable::default()
    };
    for slot in 0..UNIFORM_MAX {
        let cell = InstanceRow {
            number: (slot % 5 != 0).then_some(60_000 + slot),
            replaced: u8::try_from(slot % 256).expect("small"),
            out: slot % 2 == 0,
            way: [
                InstanceTransition::There,
                InstanceTransition::Starting,
                InstanceTransition::Upgrading,
            ][slot as usize % 3],
            mark: operation_mark(&format!("a{slot}")),
            made: operation_mark(&format!("b{slot}")),
        };
        table.cells.insert(slot, cell);
    }
    let mut tags = BTreeMap::new();
    table.write(&mut tags);
    assert_eq!(InstanceTable::read(&tags, &BTreeSet::new()), table);
    assert!(
        tags.len() <= 31 && tags.values().all(|text| text.len() <= TAG_MAX),
        "{}",
        tags.len()
    );
    // Tags are merged: what is no more is emptied.
    table.cells.retain(|slot, _| matches!(slot, 0 | 2));
    table.write(&mut tags);
    assert_eq!(InstanceTable::read(&tags, &BTreeSet::new()), table);
}

#[test]
fn vms_are_assigned_to_their_instances_and_keep_the_assignment() {
    let none = machines(&[]);
    let orders = [
        order(0, "a", made(1)),
        order(1, "b", made(1)),
        order(4, "c", made(1)),
    ];
    let mut table = noted(&InstanceTable::default(), &none, &orders);
    // One of three could be anybody's.
    table.reconcile(&machines(&[6]));
    assert!(table.cells.values().all(|cell| cell.number.is_none()));
    table.reconcile(&machines(&[3, 6, 7]));
    let numbers = |table: &InstanceTable| -> Vec<Option<u32>> {
        table.cells.values().map(|cell| cell.number).collect()
    };
    assert_eq!(numbers(&table), [Some(3), Some(6), Some(7)]);
    let there = machines(&[3, 6, 7]);
    let mut table = noted(
        &table,
        &there,
        &[order(1, "d", RowOperation::Delete), order(2, "e", made(1))],
    );
    table.reconcile(&machines(&[3, 6, 7, 8]));
    assert_eq!(numbers(&table), [Some(3), Some(8), Some(7)]);
    assert_eq!(table.leaving, BTreeSet::from([6]));
    let there = machines(&[3, 6, 7, 8]);
    let mut draft = TableDraft::new(table, &there, false);
    assert_eq!(draft.growth(), 0);
    assert_eq!(draft.record_operation(&order(9, "f", made(1))), Ok(()));
    assert_eq!(draft.growth(), 1, "one that leaves is nobody's");
    let there = machines(&[3, 6, 7, 8, 9]);
    let mut draft = TableDraft::new(draft.table, &there, false);
    assert_eq!(draft.record_operation(&order(10, "g", made(1))), Ok(()));
    assert_eq!(draft.growth(), 1, "the new machine is for the one before");
    let there = machines(&[3, 6, 7, 8, 9, 10, 11]);
    let draft = TableDraft {
        made: 1,
        ..TableDraft::new(draft.table, &there, false)
    };
    assert_eq!(draft.growth(), 0, "somebody else has made one more");
}

#[test]
fn a_repeated_operation_counts_once_and_a_stale_one_is_rejected() {
    let mut table = noted(
        &InstanceTable::default(),
        &machines(&[]),
        &[order(0, "make", made(1))],
    );
    let there = machines(&[0]);
    table.reconcile(&there);
    let before = instance_etag(0, &table.cells[&0]);
    let twice = [order(0, "new", replace(2)), order(0, "new", replace(2))];
    let mut table = noted(&table, &there, &twice);
    assert_eq!(table.cells[&0].replaced, 1);
    assert_eq!(table.cells[&0].way, InstanceTransition::Upgrading);
    let mut draft = TableDraft::new(table.clone(), &there, false);
    let late = RowRequest {
        if_match: Some(before),
        ..order(0, "late", RowOperation::Leave)
    };
    let now = instance_etag(0, &table.cells[&0]);
    assert_eq!(
        draft.record_operation(&late),
        Err(RowRejection::Changed(now))
    );
    assert!(matches!(
        draft.record_operation(&order(0, "other", made(2))),
        Err(RowRejection::Changed(_))
    ));
    assert_eq!(
        draft.record_operation(&order(5, "x", RowOperation::Join)),
        Err(RowRejection::Absent)
    );
    // It is there with the model's image: it has arrived.
    table.reconcile(&there);
    assert_eq!(table.cells[&0].way, InstanceTransition::There);
    let table = noted(&table, &there, &[order(0, "end", RowOperation::Delete)]);
    let mut draft = TableDraft::new(table, &there, false);
    assert_eq!(
        draft.record_operation(&order(0, "make", made(1))),
        Err(RowRejection::Ended)
    );
    assert_eq!(draft.record_operation(&order(0, "again", made(1))), Ok(()));
}

#[test]
fn the_model_changes_only_when_no_instance_is_still_upgrading_to_the_previous_one() {
    let orders = [order(0, "a", made(1)), order(1, "b", made(1))];
    let mut table = noted(&InstanceTable::default(), &machines(&[]), &orders);
    let mut there = machines(&[0, 1]);
    table.reconcile(&there);
    let mut draft = TableDraft::new(table, &there, false);
    assert_eq!(draft.record_operation(&order(0, "c", replace(2))), Ok(()));
    assert_eq!(
        draft.record_operation(&order(1, "d", replace(3))),
        Err(RowRejection::Busy),
        "one image a write"
    );
    let mut table = draft.table;
    let on_its_way = MachineStatus {
        busy: true,
        runs: true,
        current: false,
    };
    there.insert(0, on_its_way);
    table.reconcile(&there);
    let mut draft = TableDraft::new(table.clone(), &there, false);
    assert_eq!(
        draft.record_operation(&order(1, "d", replace(1))),
        Err(RowRejection::Busy)
    );
    assert_eq!(
        draft.record_operation(&order(0, "back", replace(1))),
        Ok(()),
        "its own way it may change"
    );
    // Told by somebody who died before Azure was: nobody has to wait for that.
    let idle = MachineStatus {
        busy: false,
        ..on_its_way
    };
    there.insert(0, idle);
    table.reconcile(&there);
    let mut draft = TableDraft::new(table, &there, false);
    assert_eq!(draft.record_operation(&order(1, "d", replace(1))), Ok(()));
    assert!(draft.table.images[0].is_same_version(&version(1)));
}

#[test]
fn a_broken_vm_with_the_right_image_is_started_after_a_reimage() {
    let mut table = noted(
        &InstanceTable::default(),
        &machines(&[]),
        &[order(0, "a", made(1))],
    );
    let mut there = machines(&[0]);
    table.reconcile(&there);
    let broken = MachineStatus {
        busy: false,
        runs: false,
        current: true,
    };
    there.insert(0, broken);
    let reimaged = RowOperation::Reimaged { image: version(1) };
    let mut table = noted(&table, &there, &[order(0, "b", reimaged)]);
    table.reconcile(&there);
    assert_eq!(table.cells[&0].way, InstanceTransition::Starting);
    table.reconcile(&machines(&[0]));
    assert_eq!(table.cells[&0].way, InstanceTransition::There);
}
