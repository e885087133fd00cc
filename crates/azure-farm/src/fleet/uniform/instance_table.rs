//! The instance table in a uniform scale set's tags: each instance's Azure id and last operation.
//! All decisions about these instances are made here, without I/O.
//!
//! ```text
//! oast-images    the images that VMs may have, starting with the model's
//! oast-leaving   Azure ids of the VMs to delete
//! oast-cells-N   cells of instances 21 N to 21 N + 20, twelve characters each
//! ```
//!
//! A set has 50 tags of 256 characters, which leaves room for 600 instances.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use oast_model::cleanup::route_of_copy;
use oast_model::resource::check::UNIFORM_MAX;
use oast_worker::fleets::provider::ImageRef;

use super::super::record::{join_words, split_tag_words};

const IMAGES: &str = "oast-images";
const LEAVING: &str = "oast-leaving";
const CELLS: &str = "oast-cells-";

/// The longest value that a tag can have.
const TAG_MAX: usize = 256;
/// Size of one cell. It encodes to twelve characters, so a tag holds 21 cells.
const CELL_BYTES: usize = 9;
const CELLS_IN_TAG: u32 = 21;
/// Bits in a mark. Two operations on one instance collide once in four million.
const MARK_BITS: u32 = 22;
const MARK_MASK: u32 = (1 << MARK_BITS) - 1;
/// Azure's instance numbers increase with each new VM, so this limits how many VMs a set can create
/// in its lifetime.
pub(super) const NUMBER_BITS: u32 = 16;

/// An operation's mark.
pub(super) fn operation_mark(operation: &str) -> u32 {
    let hash = blake3::hash(operation.as_bytes());
    let [a, b, c, d, ..] = *hash.as_bytes();
    u32::from_le_bytes([a, b, c, d]) & MARK_MASK
}

/// The pending transition of an instance's VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InstanceTransition {
    /// The VM is in its desired state.
    There,
    /// The instance is restarting.
    Starting,
    /// The VM is being upgraded to the set's model.
    Upgrading,
}

/// One instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct InstanceRow {
    /// Azure's number for its VM; none while the VM is being created.
    pub(super) number: Option<u32>,
    /// How many times its disk was replaced. It wraps, because a batch recognizes its own
    /// replacement by the change.
    pub(super) replaced: u8,
    /// Whether it should be out of rotation.
    pub(super) out: bool,
    pub(super) way: InstanceTransition,
    /// Mark of the last operation on it.
    pub(super) mark: u32,
    /// Mark of the operation that created it.
    pub(super) made: u32,
}

impl InstanceRow {
    fn write(&self) -> [u8; CELL_BYTES] {
        let way = match self.way {
            InstanceTransition::There => 0,
            InstanceTransition::Starting => 1,
            InstanceTransition::Upgrading => 2,
        };
        // Zero means "no cell" and "no number".
        let fields = [
            (1, 1),
            (1, u32::from(self.out)),
            (2, way),
            (NUMBER_BITS, self.number.map_or(0, |number| number + 1)),
            (8, u32::from(self.replaced)),
            (MARK_BITS, self.mark),
            (MARK_BITS, self.made),
        ];
        let packed = fields.iter().fold(0_u128, |all, (bits, value)| {
            all << bits | u128::from(*value)
        });
        let mut bytes = [0; CELL_BYTES];
        bytes.copy_from_slice(&packed.to_be_bytes()[16 - CELL_BYTES..]);
        bytes
    }

    fn read(bytes: &[u8]) -> Option<InstanceRow> {
        let mut packed = bytes
            .iter()
            .fold(0_u128, |all, byte| all << 8 | u128::from(*byte));
        let mut take = |bits: u32| {
            let value = u32::try_from(packed & ((1 << bits) - 1)).unwrap_or_default();
            packed >>= bits;
            value
        };
        let (creation_mark, mark) = (take(MARK_BITS), take(MARK_BITS));
        let replaced = u8::try_from(take(8)).unwrap_or(u8::MAX);
        let number = take(NUMBER_BITS).checked_sub(1);
        let way = match take(2) {
            0 => InstanceTransition::There,
            1 => InstanceTransition::Starting,
            _ => InstanceTransition::Upgrading,
        };
        let out = take(1) == 1;
        (take(1) == 1).then_some(InstanceRow {
            number,
            replaced,
            out,
            way,
            mark,
            made: creation_mark,
        })
    }
}

/// The state of a VM that decisions depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MachineStatus {
    /// Azure has an operation in progress on the VM.
    pub(super) busy: bool,
    /// The VM is running.
    pub(super) runs: bool,
    /// It has the image of the set's model.
    pub(super) current: bool,
}

/// An operation on an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RowOperation {
    /// Creates the instance, out of rotation if `held`.
    Make { image: ImageRef, held: bool },
    /// Upgrades it to another image.
    Replace { image: ImageRef },
    /// A new disk from the image that it already has was requested.
    Reimaged { image: ImageRef },
    /// A restart was requested.
    Restarted,
    /// Takes it out of rotation.
    Leave,
    /// Puts it into rotation.
    Join,
    /// Deletes it.
    Delete,
}

/// An operation with its owner and the state that it was based on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RowRequest {
    pub(super) slot: u32,
    pub(super) mark: u32,
    pub(super) if_match: Option<String>,
    pub(super) row_operation: RowOperation,
}

/// Why an operation is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RowRejection {
    /// There is no such instance.
    Absent,
    /// The instance already exists, or has changed since it was observed. Holds its current etag.
    Changed(String),
    /// This operation created the instance, which has since been deleted.
    Ended,
    /// VMs are being upgraded to another image, or this instance is still being created.
    Busy,
    /// The set cannot hold that many instances.
    Full,
}

/// The instance table stored in a set's tags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct InstanceTable {
    /// Keyed by the instance's id within its set.
    pub(super) cells: BTreeMap<u32, InstanceRow>,
    /// The images that VMs may run, starting with the model's.
    pub(super) images: Vec<ImageRef>,
    /// Numbers of the VMs to delete.
    pub(super) leaving: BTreeSet<u32>,
    /// Deleted instances, each with the operation that created it.
    pub(super) ended: BTreeSet<String>,
}

/// Changes with each operation on an instance.
pub(super) fn instance_etag(slot: u32, cell: &InstanceRow) -> String {
    format!("{slot}.{}", cell.mark)
}

impl InstanceTable {
    /// Parses the table. `ended_instances` comes from the set's record.
    pub(super) fn read(
        tags: &BTreeMap<String, String>,
        ended_instances: &BTreeSet<String>,
    ) -> InstanceTable {
        let text = |name: &str| tags.get(name).map(String::as_str).unwrap_or_default();
        let mut cells = BTreeMap::new();
        for first in (0..UNIFORM_MAX).step_by(CELLS_IN_TAG as usize) {
            let bytes = URL_SAFE_NO_PAD
                .decode(text(&tag_name_for_slot(first)))
                .unwrap_or_default();
            let slot_bytes = (first..).zip(bytes.chunks(CELL_BYTES));
            cells.extend(
                slot_bytes.filter_map(|(slot, bytes)| Some((slot, InstanceRow::read(bytes)?))),
            );
        }
        InstanceTable {
            cells,
            images: text(IMAGES).split(';').filter_map(decode_image).collect(),
            leaving: split_tag_words(text(LEAVING))
                .filter_map(|number| number.parse().ok())
                .collect(),
            ended: ended_instances.clone(),
        }
    }

    /// Writes the table into `tags`. Tags that are no longer needed are emptied rather than
    /// removed, because tag updates are merged.
    pub(super) fn write(&self, tags: &mut BTreeMap<String, String>) {
        let images = self.images.iter().map(encode_image);
        let mut image_list = String::new();
        for image in images {
            if image_list.len() + 1 + image.len() > TAG_MAX {
                break;
            }
            if !image_list.is_empty() {
                image_list.push(';');
            }
            image_list.push_str(&image);
        }
        tags.insert(IMAGES.to_owned(), image_list);
        let leaving: Vec<String> = self.leaving.iter().map(u32::to_string).collect();
        tags.insert(LEAVING.to_owned(), join_words(leaving.iter()));
        for first in (0..UNIFORM_MAX).step_by(CELLS_IN_TAG as usize) {
            let last = self.cells.range(first..first + CELLS_IN_TAG).next_back();
            let cells = last.map_or(first..first, |(last, _)| first..*last + 1);
            let bytes: Vec<u8> = cells
                .flat_map(|slot| {
                    self.cells
                        .get(&slot)
                        .map_or([0; CELL_BYTES], InstanceRow::write)
                })
                .collect();
            let name = tag_name_for_slot(first);
            if !bytes.is_empty() || tags.contains_key(&name) {
                tags.insert(name, URL_SAFE_NO_PAD.encode(bytes));
            }
        }
    }

    /// Reconciles the table with the existing VMs: assigns VMs to instances and completes finished
    /// transitions.
    pub(super) fn reconcile(&mut self, machines: &BTreeMap<u32, MachineStatus>) {
        self.leaving.retain(|number| machines.contains_key(number));
        let used_numbers: BTreeSet<u32> =
            self.cells.values().filter_map(|cell| cell.number).collect();
        let free = |number: &&u32| !used_numbers.contains(number) && !self.leaving.contains(number);
        let free: Vec<u32> = machines.keys().filter(free).copied().collect();
        let waiting = self.cells.values_mut().filter(|cell| cell.number.is_none());
        let waiting: Vec<&mut InstanceRow> = waiting.collect();
        // All or none: while only some are seen, the next poll could match them differently.
        if free.len() >= waiting.len() {
            for (cell, number) in waiting.into_iter().zip(free) {
                cell.number = Some(number);
            }
        }
        for cell in self.cells.values_mut() {
            let standing = cell.number.and_then(|number| machines.get(&number));
            let Some(standing) = standing.filter(|standing| standing.runs && !standing.busy) else {
                continue;
            };
            if cell.way == InstanceTransition::Starting
                || cell.way == InstanceTransition::Upgrading && standing.current
            {
                cell.way = InstanceTransition::There;
            }
        }
    }
}

/// The pending next version of the table.
#[derive(Debug)]
pub(super) struct TableDraft<'m> {
    pub(super) table: InstanceTable,
    machines: &'m BTreeMap<u32, MachineStatus>,
    /// Azure is creating VMs.
    making: bool,
    /// An operation in this draft depends on the current model.
    fixed: bool,
    /// Number of instances that this draft adds.
    made: usize,
}

impl<'m> TableDraft<'m> {
    pub(super) fn new(
        table: InstanceTable,
        machines: &'m BTreeMap<u32, MachineStatus>,
        making: bool,
    ) -> TableDraft<'m> {
        TableDraft {
            table,
            machines,
            making,
            fixed: false,
            made: 0,
        }
    }

    fn is_alive(&self, cell: &InstanceRow) -> bool {
        let there = |number| self.machines.contains_key(&number);
        cell.number.is_none_or(there)
    }

    /// How many more VMs Azure must create, after using unclaimed ones.
    pub(super) fn growth(&self) -> u32 {
        let table = &self.table;
        let used_numbers: BTreeSet<u32> = table
            .cells
            .values()
            .filter_map(|cell| cell.number)
            .collect();
        let is_spare =
            |number: &&u32| !used_numbers.contains(number) && !table.leaving.contains(number);
        let spare = self.machines.keys().filter(is_spare).count();
        // VMs that are being created are not spare, whether or not they are visible yet.
        let waiting = table.cells.values().filter(|cell| cell.number.is_none());
        let waiting = waiting.count().saturating_sub(self.made);
        let growth = self.made.saturating_sub(spare.saturating_sub(waiting));
        u32::try_from(growth).unwrap_or(u32::MAX)
    }

    /// Records an operation before it is executed. Idempotent.
    pub(super) fn record_operation(&mut self, order: &RowRequest) -> Result<(), RowRejection> {
        let slot = order.slot;
        if let RowOperation::Make { image, held } = &order.row_operation {
            return self.add_instance(order, image, *held);
        }
        let alive = self
            .table
            .cells
            .get(&slot)
            .filter(|cell| self.is_alive(cell));
        let Some(mut cell) = alive.copied() else {
            self.table.cells.remove(&slot);
            return match order.row_operation {
                RowOperation::Delete => Ok(()),
                _ => Err(RowRejection::Absent),
            };
        };
        if cell.mark == order.mark {
            return Ok(());
        }
        let now = instance_etag(slot, &cell);
        if order.if_match.as_ref().is_some_and(|wanted| *wanted != now) {
            return Err(RowRejection::Changed(now));
        }
        if order.row_operation == RowOperation::Delete {
            self.table.cells.remove(&slot);
            self.table.ended.insert(ended_entry(slot, cell.made));
            self.table.leaving.extend(cell.number);
            return Ok(());
        }
        cell.number.ok_or(RowRejection::Busy)?;
        match &order.row_operation {
            RowOperation::Make { .. } | RowOperation::Delete => {}
            RowOperation::Replace { image } => {
                self.set_model_image(slot, image)?;
                cell.way = InstanceTransition::Upgrading;
                cell.replaced = cell.replaced.wrapping_add(1);
            }
            RowOperation::Reimaged { image } => {
                // The reimage is under way and does not need the model, so a busy one may stay.
                let _ = self.set_model_image(slot, image);
                cell.way = InstanceTransition::Starting;
                cell.replaced = cell.replaced.wrapping_add(1);
            }
            RowOperation::Restarted => cell.way = InstanceTransition::Starting,
            RowOperation::Leave => cell.out = true,
            RowOperation::Join => cell.out = false,
        }
        cell.mark = order.mark;
        self.table.cells.insert(slot, cell);
        Ok(())
    }

    fn add_instance(
        &mut self,
        order: &RowRequest,
        image: &ImageRef,
        is_held: bool,
    ) -> Result<(), RowRejection> {
        let slot = order.slot;
        if slot >= UNIFORM_MAX {
            return Err(RowRejection::Full);
        }
        match self.table.cells.get(&slot) {
            Some(cell) if !self.is_alive(cell) && cell.made == order.mark => {
                return Err(RowRejection::Ended);
            }
            Some(cell) if !self.is_alive(cell) => {}
            Some(cell) if cell.made == order.mark => return Ok(()),
            Some(cell) => return Err(RowRejection::Changed(instance_etag(slot, cell))),
            None => {}
        }
        if self.table.ended.contains(&ended_entry(slot, order.mark)) {
            return Err(RowRejection::Ended);
        }
        self.set_model_image(slot, image)?;
        let cell = InstanceRow {
            number: None,
            replaced: 0,
            out: is_held,
            way: InstanceTransition::There,
            mark: order.mark,
            made: order.mark,
        };
        self.table.cells.insert(slot, cell);
        self.made += 1;
        Ok(())
    }

    /// Whether an operation gives its instance a new disk from the model's image.
    pub(super) fn boots_model(&self, operation: &RowOperation) -> bool {
        match operation {
            RowOperation::Make { image, .. }
            | RowOperation::Replace { image }
            | RowOperation::Reimaged { image } => self.is_model(image),
            _ => false,
        }
    }

    fn is_model(&self, image: &ImageRef) -> bool {
        let model = self.table.images.first();
        // A number that was issued again has another copy on the same route.
        let is_other_copy = |model: &ImageRef| {
            model
                .copy
                .as_ref()
                .zip(image.copy.as_ref())
                .is_some_and(|(old, new)| old != new && route_of_copy(old) == route_of_copy(new))
        };
        model.is_some_and(|model| model.is_same_version(image) && !is_other_copy(model))
    }

    /// Sets the model's image. Rejected while other VMs are moving to the previous image, because
    /// they would get this one instead.
    fn set_model_image(&mut self, slot: u32, image: &ImageRef) -> Result<(), RowRejection> {
        if !self.is_model(image) {
            let busy = |number| self.machines.get(&number).is_some_and(|one| one.busy);
            let on_its_way = |(other, cell): (&u32, &InstanceRow)| match cell.number {
                _ if *other == slot => false,
                None => self.making,
                Some(number) => cell.way == InstanceTransition::Upgrading && busy(number),
            };
            if self.fixed || self.table.cells.iter().any(on_its_way) {
                return Err(RowRejection::Busy);
            }
            self.table
                .images
                .retain(|known| !known.is_same_version(image));
            self.table.images.insert(0, image.clone());
        }
        self.fixed = true;
        Ok(())
    }
}

fn ended_entry(slot: u32, creation_mark: u32) -> String {
    format!("{slot}:{creation_mark}")
}

fn tag_name_for_slot(first: u32) -> String {
    format!("{CELLS}{}", first / CELLS_IN_TAG)
}

fn encode_image(image: &ImageRef) -> String {
    let copy = image.copy.as_deref().unwrap_or_default();
    format!("{} {} {copy}", image.name, image.version)
}

fn decode_image(words: &str) -> Option<ImageRef> {
    let mut words = split_tag_words(words);
    Some(ImageRef {
        name: words.next()?.to_owned(),
        version: words.next()?.to_owned(),
        layers: Vec::new(),
        base_layers: 0,
        copy: Some(words.next()?.to_owned()),
    })
}

#[cfg(test)]
mod tests;
