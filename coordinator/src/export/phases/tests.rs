use oast_ledger::state::ExportProgress;
use oast_model::ids::Seq;
use oast_model::time::Timestamp;
use oast_proto::v1;
use oast_proto::v1::change::What;
use prost::Message as _;

use super::queue::WAITING_BYTES;
use super::*;
use crate::api::OpenActivity;

fn export_at(position: u64) -> ExportState {
    ExportState {
        started: Seq::from_u64(1),
        started_at: Timestamp::from_millis(0),
        earlier: 0,
        progress: ExportProgress {
            changes: Seq::from_u64(position),
            ..ExportProgress::default()
        },
        pruned: 0,
    }
}

fn run_in(phase: &str) -> What {
    What::Run(v1::Run {
        id: "r-1".to_owned(),
        phase: phase.to_owned(),
        ..v1::Run::default()
    })
}

/// A queue of the export at position 1.
fn new_queue() -> PhaseQueue {
    let mut queue = PhaseQueue::default();
    assert_eq!(queue.follow(&export_at(1)), Some(Seq::from_u64(1)));
    queue
}

fn add(queue: &mut PhaseQueue, seq: u64, what: What, gap_until: Option<u64>) {
    let what = Some(what);
    let found = OpenActivity {
        changes: vec![v1::Change { seq, what }],
        ended: Vec::new(),
        gap_until: gap_until.map(Seq::from_u64),
    };
    assert!(queue.extend(found, Seq::from_u64(seq), Timestamp::from_millis(seq)));
}

/// The commands of the phases after a position, with None for a gap.
fn after(queue: &PhaseQueue, position: u64) -> Vec<Option<u64>> {
    let phases = queue.after(&export_at(position)).phases;
    let seqs = phases.iter().map(|phase| match phase {
        WaitingPhase::Change(bytes, _) => Some(v1::Change::decode(&bytes[..]).unwrap().seq),
        WaitingPhase::Gap => None,
    });
    seqs.collect()
}

#[test]
fn phases_outlast_the_change_feed_and_go_once_they_are_exported() {
    let mut queue = new_queue();
    for seq in 2..100_000 {
        let phase = if seq < 50 { "baking" } else { "testing" };
        add(&mut queue, seq, run_in(phase), None);
    }
    assert_eq!(after(&queue, 1), [Some(2), Some(50)]);
    assert_eq!(after(&queue, 2), [Some(50)]);
    queue.follow(&export_at(49));
    assert_eq!(after(&queue, 1), [Some(50)]);
    let batch = queue.after(&export_at(50));
    assert!(batch.has_changes && batch.changes == Seq::from_u64(99_999));
    assert!(!queue.after(&export_at(99_999)).has_changes);
}

#[test]
fn a_gap_counts_only_until_another_member_has_exported_past_it() {
    let mut queue = new_queue();
    add(&mut queue, 12, run_in("baking"), Some(10));
    assert_eq!(after(&queue, 9), [None, Some(12)]);
    assert_eq!(after(&queue, 10), [Some(12)]);
}

#[test]
fn a_fleet_that_is_created_again_is_a_new_phase() {
    let fleet = || {
        What::Fleet(v1::Fleet {
            name: "web".to_owned(),
            ..v1::Fleet::default()
        })
    };
    let mut queue = new_queue();
    add(&mut queue, 2, fleet(), None);
    add(&mut queue, 3, fleet(), None);
    add(&mut queue, 4, What::DeletedFleet("web".to_owned()), None);
    add(&mut queue, 5, fleet(), None);
    assert_eq!(after(&queue, 1), [Some(2), Some(4), Some(5)]);
}

#[test]
fn a_full_queue_collects_again_after_the_export() {
    let mut queue = new_queue();
    add(&mut queue, 2, run_in(&"x".repeat(WAITING_BYTES)), None);
    assert_eq!(queue.follow(&export_at(1)), None);
    assert_eq!(queue.follow(&export_at(2)), Some(Seq::from_u64(2)));
}

#[test]
fn a_new_export_gets_no_phase_of_a_forgotten_one() {
    let mut queue = new_queue();
    add(&mut queue, 2, run_in("baking"), None);
    let new = ExportState {
        started: Seq::from_u64(3),
        ..export_at(1)
    };
    assert!(queue.after(&new).phases.is_empty());
    queue.follow(&new);
    assert!(queue.after(&new).phases.is_empty());
}

#[test]
fn the_file_restores_the_queue_and_a_damaged_one_is_ignored() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join(FILE);
    assert_eq!(load_phase_queue(&file), PhaseQueue::default());
    let mut queue = new_queue();
    add(&mut queue, 12, run_in("baking"), Some(10));
    save_phase_queue(&file, &queue).unwrap();
    assert_eq!(load_phase_queue(&file), queue);
    let bytes = fs::read(&file).unwrap();
    fs::write(&file, &bytes[..bytes.len() / 2]).unwrap();
    assert_eq!(load_phase_queue(&file), PhaseQueue::default());
}
