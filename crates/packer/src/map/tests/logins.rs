//! Provisioners run as Packer's login user, through `execute_command`.

use std::collections::BTreeMap;
use std::process::Command;

use oast_model::pipeline::{RunStep, StepAction, host_keys};
use oast_model::time::Timestamp;

use super::{runs, said};
use crate::variables::VariableValue;
use crate::{LoadedTemplate, TemplateRequest};

const LOGIN: &str = "ssh_username = \"builder\"";

fn files(source: &str, provisioners: &str) -> BTreeMap<String, Vec<u8>> {
    let template = format!(
        "variable \"token\" {{\n sensitive = true\n}}\nsource \"qemu\" \"a\" {{\n disk_image = true\n iso_url = \"a.qcow2\"\n {source}\n}}\n\
         build {{\n name = \"nightly\"\n sources = [\"qemu.a\"]\n {provisioners}\n}}\n"
    );
    let files = [
        ("t.pkr.hcl", template.as_str()),
        ("a.qcow2", "x"),
        ("site/index.html", "x"),
        ("site.yml", "- hosts: web\n"),
        (
            "end.sh",
            "#!/bin/sh\nsudo waagent -force -deprovision+user\n",
        ),
    ];
    files
        .map(|(name, text)| (name.to_owned(), text.as_bytes().to_vec()))
        .into()
}

fn read_with(source: &str, provisioners: &str, mut request: TemplateRequest) -> LoadedTemplate {
    request.template = "t.pkr.hcl".to_owned();
    let secret = VariableValue::Secret("token".parse().unwrap());
    request.given.variables.insert("token".to_owned(), secret);
    crate::read(&files(source, provisioners), Timestamp(0), &request)
}

fn read(provisioners: &str) -> LoadedTemplate {
    read_with(LOGIN, provisioners, TemplateRequest::default())
}

fn shell(settings: &str) -> String {
    format!("provisioner \"shell\" {{\n{settings}\n}}")
}

fn part_kinds(template: &LoadedTemplate) -> Vec<&str> {
    let parts = template.recipes[0].parts.iter();
    parts.map(|part| part.kind.as_str()).collect()
}

/// The step of a `shell` provisioner with these settings.
fn step(settings: &str) -> RunStep {
    runs(&read(&shell(settings))).remove(1)
}

/// Runs a provisioner's launcher in a new home. Returns its exit code, its output, and the number
/// of files that it leaves.
fn launch(settings: &str) -> (Option<i32>, String, usize) {
    let run = step(&format!("remote_folder = \"~\"\n{settings}"));
    let folder = tempfile::tempdir().unwrap();
    let (home, script) = (folder.path().join("home"), folder.path().join("step"));
    std::fs::create_dir(&home).unwrap();
    std::fs::write(&script, &run.command).unwrap();
    let mut command = Command::new("/bin/sh");
    command
        .args(["-c", run.launcher.as_deref().unwrap(), "oast"])
        .arg(&script);
    let output = command
        .env("HOME", &home)
        .env("SHELL", "/bin/sh")
        .output()
        .unwrap();
    let left = std::fs::read_dir(&home).unwrap().count();
    (
        output.status.code(),
        String::from_utf8(output.stdout).unwrap(),
        left,
    )
}

#[test]
fn execute_command_runs_as_it_is_written() {
    let script = "environment_vars = [\"A=it's $x\"]\ninline = [\"echo \\\"[$A] $PACKER_BUILD_NAME $1\\\"\", \"false\", \"echo on\"]";
    let with = |more: &str| launch(&format!("{script}\n{more}"));
    let stopped = "[it's $x] a \n".to_owned();
    assert_eq!(with(""), (Some(1), stopped.clone(), 0));
    assert_eq!(
        with("use_env_var_file = true"),
        (Some(1), stopped.clone(), 0)
    );
    assert_eq!(with("skip_clean = true"), (Some(1), stopped, 1));
    // Neither the variables nor the `-e` of the `#!` line apply to this command.
    let piped = "execute_command = \"sh {{ .Path }} $(echo one) | tr a-z A-Z\"";
    assert_eq!(with(piped), (Some(0), "[]  ONE\nON\n".to_owned(), 0));
}

#[test]
fn the_login_account_exists_before_the_provisioners_unless_the_pipeline_chooses_root() {
    let provisioner = shell("inline = [\"echo ${build.name}\"]");
    let template = read(&provisioner);
    assert_eq!(part_kinds(&template), ["account", "provisioner"]);
    let steps = runs(&template);
    assert!(steps[0].command.contains("useradd") && !steps[0].machine);
    assert_eq!(steps[1].login.as_deref(), Some("builder"));
    assert_eq!(steps[1].command, "echo nightly\n");

    let root = TemplateRequest {
        user: Some("root".to_owned()),
        ..TemplateRequest::default()
    };
    let earlier = TemplateRequest {
        without_logins: true,
        ..TemplateRequest::default()
    };
    for request in [root, earlier] {
        let steps = runs(&read_with(LOGIN, &provisioner, request.clone()));
        assert!(matches!(&steps[..], [run] if run.login.is_none() && run.launcher.is_none()));
        let using = read_with(LOGIN, &shell("inline = [\"chown builder /opt\"]"), request);
        assert_eq!(part_kinds(&using), ["account", "provisioner"]);
    }
}

#[test]
fn the_login_is_the_builds_user() {
    let run = step("inline = [\"chown ${build.User} a\", \"id {{ .User }} {{ build `User` }}\"]");
    assert_eq!(run.command, "chown builder a\nid builder builder\n");
    let provisioner = shell("inline = [\"echo ${build.User}\"]");
    assert!(read_with("", &provisioner, TemplateRequest::default()).failed());
}

#[test]
fn a_source_without_a_login_warns_about_what_depends_on_one() {
    let with = |line: &str| {
        said(&read_with(
            "",
            &shell(&format!("inline = [\"{line}\"]")),
            TemplateRequest::default(),
        ))
    };
    assert!(with("echo x >> ~/.profile")[0].contains("uses `~/` and runs as root"));
    assert_eq!(with("id"), [""; 0]);
}

#[test]
fn secrets_pass_sudo_without_being_its_arguments() {
    let run = step(
        "inline = [\"id\"]\nenvironment_vars = [\"TOKEN=${var.token}\", \"A=b\"]\nexecute_command = \"echo '${var.token}' | sudo -S -u app sh -c '{{ .Vars }} bash {{ .Path }}'\"",
    );
    let launcher = run.launcher.unwrap();
    assert!(
        launcher.contains("sudo -E -H -u app env /bin/bash /tmp/"),
        "{launcher}"
    );
    assert!(
        launcher.contains("A=") && !launcher.contains("TOKEN"),
        "{launcher}"
    );
    assert_eq!(run.secrets.len(), 1);
}

#[test]
fn a_reboot_happens_if_it_ends_the_commands_or_is_expected() {
    for (settings, wanted) in [
        ("inline = [\"id\", \"sudo reboot\"]", "id\nsudo reboot\n"),
        (
            "inline = [\"sudo reboot\", \"sleep 9\"]\nexpect_disconnect = true",
            "sudo reboot\nsleep 9\n",
        ),
        (
            "inline = [\"if true; then\", \"reboot\", \"fi\"]",
            "if true; then\n:\nfi\n",
        ),
    ] {
        assert_eq!(step(settings).command, wanted);
    }
}

#[test]
fn deprovisioning_removes_the_account_and_the_host_keys() {
    let inline = shell("inline = [\"id\", \"waagent -force -deprovision+user && sync\"]");
    for provisioner in [&inline, &shell("script = \"end.sh\"")] {
        let kinds = ["account", "provisioner", "account", "deprovision"];
        assert_eq!(part_kinds(&read(provisioner)), kinds);
    }
    let keeps_user = read(&inline.replace("+user", ""));
    assert_eq!(
        part_kinds(&keeps_user),
        ["account", "provisioner", "deprovision"]
    );

    // Machines then need the unit that generates their keys.
    let text = "apiVersion: oast/v1\nname: web\nteam: demo\nbake: { from: debian-12 }\npublish: { image: web, channel: candidate }\n";
    let mut bake = oast_model::pipeline::parse_pipeline("oast.yaml", text)
        .value
        .unwrap()
        .bake;
    bake.steps = keeps_user.recipes[0].steps().cloned().collect();
    host_keys::add_removal_step(&mut bake, false);
    assert!(bake.steps.last().unwrap().policy.is_some());
}

#[test]
fn uploads_belong_to_the_login_user() {
    for (source, destination, from, to) in [
        ("site", "/tmp", "site", "/tmp"),
        ("./site/", "www", "site/", "~/www"),
        ("site/.", "~", "site/", "~/"),
    ] {
        let template = read(&format!(
            "provisioner \"file\" {{\nsource = \"{source}\"\ndestination = \"{destination}\"\n}}"
        ));
        let action = &template.recipes[0].steps().last().unwrap().action;
        let StepAction::Copy(copy) = action else {
            panic!("{action:?}");
        };
        assert!(copy.upload);
        assert_eq!(
            (copy.from.as_str(), copy.to.as_str(), copy.owner.as_deref()),
            (from, to, Some("builder"))
        );
    }
}

#[test]
fn a_play_has_packers_inventory() {
    for (kind, settings, inventory) in [
        (
            "ansible",
            "groups = [\"web\"]\nempty_groups = [\"db\"]",
            "default\n[web]\ndefault\n[db]\n",
        ),
        ("ansible", "host_alias = \"web\"", "web\n[default]\nweb\n"),
        (
            "ansible-local",
            "inventory_groups = [\"web\"]",
            "127.0.0.1\n[web]\n127.0.0.1\n[default]\n127.0.0.1\n",
        ),
    ] {
        let template = read(&format!(
            "provisioner \"{kind}\" {{\nplaybook_file = \"site.yml\"\n{settings}\n}}"
        ));
        assert_eq!(said(&template), [""; 0]);
        let action = &template.recipes[0].steps().last().unwrap().action;
        let StepAction::Ansible(play) = action else {
            panic!("{action:?}");
        };
        assert_eq!(play.inventory.as_deref(), Some(inventory));
        assert_eq!(play.login.as_deref(), Some("builder"));
    }
}
