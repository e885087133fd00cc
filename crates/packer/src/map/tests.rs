//! What becomes of files that a template names: all of them, as their own programs read them, or
//! nothing and a word with their line.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use oast_model::pipeline::{RunStep, SHELL, StepAction};
use oast_model::time::Timestamp;

use super::PARTS_MAX;
use crate::{LoadedTemplate, TemplateRequest};

mod inputs;
mod logins;
mod patterns;
mod unused;

/// A disk that cloud-init is told something.
const DISK: &str = r#"
source "qemu" "disk" {
  disk_image   = true
  iso_url      = "a.qcow2"
  cd_files     = ["user-data"]
}
build {
  sources = ["qemu.disk"]
  PROVISIONERS
}
"#;

/// Reads a template with provisioners and the files that it names.
fn read(provisioners: &str, files: &[(&str, &[u8])]) -> LoadedTemplate {
    let template = DISK.replace("PROVISIONERS", provisioners);
    let own: [(&str, &[u8]); 3] = [
        ("t.pkr.hcl", template.as_bytes()),
        ("a.qcow2", b"x"),
        ("user-data", b""),
    ];
    let files = own.iter().chain(files);
    let files = files.map(|(name, bytes)| ((*name).to_owned(), bytes.to_vec()));
    let files: BTreeMap<String, Vec<u8>> = files.collect();
    let request = TemplateRequest {
        template: "t.pkr.hcl".to_owned(),
        ..TemplateRequest::default()
    };
    crate::read(&files, Timestamp(0), &request)
}

fn told(user_data: &str) -> LoadedTemplate {
    read("", &[("user-data", user_data.as_bytes())])
}

fn said(read: &LoadedTemplate) -> Vec<String> {
    read.problems.iter().map(ToString::to_string).collect()
}

/// The commands of the only build.
fn runs(read: &LoadedTemplate) -> Vec<RunStep> {
    assert!(!read.failed(), "{:?}", said(read));
    let steps = read.recipes[0].steps();
    let runs = steps.filter_map(|step| match &step.action {
        StepAction::Run(run) => Some(run.clone()),
        _ => None,
    });
    runs.collect()
}

#[test]
fn a_mistake_in_user_data_is_an_error_at_its_line_and_produces_no_steps() {
    for (user_data, place) in [
        (
            "#cloud-config\npackages: [jq]\nruncmd:\n\t- id\n",
            "user-data:4:1",
        ),
        (
            "#cloud-config\npackages: [jq]\ntimezone:\tUTC\n",
            "user-data:3:10",
        ),
        (
            "#cloud-config\nruncmd:\n  - echo done: yes\n  - id\n",
            "user-data:3:5",
        ),
        ("#cloud-config\nruncmd: id\n", "user-data:2:9"),
        ("#cloud-config\npackages: [jq\n", "user-data:2:11"),
        ("#cloud-config\n- id\n", "user-data:2:1"),
        (
            "#cloud-config\nwrite_files:\n  - content: a\n",
            "user-data:3:5",
        ),
        (
            "#cloud-config\nwrite_files:\n  - { path: /a, source: { uri: x } }\n",
            "user-data:3:25",
        ),
        ("#include\nhttps://example.com/more\n", "user-data:1:1"),
        (
            "Content-Type: multipart/mixed; boundary=a\n",
            "user-data:1:1",
        ),
        ("#cloud-boothook\nid\n", "user-data:1:1"),
    ] {
        let read = told(user_data);
        let said = said(&read);
        assert!(read.failed(), "{user_data}");
        assert!(said[0].starts_with(&format!("{place}: error[")), "{said:?}");
        assert_eq!(read.recipes[0].steps().count(), 0, "{user_data}");
    }
    let latin = read("", &[("user-data", b"#cloud-config\n# f\xfcr\n")]);
    assert!(said(&latin)[0].contains("line 2, column 4 is not UTF-8"));
}

#[test]
fn user_data_means_what_cloud_init_takes_it_for() {
    let run = |user_data: &str| runs(&told(user_data)).remove(0);
    let last = run("#cloud-config\ntimezone: UTC\ntimezone: Europe/Berlin\n");
    assert!(last.command.contains("'Europe/Berlin'") && !last.command.contains("'UTC'"));

    let script = run("#!/bin/bash -x\r\ncd /opt\r\nid\r\n");
    assert_eq!(script.shell, "/bin/bash -x");
    assert_eq!(script.command, "#!/bin/bash -x\ncd /opt\nid\n");

    // One script, so that a folder counts for the next command.
    let shared = run("#cloud-config\nruncmd:\n  - cd /opt\n  - [touch, \"a b\"]\n");
    let expected = "{ cd /opt\n} || exit\n{ '\\''touch'\\'' '\\''a b'\\''\n} || exit";
    assert!(shared.command.contains(expected), "{}", shared.command);

    let named = run("#cloud-config\nusers: [default, web]\n");
    assert!(named.command.contains("useradd") && named.command.contains("'web'"));

    let unmarked = told("packages: [jq]\n");
    assert!(said(&unmarked)[0].contains("does not begin with `#cloud-config`"));
    assert_eq!(runs(&unmarked).len(), 1);
}

#[test]
fn files_of_user_data_have_the_bytes_that_they_stand_for() {
    let file = |content: &str| {
        let text = format!("#cloud-config\nwrite_files:\n  - path: /a\n    {content}\n");
        runs(&told(&text)).remove(0).command
    };
    for content in [
        "content: hi",
        "content: !!binary aGk=",
        "encoding: b64\n    content: aGk=",
        "encoding: base64\n    content: \"aG k=\"",
    ] {
        let command = file(content);
        assert!(command.contains("printf '%s' 'hi' > '/a'"), "{command}");
    }
    let program = file("content: !!binary f0VMRgA=");
    assert!(
        program.contains("printf '%s' 'f0VMRgA=' | base64 -d > '/a'"),
        "{program}"
    );
    let packed = file("encoding: gz+b64\n    content: H4sIAA==");
    assert!(packed.contains("| base64 -d | gzip -d > '/a'"), "{packed}");
    let wrong =
        told("#cloud-config\nwrite_files:\n  - { path: /a, encoding: b64, content: \"?\" }\n");
    assert!(said(&wrong)[0].contains("does not decode to text"));
    let decimal = told("#cloud-config\nwrite_files:\n  - { path: /a, permissions: 644 }\n");
    assert!(
        said(&decimal)[0].contains("is mode 1204"),
        "{:?}",
        said(&decimal)
    );
}

#[test]
fn a_play_is_judged_by_what_ansible_reads() {
    let play = |files: &[(&str, &[u8])], more: &str| {
        let provisioner =
            format!("provisioner \"ansible\" {{\n playbook_file = \"site.yml\"\n {more}\n }}");
        read(&provisioner, files)
    };
    let site: (&str, &[u8]) = ("site.yml", b"- hosts: all\n");
    let given = "extra_arguments = [\"--extra-vars\", \"@vars.yml\"]";
    let variables = |text: &str| play(&[site, ("vars.yml", text.as_bytes())], given);

    let good = variables("mode: 0644\nquick: yes\nsize: 1\nsize: 2\nname: '5'\n");
    assert!(!good.failed(), "{:?}", said(&good));
    let steps: Vec<_> = good.recipes[0].steps().collect();
    let StepAction::Ansible(ansible) = &steps[0].action else {
        panic!("{steps:?}");
    };
    let of = |name: &str| ansible.variables[name].as_str();
    assert_eq!(
        [of("mode"), of("quick"), of("size"), of("name")],
        ["{{ 420 }}", "{{ true }}", "{{ 2 }}", "5"]
    );
    assert!(!variables("{\n\t\"a\": 1\n}\n").failed());

    let wrong = variables("shape: round\n\tcolor: red\n");
    assert!(
        said(&wrong)[0].starts_with("vars.yml:2:1: error["),
        "{:?}",
        said(&wrong)
    );
    let vault = variables("$ANSIBLE_VAULT;1.1;AES256\n6162\n");
    assert!(said(&vault)[0].contains("encrypted with ansible-vault"));

    for (files, part) in [
        (
            &[("site.yml", b"- hosts: all\n tasks: []\n".as_slice())][..],
            "site.yml:2:",
        ),
        (&[("site.yml", b"hosts: all\n")], "has no list of plays"),
        (
            &[("site.yml", b"- hosts: [db, web]\n")],
            "targets the hosts `db,web`",
        ),
        (
            &[
                ("site.yml", b"- import_playbook: more/web.yml\n"),
                ("more/web.yml", b"- hosts: web\n"),
            ],
            "more/web.yml, line 1, targets the hosts `web`",
        ),
    ] {
        let read = play(files, "");
        assert!(
            said(&read).iter().any(|said| said.contains(part)),
            "{:?}",
            said(&read)
        );
    }
}

#[test]
fn commands_that_name_their_interpreter_are_run_by_it() {
    let run = |settings: &str| {
        let provisioner = format!("provisioner \"shell\" {{\n {settings}\n }}");
        runs(&read(&provisioner, &[])).remove(0)
    };
    let own = run("inline = [\"#!/bin/bash\\r\\nset -o pipefail\\r\\n\"]");
    assert_eq!(own.shell, "/bin/bash");
    assert_eq!(own.command, "#!/bin/bash\nset -o pipefail\n");
    let said = run("inline = [\"#!/bin/bash\", \"id\"]\n inline_shebang = \"/bin/sh -x\"");
    assert_eq!(said.shell, "/bin/sh -x");
    assert_eq!(run("inline = [\"id\"]").shell, SHELL);
    // What a shell could leave out is a part of another program.
    let python = run("inline = [\"#!/usr/bin/env python3\", \"reboot\"]");
    assert_eq!(python.command, "#!/usr/bin/env python3\nreboot\n");
}

#[test]
fn a_template_with_too_many_builds_is_refused_at_once() {
    let mut text = String::new();
    for number in 0..200 {
        let _ = writeln!(
            text,
            "source \"azure-chroot\" \"n{number}\" {{ source = \"Debian:debian-12:12:latest\" }}"
        );
    }
    let names: Vec<String> = (0..200).map(|n| format!("\"azure-chroot.n{n}\"")).collect();
    let _ = writeln!(text, "build {{\nsources = [{}]", names.join(", "));
    for _ in 0..=PARTS_MAX / 200 {
        text.push_str("provisioner \"shell\" { inline = [\"id\"] }\n");
    }
    text.push_str("}\n");
    let files = BTreeMap::from([("t.pkr.hcl".to_owned(), text.into_bytes())]);
    let mut request = TemplateRequest {
        template: "t.pkr.hcl".to_owned(),
        ..TemplateRequest::default()
    };
    let all = crate::read(&files, Timestamp(0), &request);
    assert!(all.failed() && all.recipes.is_empty());
    assert_eq!(all.problems.len(), 1, "{:?}", said(&all));
    assert!(said(&all)[0].contains("200 builds"), "{:?}", said(&all));
    request.only = vec!["azure-chroot.n7".to_owned()];
    let one = crate::read(&files, Timestamp(0), &request);
    assert_eq!(one.recipes.len(), 1);
}

#[test]
fn values_that_powershell_has_written_are_read() {
    let template = "variable \"a\" {}\nsource \"qemu\" \"x\" {\n disk_image = true\n iso_url = \"a.qcow2\"\n}\nbuild {\n sources = [\"qemu.x\"]\n provisioner \"shell\" { inline = [\"echo ${var.a}\"] }\n}\n";
    let values = "\u{feff}a = \"für\"\r\n";
    let utf16: Vec<u8> = values.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let files = [
        ("t.pkr.hcl", template.as_bytes()),
        ("a.qcow2", b"x"),
        ("v.pkrvars.hcl", &utf16),
    ];
    let files = files.map(|(name, bytes)| (name.to_owned(), bytes.to_vec()));
    let mut request = TemplateRequest {
        template: "t.pkr.hcl".to_owned(),
        ..TemplateRequest::default()
    };
    request.given.files = vec!["v.pkrvars.hcl".to_owned()];
    let read = crate::read(&BTreeMap::from(files), Timestamp(0), &request);
    assert_eq!(runs(&read)[0].command, "echo für\n");
}
