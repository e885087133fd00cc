//! Verifies that audit records are authentic, complete and in order.
//!
//! ```text
//! 1 <-digest- 2 <-digest- 3 <-digest- 4: signature over 3 <-digest- 5
//! ```
//!
//! An attacker who changes or removes a record must rewrite all later ones and cannot forge the
//! next signature. An earlier export reveals a truncated chain. If the farm pruned the oldest
//! records, a later record documents that.

use oast_model::digest::Digest;
use serde::{Deserialize, Serialize};

use super::AuditRecord;

/// The signed statement, encoded as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SealPayload {
    /// The farm's name.
    pub farm: String,
    /// The newest record that the signature covers.
    pub record: u64,
    /// That record's digest.
    pub digest: Digest,
}

/// Verifies records in order, starting with the oldest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChainVerifier {
    /// The first record's number.
    pub first: u64,
    /// The last record's number; 0 before the first.
    pub last: u64,
    /// The last record's digest.
    pub digest: Option<Digest>,
    /// The newest record that a signature covers; 0: none.
    pub signed: u64,
    /// The last record that the farm reports as pruned; 0 for none.
    pub removed: u64,
}

/// Why a chain is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BrokenChain {
    /// Records are missing or out of order.
    #[error("record {found} follows {last}: records are missing or out of order")]
    Gap {
        /// The last record before the gap.
        last: u64,
        /// The record found next.
        found: u64,
    },
    /// A record was modified.
    #[error("record {0} or the one after it was changed")]
    Changed(u64),
    /// A signature does not match the chain.
    #[error("the signature in record {0} does not match the records before it")]
    Seal(u64),
}

impl ChainVerifier {
    /// Verifies the next record. `seal` is the verified payload of its signature, if it has one.
    ///
    /// # Errors
    /// [`BrokenChain`].
    pub fn follow(
        &mut self,
        record: &AuditRecord,
        seal: Option<&SealPayload>,
    ) -> Result<(), BrokenChain> {
        if self.last == 0 {
            self.first = record.number;
        } else if record.number != self.last + 1 {
            return Err(BrokenChain::Gap {
                last: self.last,
                found: record.number,
            });
        } else if record.before != self.digest {
            return Err(BrokenChain::Changed(self.last));
        }
        if let Some(seal) = seal {
            if seal.record + 1 != record.number || Some(seal.digest) != record.before {
                return Err(BrokenChain::Seal(record.number));
            }
            self.signed = seal.record;
        }
        self.last = record.number;
        self.digest = Some(record.digest());
        self.removed = self.removed.max(record.removed);
        Ok(())
    }

    /// Whether all records before the first one were pruned by the farm itself.
    pub fn is_complete(&self) -> bool {
        self.first <= self.removed + 1
    }
}

#[cfg(test)]
mod tests {
    use oast_model::principal::Principal;
    use oast_model::time::Timestamp;

    use super::*;
    use crate::state::{Command, CommandRejection, CommandRequest, HistoryRecord, Ledger};

    fn written() -> Vec<AuditRecord> {
        let drained = ledger().drain().history;
        read(&drained)
    }

    fn read(drained: &[HistoryRecord]) -> Vec<AuditRecord> {
        let records = drained.iter();
        let records =
            records.map(|record| oast_model::codec::decode(&record.bytes).expect("a record"));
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
}
