//! Linux namespace primitives: id maps, and the communication and lifetime of helper processes.
//!
//! The worker's sandboxes, the local cloud's instances and quickstart's farm share these building
//! blocks: an id map, errors that name the failing call, a socket that carries messages with
//! descriptors and also signals liveness, and forks of single-threaded helpers.

pub mod cgroup;
pub mod enter;
pub mod farm;
pub mod fault;
pub mod idmap;
pub mod proc;
pub mod wire;

pub use enter::{EnterOutcome, enter_farm_namespace, remove_entry};
pub use farm::{
    ChildSpec, FarmError, FarmEvent, FarmEvents, FarmNamespace, FarmSpec, farm_init_main,
};
pub use fault::{SyscallContext, SyscallError};
pub use idmap::{ID_COUNT, ID_MAX, IdMap, IdMapError, highest_id, host_id, image_id};
