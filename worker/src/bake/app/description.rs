//! The app as the guest daemon reads it, with the configuration of its containers.

use std::collections::BTreeMap;

use oast_guest_protocol::app::{
    ImageApp, ImageCommand, ImageContainer, ImageHealthCheck, ImageService, shell_argv,
    signal_number, strict_shell_argv,
};
use oast_model::container::ContainerConfig;
use oast_model::pipeline::AppSpec;
use oast_model::units::TimeSpan;

/// Docker's defaults for a `HEALTHCHECK`.
const CHECK_INTERVAL_MS: u64 = 30_000;
const CHECK_TIMEOUT_MS: u64 = 30_000;
const CHECK_RETRIES: u32 = 3;

/// The configuration of each stage that an app names.
pub(super) type ContainerConfigs<'a> = BTreeMap<&'a str, &'a ContainerConfig>;

/// Describes an app, or says why one of its containers cannot run.
pub(super) fn describe_app(
    app: &AppSpec,
    configs: &ContainerConfigs<'_>,
) -> Result<ImageApp, String> {
    let argv = |key: String, command: Option<&str>, stage: Option<&str>, args: &[String]| {
        let argv = match (command, stage.and_then(|stage| configs.get(stage))) {
            (Some(command), _) => strict_shell_argv(command),
            (None, Some(config)) if args.is_empty() => config.command(),
            (None, Some(config)) => [&config.entrypoint[..], args].concat(),
            (None, None) => Vec::new(),
        };
        match stage.filter(|_| argv.is_empty()) {
            None => Ok(argv),
            Some(stage) => Err(format!(
                "`app.{key}` has nothing to run, because the stage `{stage}` has neither \
                 ENTRYPOINT nor CMD: add one, or set `command` together with `stage`"
            )),
        }
    };
    let mut image = ImageApp {
        user: app.user().to_owned(),
        workdir: app.workdir().to_owned(),
        ..ImageApp::default()
    };
    for (name, service) in &app.services {
        let (command, stage) = (service.command.as_deref(), service.stage.as_deref());
        let described = ImageService {
            argv: argv(format!("services.{name}"), command, stage, &service.args)?,
            unit: service.unit.clone(),
            workdir: None,
            stop_timeout_ms: Some(saturating_millis(service.stop_timeout)),
            standby: service.standby,
            container: service.stage.clone(),
            is_checked: service.has_container_defaults(name),
        };
        image.services.insert(name.clone(), described);
    }
    for (name, command) in &app.commands {
        let line = Some(command.command.as_str()).filter(|line| !line.is_empty());
        let stage = command.stage.as_deref();
        let described = ImageCommand {
            argv: argv(format!("commands.{name}"), line, stage, &command.args)?,
            workdir: None,
            container: command.stage.clone(),
        };
        image.commands.insert(name.clone(), described);
    }
    for (name, config) in configs {
        let described = describe_container(name, config)?;
        image.containers.insert((*name).to_owned(), described);
    }
    Ok(image)
}

fn describe_container(name: &str, config: &ContainerConfig) -> Result<ImageContainer, String> {
    let stop_signal = config.stop_signal.as_deref();
    let stop_signal = stop_signal.filter(|text| !text.is_empty()).map(|text| {
        signal_number(text).ok_or_else(|| {
            format!(
                "the STOPSIGNAL of the stage `{name}` is `{text}`, which is not a valid \
                signal: use a name such as SIGQUIT"
            )
        })
    });
    let absolute = |path: &str| format!("/{}", path.trim_start_matches('/'));
    Ok(ImageContainer {
        env: config.env.clone(),
        user: config.user.clone().unwrap_or_default(),
        workdir: absolute(config.workdir.as_deref().unwrap_or_default()),
        volumes: config.volumes.iter().map(|path| absolute(path)).collect(),
        stop_signal: stop_signal.transpose()?,
        health_check: health_check(config),
    })
}

/// A container's `HEALTHCHECK`, unless it has none or turns it off.
pub(in crate::bake) fn health_check(config: &ContainerConfig) -> Option<ImageHealthCheck> {
    let check = config.health_check.as_ref()?;
    let argv = match &check.test[..] {
        [form, argv @ ..] if form == "CMD" && !argv.is_empty() => argv.to_vec(),
        [form, line, ..] if form == "CMD-SHELL" && config.shell.is_empty() => shell_argv(line),
        [form, line, ..] if form == "CMD-SHELL" => {
            config.shell.iter().chain([line]).cloned().collect()
        }
        _ => return None,
    };
    // In an image's configuration, zero also means the default.
    let positive_millis = |span: Option<TimeSpan>| span.map(saturating_millis).filter(|ms| *ms > 0);
    let retries = check.retries.filter(|count| *count > 0);
    Some(ImageHealthCheck {
        argv,
        interval_ms: positive_millis(check.interval).unwrap_or(CHECK_INTERVAL_MS),
        timeout_ms: positive_millis(check.timeout).unwrap_or(CHECK_TIMEOUT_MS),
        retries: retries.unwrap_or(CHECK_RETRIES),
    })
}

fn saturating_millis(span: TimeSpan) -> u64 {
    u64::try_from(span.duration().as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use oast_model::container::ContainerHealthCheck;
    use oast_model::pipeline::AppService;

    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split_whitespace().map(str::to_owned).collect()
    }

    fn described(service: AppService, config: &ContainerConfig) -> Result<ImageApp, String> {
        let app = AppSpec {
            services: [("till".to_owned(), service)].into(),
            ..AppSpec::default()
        };
        describe_app(&app, &[("site", config)].into())
    }

    #[test]
    fn args_replace_cmd_and_a_command_replaces_the_entry_point_too() {
        let mut config = ContainerConfig {
            entrypoint: words("/enter --"),
            cmd: words("till serve"),
            stop_signal: Some("quit".to_owned()),
            ..ContainerConfig::default()
        };
        let own = AppService::of_stage("site");
        let with_args = AppService {
            args: words("till work"),
            ..own.clone()
        };
        let with_command = AppService {
            command: Some("till work".to_owned()),
            ..own.clone()
        };
        for (service, argv, is_checked) in [
            (own.clone(), words("/enter -- till serve"), true),
            (with_args, words("/enter -- till work"), false),
            (with_command, strict_shell_argv("till work"), false),
        ] {
            let app = described(service, &config).unwrap();
            let (service, site) = (&app.services["till"], &app.containers["site"]);
            assert_eq!((&service.argv, service.is_checked), (&argv, is_checked));
            assert_eq!((site.stop_signal, site.workdir.as_str()), (Some(3), "/"));
        }
        config.stop_signal = Some("SIGNAP".to_owned());
        let problem = described(own.clone(), &config).unwrap_err();
        assert!(
            problem.contains("`SIGNAP`, which is not a valid signal"),
            "{problem}"
        );
        let problem = described(own, &ContainerConfig::default()).unwrap_err();
        assert!(
            problem.contains("`app.services.till` has nothing"),
            "{problem}"
        );
    }

    #[test]
    fn a_health_check_has_dockers_forms_and_defaults() {
        let read = |test: &str, own_shell: &str| {
            health_check(&ContainerConfig {
                shell: words(own_shell),
                health_check: Some(ContainerHealthCheck {
                    test: words(test),
                    interval: Some(TimeSpan::from_secs(5)),
                    retries: Some(0),
                    ..ContainerHealthCheck::default()
                }),
                ..ContainerConfig::default()
            })
        };
        let expected = ImageHealthCheck {
            argv: words("probe -q"),
            interval_ms: 5000,
            timeout_ms: 30_000,
            retries: 3,
        };
        assert_eq!(read("CMD probe -q", ""), Some(expected));
        assert_eq!(
            read("CMD-SHELL probe", "").unwrap().argv,
            shell_argv("probe")
        );
        let with_bash = read("CMD-SHELL probe", "bash -ec").unwrap();
        assert_eq!(with_bash.argv, words("bash -ec probe"));
        assert_eq!((read("NONE", ""), read("", "")), (None, None));
    }
}
