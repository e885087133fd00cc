//! The first record of an adopted Uniform scale set.

use std::collections::BTreeMap;

use oast_model::resource::check::UNIFORM_MAX;

use super::instance_table::{InstanceRow, InstanceTable, InstanceTransition, NUMBER_BITS};

/// Assigns the instances with these IDs to the slots 0, 1, ... and adds that record to `tags`.
pub(in crate::fleet) fn assign_adopted_slots<'a>(
    ids: impl Iterator<Item = &'a str>,
    tags: &mut BTreeMap<String, String>,
) -> Result<(), String> {
    let limit = (1 << NUMBER_BITS) - 1;
    let mut table = InstanceTable::default();
    for (slot, id) in (0..).zip(ids) {
        let number = id.parse().ok().filter(|number| *number < limit);
        if number.is_none() || slot >= UNIFORM_MAX {
            return Err(format!(
                "the farm can track at most {UNIFORM_MAX} instances, and their IDs must be below \
                 {limit}: use a new set"
            ));
        }
        table.cells.insert(
            slot,
            InstanceRow {
                number,
                replaced: 0,
                out: false,
                way: InstanceTransition::There,
                mark: 0,
                made: 0,
            },
        );
    }
    table.write(tags);
    Ok(())
}
