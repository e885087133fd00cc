//! The guest daemon as a static program, for the bake to put into images. `build.rs` builds it.

/// The program. It needs no library from the image.
pub static DAEMON: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/oast-guest"));

/// The processor that [`DAEMON`] runs on: `x86_64` or `aarch64`.
pub const ARCHITECTURE: &str = env!("OAST_GUEST_ARCHITECTURE");
