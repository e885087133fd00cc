//! `oast worker join`: joins a farm as a worker and writes the configuration. The service then
//! needs neither flag nor token.

use std::os::unix::fs::{PermissionsExt, lchown};
use std::path::Path;
use std::{fs, io};

use anyhow::Context;
use oast_client::command::workers::worker::join::Args;
use oast_client::command::workers::worker::read_join_token;
use oast_client::fail::CliError;
use oast_client::output::print_note;
use oast_daemon::clock::SystemClock;
use oast_daemon::config::load;
use oast_daemon::exit::ProcessExit;
use oast_model::document::reader::suggest_valid_name;
use oast_model::names;
use oast_tls::MemberAddress;
use oast_worker::WorkerConfig;
use oast_worker::join::JoinOptions;

use crate::host::programs::require_programs;
use crate::service_user::{SERVICE_USER, ServiceUser};

/// Writes the configuration, joins the farm, and makes the service's user the owner of the
/// resulting files.
pub async fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    // Run all local checks before the token is consumed.
    require_programs()?;
    let name = worker_name(args)?;
    let is_new = !args.config.exists();
    if !is_new {
        check_config(args, &name)?;
    }
    let folder = args.data_dir.join("tls");
    let has_joined = JoinOptions::is_done(&folder, SystemClock::shared().wall())?;
    if has_joined {
        JoinOptions::check_owner(&folder, &args.ca_hash, &name)?;
    } else {
        check_addresses(&args.coordinator)?;
    }
    if is_new {
        write_config(args, &name)
            .with_context(|| format!("cannot write {}", args.config.display()))?;
    }
    if !has_joined && let Err(err) = join_farm(args, &name, &folder).await {
        if is_new {
            // The next attempt may have other flags.
            let _ = fs::remove_file(&args.config);
        }
        return Err(err);
    }
    if let Some(user) = ServiceUser::of_root() {
        set_owner(&args.data_dir, &folder, &user)?;
    }
    let already = if has_joined { " already" } else { "" };
    print_note(format!(
        "Worker {name} has{already} joined. To start it: systemctl enable --now oast-worker"
    ));
    Ok(ProcessExit::Ok)
}

async fn join_farm(args: &Args, name: &str, folder: &Path) -> anyhow::Result<()> {
    let join = JoinOptions {
        token: read_join_token("-")?,
        ca_hash: args.ca_hash.clone(),
        coordinators: args.coordinator.clone(),
        worker: name.to_owned(),
        folder: folder.to_owned(),
    };
    Ok(join.run(&SystemClock::shared()).await?)
}

fn worker_name(args: &Args) -> anyhow::Result<String> {
    let name = match &args.name {
        Some(name) => name.clone(),
        None => {
            let uname = rustix::system::uname();
            let host = uname.nodename().to_string_lossy().to_lowercase();
            let host = host.split('.').next().unwrap_or_default();
            suggest_valid_name(host).unwrap_or_else(|| host.to_owned())
        }
    };
    if let Err(why) = names::check(&name) {
        return Err(
            CliError::usage(format!("`{name}` is not a valid worker name: {why}"))
                .hint("choose another name with --name")
                .into(),
        );
    }
    Ok(name)
}

/// One member is enough, because the name of a failed one may be gone.
fn check_addresses(members: &[MemberAddress]) -> anyhow::Result<()> {
    let unresolved = members.iter().filter(|member| member.resolved().is_empty());
    let unresolved: Vec<String> = unresolved.map(ToString::to_string).collect();
    let message = format!("this host cannot resolve {}", unresolved.join(", "));
    if unresolved.len() == members.len() {
        let hint = "check its DNS settings or /etc/hosts";
        return Err(CliError::failed(message).hint(hint).into());
    }
    if !unresolved.is_empty() {
        print_note(format!("warning: {message}"));
    }
    Ok(())
}

/// An existing configuration keeps its edits, but it must describe the worker that joins.
fn check_config(args: &Args, name: &str) -> anyhow::Result<()> {
    let config: WorkerConfig = load(Some(&args.config), &[], &|_| None)?;
    let folder = args.data_dir.join("tls");
    let is_named = |member| args.coordinator.contains(member);
    let agreements = [
        ("name", config.name == name),
        ("data_dir", config.data_dir == args.data_dir),
        ("tls.dir", config.tls.is_some_and(|tls| tls.dir == folder)),
        ("coordinators", config.coordinators.iter().any(is_named)),
    ];
    let Some((key, _)) = agreements.iter().find(|(_, agrees)| !agrees) else {
        return Ok(());
    };
    let path = args.config.display();
    let message = format!(
        "{path} already exists, and its `{key}` differs from the value that this command would \
         write"
    );
    let hint = "edit or remove the file, or specify another one with --config";
    Err(CliError::usage(message).hint(hint).into())
}

fn write_config(args: &Args, name: &str) -> io::Result<()> {
    let members: Vec<String> = args.coordinator.iter().map(ToString::to_string).collect();
    let quoted = |path: &Path| toml::Value::from(path.display().to_string());
    let text = format!(
        "name = \"{name}\"\ndata_dir = {}\n# Internal addresses of the members.\ncoordinators = {:?}\n\n[tls]\ndir = {}\n",
        quoted(&args.data_dir),
        members,
        quoted(&args.data_dir.join("tls")),
    );
    if let Some(parent) = args.config.parent() {
        fs::create_dir_all(parent)?;
    }
    fs::write(&args.config, text)?;
    fs::set_permissions(&args.config, fs::Permissions::from_mode(0o644))
}

/// Changes the owner of the files that a join creates, and of no others. Cached layers keep their
/// mapped owners, and their symbolic links point at files of the host.
fn set_owner(data_dir: &Path, tls_dir: &Path, user: &ServiceUser) -> anyhow::Result<()> {
    // The dot selects the folder itself if `data_dir` is a link to another disk.
    let mut paths = vec![data_dir.join("."), tls_dir.to_owned()];
    if !tls_dir.is_symlink() {
        for entry in fs::read_dir(tls_dir)? {
            paths.push(entry?.path());
        }
    }
    for path in paths {
        lchown(&path, Some(user.uid), Some(user.gid)).with_context(|| {
            format!("cannot make {SERVICE_USER} the owner of {}", path.display())
        })?;
    }
    Ok(())
}
