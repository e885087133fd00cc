//! Compiles the encoding of the ledger's large values here, once for all crates.

use crate::state::{CommandRequest, RolloutRecord, RunRecord};

oast_model::packed! { CommandRequest, RolloutRecord, RunRecord }
