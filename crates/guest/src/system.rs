//! The machine below the daemon: its files, users, clocks, systemd and control groups.

pub(super) mod account;
pub(super) mod cgroup;
pub(super) mod hosts;
pub(super) mod http;
pub(super) mod journal;
pub(super) mod machine;
pub(super) mod stop;
pub(super) mod sys;
pub(super) mod systemd;
