//! Requests, responses and errors, and their validation against Azure's published contract.

pub mod api_version;
pub mod contract;
pub mod http;
pub mod json;
pub mod problem;
pub mod schema;
