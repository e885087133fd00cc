//! The commands for repositories, and for the templates in them.

pub mod packer;
pub mod repository;
