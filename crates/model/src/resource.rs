//! The versioned records that `oast apply -f FILE` creates: fleets, repositories and teams.
//!
//! Pipelines refer to resources, but resources never refer to pipelines.
//!
//! Start at [`definition`]. Each kind has a module with its types and their validation; `format.rs`
//! explains how keys are defined. [`check`] parses a file, [`mod@file`] prints a resource and
//! builds the JSON Schema, and [`mod@diff`] lists what an apply would change.
//!
//! The types are stored. The rules for changing them are those of [`crate::pipeline`].

mod azure;
pub mod check;
mod commands;
pub mod definition;
pub mod diff;
mod domains;
pub mod file;
mod fleet;
mod git_host;
mod health;
mod local;
mod notification;
mod policy;
mod profile;
mod remote;
mod repository;
mod scale;
mod settings;
mod statuses;
mod team;

pub use azure::*;
pub use check::parse_resources;
pub use commands::{FleetHook, FleetHooks, FleetJob, HookCondition};
pub use definition::*;
pub use diff::{FieldChange, diff};
pub use domains::parse_domain;
pub use fleet::*;
pub use git_host::{GitHostAddress, GitHostKind, GitHostSpec, GithubAppSpec, NO_STEP_BRANCH};
pub use health::*;
pub use local::LocalInstances;
pub use notification::{NotificationEvent, NotificationMedium, NotificationRule};
pub use policy::*;
pub use profile::{FLEET_KEYS, FleetKeyClass, InstanceProfile};
pub use remote::{LfsLogin, RemoteAccess};
pub use repository::*;
pub use scale::{MetricsEndpoint, ScalePolicy, ScaleQuery, ScheduledSize};
pub use settings::{FleetSettings, SettingValue};
pub use statuses::StatusSettings;
pub use team::*;
