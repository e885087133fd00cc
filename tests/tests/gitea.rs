//! The farm with a real Gitea.

mod connect;
mod login;
mod monorepo;
mod story;
