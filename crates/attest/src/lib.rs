//! Image attestations: SBOMs, signed provenance, and their verification.
//!
//! ```text
//! package databases, manifests, archives, programs --inventory--> packages
//! packages, copied files --sbom--> CycloneDX 1.6, SPDX 2.3
//! the ledger's record of a bake --provenance--> in-toto statement --dsse--> signed envelope
//! envelope, key, disk, SBOMs --verify--> a list of verified claims
//! ```
//!
//! The crate uses no clock, files or network, and randomness only to generate keys. Documents are
//! deterministic: the same image gives the same bytes. It does not read disks or stores: the worker
//! collects the data, members sign, and the CLI displays the results.
//!
//! `tests/judges.rs` validates the output with the published schemas, syft, and the SPDX and
//! in-toto tools. See docs/design/images.md#provenance for who signs and why.
//!
//! Start reading at [`verify`] and [`sbom`].

pub mod checksum;
mod control;
pub mod dpkg;
pub mod dsse;
pub mod hash;
pub mod inventory;
pub mod key;
pub mod licence;
pub mod os;
pub mod package;
pub mod provenance;
pub mod sbom;
pub mod verify;
