//! Audit records, and the check that they are authentic, complete and in order.
//!
//! ```text
//! 1 <-digest- 2 <-digest- 3 <-digest- 4: signature over 3 <-digest- 5
//! ```
//!
//! An attacker who changes or removes a record must rewrite all later ones and cannot forge the
//! next signature. An earlier export reveals a truncated chain. If the farm pruned the oldest
//! records, a later record documents that.

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::digest::Digest;
use crate::names::TeamName;
use crate::pipeline::is_default;
use crate::time::Timestamp;

/// An action that was performed or denied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    /// The time of the action.
    pub at: Timestamp,
    /// The actor.
    pub who: String,
    /// The token's name, if it differs from the actor's.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub token: String,
    /// A short description of the action.
    pub what: String,
    /// The object of the action.
    pub object: String,
    /// The team that owns the object; None for farm-wide objects.
    pub team: Option<TeamName>,
    /// The reason given, if any.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Why the action was denied; empty if it succeeded.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub refused: String,
    /// Number of repeats within a short time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub again: u32,
    /// Counts from 1. Only a restore leaves a gap.
    #[serde(default, skip_serializing_if = "is_default")]
    pub number: u64,
    /// Digest of the previous record; None for the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<Digest>,
    /// The farm's signature over all records before it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub seal: String,
    /// For a pruning record, the last record pruned; otherwise 0.
    #[serde(default, skip_serializing_if = "is_default")]
    pub removed: u64,
    /// For the first record after a restore, the number of the last one that was restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follows: Option<u64>,
}

impl AuditRecord {
    /// The number of the previous record; 0 for the first.
    pub fn previous_number(&self) -> u64 {
        self.follows
            .unwrap_or_else(|| self.number.saturating_sub(1))
    }

    /// The digest that the next record stores as `before`.
    pub fn digest(&self) -> Digest {
        Digest::of(&codec::encode(self))
    }
}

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
    /// The number of the record before the first; 0 if there was none.
    pub before_first: u64,
    /// How many records were verified.
    pub count: u64,
    /// The last record's number; 0 before the first.
    pub last: u64,
    /// The last record's digest.
    pub digest: Option<Digest>,
    /// The newest record that a signature covers; 0: none.
    pub signed: u64,
    /// How many records follow that one.
    pub unsigned: u64,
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
            self.before_first = record.previous_number();
        } else if record.previous_number() != self.last || record.number <= self.last {
            return Err(BrokenChain::Gap {
                last: self.last,
                found: record.number,
            });
        } else if record.before != self.digest {
            return Err(BrokenChain::Changed(self.last));
        }
        if let Some(seal) = seal {
            if seal.record != record.previous_number() || Some(seal.digest) != record.before {
                return Err(BrokenChain::Seal(record.number));
            }
            self.signed = seal.record;
            self.unsigned = 0;
        }
        self.last = record.number;
        self.count += 1;
        self.unsigned += 1;
        self.digest = Some(record.digest());
        self.removed = self.removed.max(record.removed);
        Ok(())
    }

    /// Whether all records before the first one were pruned by the farm itself.
    pub fn is_complete(&self) -> bool {
        self.before_first <= self.removed
    }
}
