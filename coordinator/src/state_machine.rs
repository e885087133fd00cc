//! Adapts the ledger to the replicated state machine trait.
//!
//! The log stores each command as its kind plus a MessagePack-encoded [`CommandRequest`]. This module only
//! translates; the ledger makes all decisions.

use std::ops::Deref;

use bytes::Bytes;
use oast_ledger::state::{
    AppliedCommand, Command, CommandRejection, CommandReply, CommandRequest, HistoryRecord, Ledger,
    RetainedKind, TouchedRecords, VERSION,
};
use oast_model::codec::{self, DecodeError, Packed as _};
use oast_model::ids::Seq;
use oast_model::names::{FleetName, TeamName};
use oast_model::resource::ResourceKind;
use oast_model::time::Timestamp;
use oast_replication::consensus::machine::{
    CommandPosition, EncodedCommand, StateChanges, StateLoadError, StateMachine, StateRecord,
    StateView, UndecodableCommand,
};
use oast_replication::consensus::transport::grpc::ReplyCodec;
use serde::{Deserialize, Serialize};

use crate::state_machine::change_feed::ChangeFeed;

/// The replicated state machine, which wraps the ledger.
#[derive(Debug)]
pub struct LedgerMachine {
    ledger: Ledger,
    feed: ChangeFeed,
}

impl LedgerMachine {
    /// The current ledger.
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// See [`StateView::digest`].
    pub fn digest(&self) -> [u8; 32] {
        ledger_digest(&self.ledger)
    }

    /// Starts a new epoch; see [`Ledger::begin_epoch`].
    pub(crate) fn begin_epoch(&mut self, epoch: u64, state_ms: u64) {
        self.ledger
            .begin_epoch(epoch, Timestamp::from_millis(state_ms));
    }

    /// Moves a restored farm's store; see [`Ledger::relocate_store`].
    pub(crate) fn relocate_store(
        &mut self,
        url: Option<String>,
        identity: oast_ledger::state::StoreIdentity,
    ) {
        self.ledger.relocate_store(url, identity);
    }
}

/// The ledger at one position, with its recent changes. Shared with every reader.
#[derive(Clone, Debug)]
pub struct LedgerView {
    ledger: Ledger,
    feed: ChangeFeed,
}

impl LedgerView {
    /// The newest changes.
    pub fn feed(&self) -> &ChangeFeed {
        &self.feed
    }
}

impl Deref for LedgerView {
    type Target = Ledger;

    fn deref(&self) -> &Ledger {
        &self.ledger
    }
}

impl StateView for LedgerView {
    fn records(&self) -> Box<dyn Iterator<Item = StateRecord> + '_> {
        Box::new(self.ledger.records())
    }

    fn digest(&self) -> [u8; 32] {
        ledger_digest(&self.ledger)
    }
}

fn ledger_digest(ledger: &Ledger) -> [u8; 32] {
    let mut digest = [0; 32];
    digest[..16].copy_from_slice(&ledger.digest().to_bytes());
    digest
}

/// A record of finished work, as stored in the history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedRecord {
    /// The sequence number at which it was archived.
    pub seq: Seq,
    /// `r` for a run, `o` for a rollout.
    pub kind: u8,
    /// The sequence in its id.
    pub id: Seq,
    /// The encoded record.
    pub bytes: Vec<u8>,
}

/// The MessagePack encoding of the last field's name.
const LAST: &[u8] = b"\xa5bytes";
/// An empty list in MessagePack.
const EMPTY: u8 = 0x90;

impl ArchivedRecord {
    /// Produces the same output as [`codec::encode`], which writes `bytes` as a list of numbers.
    /// The history has always used that encoding.
    #[must_use]
    pub fn pack(&self) -> Vec<u8> {
        let mut packed = codec::encode(&ArchivedRecord {
            bytes: Vec::new(),
            ..*self
        });
        packed.pop();
        packed.reserve(5 + self.bytes.len() * 9 / 8);
        let length = u32::try_from(self.bytes.len()).expect("records are far smaller");
        match length.to_be_bytes() {
            [0, 0, 0, few] if few < 16 => packed.push(EMPTY | few),
            [0, 0, high, low] => packed.extend([0xdc, high, low]),
            long => {
                packed.push(0xdd);
                packed.extend(long);
            }
        }
        for byte in &self.bytes {
            if *byte > 0x7f {
                packed.push(0xcc);
            }
            packed.push(*byte);
        }
        packed
    }

    /// Decodes a history record.
    ///
    /// # Errors
    /// The bytes are not a valid record.
    pub fn unpack(record: &[u8]) -> Result<ArchivedRecord, DecodeError> {
        let Some((head, bytes)) = split_record(record) else {
            return codec::decode(record);
        };
        let archived: ArchivedRecord = codec::decode(&head)?;
        Ok(ArchivedRecord { bytes, ..archived })
    }
}

/// Splits a record into a head with an empty list, and the list's bytes. None if it is encoded
/// differently.
fn split_record(record: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let mut names = record.windows(LAST.len());
    let at = names.position(|name| name == LAST)? + LAST.len();
    let (length, mut left) = match &record[at..] {
        [few @ EMPTY..=0x9f, left @ ..] => (u32::from(few - EMPTY), left),
        [0xdc, high, low, left @ ..] => (u32::from_be_bytes([0, 0, *high, *low]), left),
        [0xdd, a, b, c, d, left @ ..] => (u32::from_be_bytes([*a, *b, *c, *d]), left),
        _ => return None,
    };
    let length = length as usize;
    let mut bytes = Vec::with_capacity(length.min(left.len()));
    while let [first, more @ ..] = left {
        let (byte, more) = match (*first, more) {
            (0xcc, [byte, more @ ..]) => (*byte, more),
            (byte @ ..=0x7f, more) => (byte, more),
            _ => return None,
        };
        bytes.push(byte);
        left = more;
    }
    let mut head = record[..at].to_vec();
    head.push(EMPTY);
    (bytes.len() == length).then_some((head, bytes))
}

impl From<HistoryRecord> for ArchivedRecord {
    fn from(record: HistoryRecord) -> ArchivedRecord {
        let HistoryRecord {
            seq,
            kind,
            id,
            bytes,
        } = record;
        ArchivedRecord {
            seq,
            kind,
            id,
            bytes,
        }
    }
}

impl StateMachine for LedgerMachine {
    type Command = CommandRequest;
    type Answer = AppliedCommand;
    type View = LedgerView;

    fn encode(command: &CommandRequest) -> EncodedCommand {
        EncodedCommand {
            kind: command.command.kind(),
            body: command.pack().into(),
        }
    }

    fn decode(kind: u32, body: &Bytes) -> Result<CommandRequest, UndecodableCommand> {
        if kind == 0 || kind > Command::LAST_KIND {
            let problem = format!("only kinds up to {} are supported", Command::LAST_KIND);
            return Err(UndecodableCommand { kind, problem });
        }
        let request = CommandRequest::unpack(body).map_err(|err| UndecodableCommand {
            kind,
            problem: oast_replication::consensus::format_error_chain(&err),
        })?;
        if request.command.kind() != kind {
            let problem = format!("its body is of kind {}", request.command.kind());
            return Err(UndecodableCommand { kind, problem });
        }
        if let Command::RaiseVersion { to } = request.command
            && to > VERSION
        {
            let problem = format!(
                "it raises the cluster version to {to}, but only versions up to {VERSION} are \
                 supported"
            );
            return Err(UndecodableCommand { kind, problem });
        }
        Ok(request)
    }

    fn apply(&mut self, at: CommandPosition, command: CommandRequest) -> AppliedCommand {
        let doomed = doomed_fleet(&self.ledger, &command.command);
        let now = Timestamp::from_millis(at.now_ms);
        let applied = self.ledger.apply(now, command);
        self.feed.record_command(&self.ledger, &applied, doomed);
        applied
    }

    fn take_changes(&mut self) -> StateChanges {
        let changes = self.ledger.drain();
        StateChanges {
            records: changes
                .records
                .into_iter()
                .map(|change| (change.key, change.value))
                .collect(),
            history: changes
                .history
                .into_iter()
                .map(|record| ArchivedRecord::from(record).pack())
                .collect(),
            pruned: changes.pruned,
            digest: Some(ledger_digest(&self.ledger)),
        }
    }

    fn view(&self) -> LedgerView {
        LedgerView {
            ledger: self.ledger.clone(),
            feed: self.feed.clone(),
        }
    }

    fn load(
        records: &mut dyn Iterator<Item = Result<StateRecord, String>>,
    ) -> Result<LedgerMachine, StateLoadError> {
        let mut ledger = Ledger::for_loading();
        let mut any = false;
        for record in records {
            let (key, value) = record.map_err(|problem| StateLoadError { problem })?;
            ledger.load(&key, &value).map_err(|err| StateLoadError {
                problem: oast_replication::consensus::format_error_chain(&err),
            })?;
            any = true;
        }
        if !any {
            ledger = Ledger::new();
        } else if !ledger.has_farm() {
            let problem = "the farm's own record is missing".to_owned();
            return Err(StateLoadError { problem });
        }
        ledger.finish_loading();
        let feed = ChangeFeed::new(ledger.seq());
        Ok(LedgerMachine { ledger, feed })
    }
}

/// The fleet that a command would delete, looked up before it is gone.
fn doomed_fleet(ledger: &Ledger, command: &Command) -> Option<(FleetName, TeamName)> {
    let name = match command {
        Command::DeleteResource {
            kind: ResourceKind::Fleet,
            name,
        }
        | Command::ReleaseName {
            kind: RetainedKind::Fleet,
            name,
            ..
        } => name.as_str(),
        Command::Report { token, .. } => {
            let task = ledger.tasks().get(&ledger.leases().get(token)?.task)?;
            let order = task.kind.batch().filter(|order| order.is_teardown())?;
            order.fleet.as_str()
        }
        _ => return None,
    };
    let fleet = ledger.fleets().get(name)?;
    Some((fleet.spec.name.clone(), fleet.spec.team.clone()))
}

impl ReplyCodec for LedgerMachine {
    fn encode_answer(answer: &AppliedCommand) -> Vec<u8> {
        // Each member learns the touched records by applying the command itself.
        codec::encode(&(answer.seq, &answer.result))
    }

    fn decode_answer(bytes: &[u8]) -> Result<AppliedCommand, String> {
        let (seq, result) = codec::decode::<(Seq, Result<CommandReply, CommandRejection>)>(bytes)
            .map_err(|err| oast_replication::consensus::format_error_chain(&err))?;
        Ok(AppliedCommand {
            seq,
            result,
            touched: TouchedRecords::default(),
        })
    }
}

pub mod change_feed;
#[cfg(test)]
mod tests;
