//! The farm's wire protocols: generated gRPC messages, clients and servers.
//!
//! `oast.v1` is the public API. `oast.worker.v1` connects workers to members, `oast.peer.v1`
//! connects members to each other, and `oast.localcloud.v1` controls the local cloud. [`codec`]
//! encodes messages, and [`fault`] classifies error statuses for clients.
//!
//! This crate implements no service. The `.proto` files define the contract of every message.
//!
//! Start reading at `proto/oast/v1/oast.proto`.

#![allow(
    clippy::allow_attributes_without_reason,
    reason = "generated code carries allow attributes of its own"
)]

pub mod bake_keys;
pub mod codec;
pub mod commits;
pub mod fault;
pub mod fleet_logs;
pub mod fleet_overview;
pub mod insights;
pub mod release;
mod unary;

/// The protocol between the local provider and the local cloud.
pub mod localcloud {
    /// First version.
    #[allow(
        missing_debug_implementations,
        clippy::all,
        unused_qualifications,
        reason = "generated"
    )]
    pub mod v1 {
        tonic::include_proto!("oast.localcloud.v1");
    }
}

/// The public API.
pub mod v1 {
    #![allow(
        missing_debug_implementations,
        clippy::all,
        unused_qualifications,
        reason = "generated"
    )]
    tonic::include_proto!("oast.v1");
}

/// The protocol between members.
pub mod peer {
    /// First version.
    #[allow(
        missing_debug_implementations,
        clippy::all,
        unused_qualifications,
        reason = "generated"
    )]
    pub mod v1 {
        tonic::include_proto!("oast.peer.v1");
    }
}

/// The protocol between the leader and its workers.
pub mod worker {
    /// First version.
    #[allow(
        missing_debug_implementations,
        clippy::all,
        unused_qualifications,
        reason = "generated"
    )]
    pub mod v1 {
        tonic::include_proto!("oast.worker.v1");
    }

    /// Maximum number of keys in one `FindLayersRequest`.
    pub const LOOKUP_KEYS_MAX: usize = 1000;
}

/// Descriptors of every service, for reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/oast.binpb"));
