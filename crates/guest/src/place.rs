//! Where a command runs: on the machine itself, or in one of its containers.

use std::io;
use std::process::Command;

use crate::container::GuestContainer;
use crate::instance::GuestInstance;
use crate::settings;
use crate::system::account::UserAccount;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CommandPlace {
    /// `workdir` overrides the application's.
    Machine {
        workdir: Option<String>,
    },
    Container(String),
}

impl CommandPlace {
    pub(crate) fn of(container: Option<&String>, workdir: Option<&String>) -> Self {
        match container {
            Some(name) => Self::Container(name.clone()),
            None => Self::Machine {
                workdir: workdir.cloned(),
            },
        }
    }

    /// The place of a command that names none: beside the instance's main service.
    pub(crate) fn main(instance: &GuestInstance) -> Self {
        let state = instance.lock();
        let selected: Vec<&str> = state.services.iter().map(|it| it.name.as_str()).collect();
        Self::of(instance.app.main_container(&selected), None)
    }

    pub(crate) fn of_service(instance: &GuestInstance, name: &str) -> io::Result<Self> {
        let services = &instance.app.services;
        let service = services.get(name).ok_or_else(|| {
            let service_names = settings::quoted_list(services.keys());
            io::Error::other(format!(
                "the image has no service `{name}`; available services: {service_names}"
            ))
        })?;
        Ok(Self::of(service.container.as_ref(), None))
    }
}

/// Prepares a command in a container with the release's settings, as `user` or its own user.
pub(crate) fn in_container(
    instance: &GuestInstance,
    name: &str,
    argv: &[String],
    user: Option<&str>,
) -> io::Result<(Command, UserAccount)> {
    let container = GuestContainer::find(&instance.machine, &instance.app, name)?;
    let user = container.account(user)?;
    let settings = instance.installed().map(|it| it.environment.clone());
    let command = container.command(argv, &user, &settings.unwrap_or_default())?;
    Ok((command, user))
}
