//! The chain of the records that the ledger writes.

use oast_model::audit::{AuditRecord, BrokenChain, ChainVerifier, SealPayload};
use oast_model::principal::Principal;
use oast_model::time::Timestamp;

use crate::state::{Command, CommandRejection, CommandRequest, HistoryRecord, Ledger};

fn written() -> Vec<AuditRecord> {
    let drained = ledger().drain().history;
    read(&drained)
}

fn read(drained: &[HistoryRecord]) -> Vec<AuditRecord> {
    let records = drained.iter();
    let records = records.map(|record| oast_model::codec::decode(&record.bytes).expect("a record"));
    records.collect()
}

fn ledger() -> Ledger {
    let mut ledger = Ledger::new();
    let mut ask = |command| {
        let request = CommandRequest {
            principal: Principal::farm(),
            request_id: None,
            command,
        };
        let applied = ledger.apply(Timestamp::from_millis(1), request);
        applied.result.expect("taken");
    };
    ask(Command::InitFarm {
        name: "test".into(),
        admin: "h".into(),
        worker: "w".into(),
    });
    ask(Command::RaiseVersion { to: 3 });
    let records = ["a", "b", "c"].map(|who| AuditRecord {
        who: who.into(),
        ..AuditRecord::default()
    });
    ask(Command::NoteAudit {
        records: records.into(),
    });
    ask(Command::SealAudit {
        number: 3,
        seal: "signed".into(),
    });
    ledger
}

fn judge(records: &[AuditRecord]) -> Result<ChainVerifier, BrokenChain> {
    let mut chain = ChainVerifier::default();
    for record in records {
        // As if the key had said so.
        let seal = (!record.seal.is_empty()).then(|| SealPayload {
            farm: "test".into(),
            record: 3,
            digest: written()[2].digest(),
        });
        chain.follow(record, seal.as_ref())?;
    }
    Ok(chain)
}

#[test]
fn a_changed_removed_or_moved_record_breaks_the_chain() {
    let good = written();
    let chain = judge(&good).expect("as it was written");
    assert_eq!((chain.first, chain.last, chain.signed), (1, 4, 3));
    assert!(chain.is_complete());
    let later = judge(&good[1..]).expect("each fits the one before");
    assert!(!later.is_complete(), "nobody says why the oldest is gone");

    let mut changed = good.clone();
    changed[1].who = "nobody".into();
    assert_eq!(judge(&changed), Err(BrokenChain::Changed(2)));
    let mut missing = good.clone();
    missing.remove(1);
    assert_eq!(judge(&missing), Err(BrokenChain::Gap { last: 1, found: 3 }));
    // Rewritten from the second record on, as somebody would who has the state but not the key.
    let mut rewritten = good;
    rewritten[1].who = "nobody".into();
    for place in 2..rewritten.len() {
        rewritten[place].before = Some(rewritten[place - 1].digest());
    }
    assert_eq!(judge(&rewritten), Err(BrokenChain::Seal(4)));
}

#[test]
fn the_oldest_records_go_once_they_are_signed_and_the_log_says_so() {
    let mut ledger = ledger();
    let mut all = ledger.drain().history;
    let mut trim = |records: Vec<u64>, last| {
        let request = CommandRequest {
            principal: Principal::farm(),
            request_id: None,
            command: Command::TrimAudit { records, last },
        };
        ledger.apply(Timestamp::from_millis(2), request).result
    };
    let is_refused = |answer| matches!(answer, Err(CommandRejection::WrongState(_)));
    assert!(is_refused(trim(vec![2], 2)), "the first one is older");
    assert!(is_refused(trim(vec![1, 2, 3, 4], 4)), "4 is not signed");
    trim(vec![1, 2], 2).expect("signed and the oldest");
    assert!(is_refused(trim(vec![1], 1)), "they are gone");
    let changes = ledger.drain();
    assert_eq!(changes.pruned, [1, 2]);
    all.extend(changes.history);
    let kept = judge(&read(&all)[2..]).expect("as it was written");
    assert_eq!((kept.first, kept.last, kept.removed), (3, 5, 2));
    assert!(kept.is_complete());
}

#[test]
fn after_a_restore_the_chain_skips_the_lost_numbers_and_is_pruned_across_them() {
    let mut ledger = ledger();
    ledger.begin_epoch(7, Timestamp::from_millis(1));
    let records = vec![AuditRecord::default(); 2];
    let seal = "signed".to_owned();
    for command in [
        Command::NoteAudit { records },
        Command::SealAudit { number: 7002, seal },
        Command::TrimAudit {
            records: vec![1, 2, 3, 4, 5],
            last: 7001,
        },
    ] {
        let request = CommandRequest {
            principal: Principal::farm(),
            request_id: None,
            command,
        };
        ledger
            .apply(Timestamp::from_millis(2), request)
            .result
            .expect("taken");
    }
    let mut all = read(&ledger.drain().history);
    all.truncate(6);
    let numbers: Vec<u64> = all.iter().map(|record| record.number).collect();
    assert_eq!(numbers, [1, 2, 3, 4, 7001, 7002]);
    assert!(ledger.audit_numbers_after(0).take(6).eq(numbers));
    // A reader may have stopped at a lost record.
    assert_eq!(ledger.audit_numbers_after(9).next(), Some(7001));
    let chain = judge(&all).expect("as it was written");
    assert_eq!(
        (chain.count, chain.unsigned, chain.is_complete()),
        (6, 3, true)
    );
    all.remove(3);
    assert_eq!(
        judge(&all),
        Err(BrokenChain::Gap {
            last: 3,
            found: 7001
        })
    );
}
