//! Runs a command in its own Linux namespaces: bake steps, image tests and local instances.
//!
//! A sandbox takes three processes. The **launcher** re-executes the binary as a **monitor**, which
//! forks **process 1** into new user and PID namespaces. Process 1 creates the other namespaces and
//! starts the command. Errors travel back the same way and name the failing system call. No process
//! outlives the monitor, and the monitor outlives neither the launcher nor the command.
//!
//! The sandbox filters system calls, limits processes, memory and CPUs, and reaches the network
//! only through the [`proxy`]. This crate knows nothing about pipelines, layers or leases.
//!
//! Start with [`SandboxSpec`], which describes a sandbox, and [`SandboxLauncher`], which starts one.
//! [`isolate`] has the namespace primitives, and [`preflight`] checks that a host supports them.

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_macros,
        clippy::disallowed_methods,
        reason = "a test may read a clock, sleep and print"
    )
)]

mod boot;
mod capability;
mod drain;
mod exec;
mod findings;
mod init;
mod inside;
pub mod isolate;
mod launch;
mod loopback;
mod memory;
mod message;
mod monitor;
mod mounting;
mod mounts;
pub mod netns;
pub mod preflight;
pub mod proxy;
mod rename;
pub mod root_tree;
mod seccomp;
mod spec;
mod watch;

pub use boot::{BOOT_CALL, CARRIED_FOLDER};
pub use findings::{
    KernelFacility, KernelGuard, KernelOperation, MissingService, OperationOutcome, RootSize,
    WatchReport,
};
pub use isolate::cgroup::{self, Cgroup};
pub use isolate::{IdMap, SyscallError};
pub use launch::{FinishedCommand, Sandbox, SandboxError, SandboxLauncher, SandboxOutput};
pub use message::SandboxExit;
pub use monitor::monitor_main;
pub use spec::{
    BindMount, BootPlan, DEFAULT_PATH, InitMode, LimitOf, OverlayMount, PlacedFile, Rlimit,
    SandboxNetwork, SandboxRoot, SandboxSpec, SecretFile, TmpfsMount,
};
pub use watch::OPTIONAL_SERVICES;
