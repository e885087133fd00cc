//! Pulls container images with the OCI distribution protocol.
//!
//! ```text
//! RemoteRepository::resolve   tag --> index --platform--> manifest --> configuration
//! RemoteRepository::layers    blobs, verified and kept in the BlobCache
//! ```
//!
//! A registry is untrusted: every document and blob is limited in size and checked against its
//! digest. The cache never replaces the registry's access check, so teams can share it. All calls
//! block. See `docs/design/bakes.md#registries`.

mod blob_cache;
mod digest;
mod download;
mod error;
mod login;
mod manifest;
mod repository;
mod settings;
pub mod testing;
#[cfg(test)]
mod tests;

pub use blob_cache::BlobCache;
pub use download::PulledLayer;
pub use error::RegistryError;
pub use login::RegistryCredentials;
pub use manifest::RemoteLayer;
pub use repository::{RemoteImage, RemoteRepository};
pub use settings::{OciHealthCheck, OciSettings};
