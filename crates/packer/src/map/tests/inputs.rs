//! Settings and served files take effect, or are reported with their location.

use std::collections::BTreeMap;

use oast_model::pipeline::{BaseDistribution, BaseImage, StepAction};
use oast_model::time::Timestamp;

use super::{read, runs, said};
use crate::{LoadedTemplate, TemplateRequest};

const DISK: &str = "disk_image = true\niso_url = \"a.qcow2\"";
const UBUNTU: &str = "iso_url = \"ubuntu-24.04-live-server-amd64.iso\"\nhttp_directory = \"www\"";
const DEBIAN: &str = "iso_url = \"debian-12.5.0-amd64-netinst.iso\"\nhttp_directory = \"www\"";

fn load(template: &str, files: &[(&str, &str)]) -> LoadedTemplate {
    let files = files.iter().chain(&[("a.qcow2", "x")]);
    let files = files.map(|(name, text)| ((*name).to_owned(), text.as_bytes().to_vec()));
    let files: BTreeMap<String, Vec<u8>> = files.collect();
    let request = TemplateRequest {
        template: template.to_owned(),
        ..TemplateRequest::default()
    };
    crate::read(&files, Timestamp(0), &request)
}

/// Reads a template with one `qemu` source.
fn source(settings: &str, files: &[(&str, &str)]) -> LoadedTemplate {
    let text =
        format!("source \"qemu\" \"a\" {{\n{settings}\n}}\nbuild {{ sources = [\"qemu.a\"] }}\n");
    load(
        "t.pkr.hcl",
        &[files, &[("t.pkr.hcl", text.as_str())]].concat(),
    )
}

#[track_caller]
fn assert_rejected(template: &LoadedTemplate, parts: &[&str]) {
    let problems = said(template);
    let matches = |problem: &String| parts.iter().all(|part| problem.contains(part));
    assert!(
        template.failed() && problems.iter().any(matches),
        "{problems:?}"
    );
}

/// Asserts a matching warning, and that the template bakes the same steps as `plain`, which lacks the
/// setting.
#[track_caller]
fn assert_ignored(template: &LoadedTemplate, plain: &LoadedTemplate, parts: &[&str]) {
    let problems = said(template);
    let matches = |problem: &String| {
        problem.contains("warning[") && parts.iter().all(|part| problem.contains(part))
    };
    assert!(
        !template.failed() && problems.iter().any(matches),
        "{problems:?}"
    );
    assert!(!said(plain).iter().any(matches), "{:?}", said(plain));
    let actions = |template: &LoadedTemplate| -> Vec<StepAction> {
        let steps = template.recipes[0].steps();
        steps.map(|step| step.action.clone()).collect()
    };
    assert!(!actions(plain).is_empty());
    assert_eq!(actions(template), actions(plain));
}

fn seed_url(key: &str, path: &str) -> String {
    format!(
        "{DISK}\nqemuargs = [[\"-smbios\", \"type=1,serial=ds=nocloud-net;{key}=http://{{{{ .HTTPIP }}}}:{{{{ .HTTPPort }}}}{path}\"]]"
    )
}

#[test]
fn served_user_data_is_the_file_that_the_url_names() {
    let files = [
        ("www/user-data", "#cloud-config\npackages: [top]\n"),
        ("www/cloud/user-data", "#cloud-config\npackages: [nested]\n"),
    ];
    let content = "http_content = { \"/user-data\" = file(\"www/user-data\"), \"/cloud/user-data\" = file(\"www/cloud/user-data\") }";
    for served in ["http_directory = \"www\"", content] {
        let fetch = |key, path| source(&format!("{}\n{served}", seed_url(key, path)), &files);
        for (key, path, package) in [
            ("s", "/", "'top'"),
            ("s", "/cloud/", "'nested'"),
            ("seedfrom", "/cloud/;h=web", "'nested'"),
        ] {
            let command = runs(&fetch(key, path)).remove(0).command;
            assert!(command.contains(package), "{served} {path}: {command}");
        }
        assert_rejected(
            &fetch("s", "/other/"),
            &["t.pkr.hcl:4:", "`/other/user-data`"],
        );
    }
}

#[test]
fn vendor_data_is_ignored_with_a_warning_unless_it_is_empty() {
    let with = |text| {
        let settings = format!("{}\nhttp_directory = \"www\"", seed_url("s", "/"));
        let user_data = ("www/user-data", "#cloud-config\npackages: [curl]\n");
        source(&settings, &[user_data, ("www/vendor-data", text)])
    };
    for empty in ["", "#cloud-config\n{}\n"] {
        assert_eq!(said(&with(empty)), [""; 0]);
    }
    assert_ignored(
        &with("#cloud-config\npackages: [jq]\n"),
        &with(""),
        &["www/vendor-data:2:1", "`vendor-data` is ignored"],
    );
}

#[test]
fn installer_answers_take_effect_or_are_reported_at_their_line() {
    let ubuntu = |line: &str| {
        let text =
            format!("#cloud-config\nautoinstall:\n  version: 1\n  {line}\n  packages: [jq]\n");
        source(UBUNTU, &[("www/user-data", &text)])
    };
    let command = runs(&ubuntu("locale: C.UTF-8")).remove(0).command;
    assert!(
        command.contains("update-locale LANG='C.UTF-8'"),
        "{command}"
    );
    for harmless in [
        "drivers: { install: false }",
        "kernel: { package: linux-generic }",
    ] {
        assert_eq!(said(&ubuntu(harmless)), said(&ubuntu("")), "{harmless}");
    }
    for (line, key) in [
        ("drivers: { install: true }", "`drivers`"),
        ("oem: { install: true }", "`oem`"),
        ("kernel: { flavor: hwe }", "`kernel`"),
    ] {
        assert_ignored(&ubuntu(line), &ubuntu(""), &["www/user-data:4:", key]);
    }
    assert_rejected(&ubuntu("codecs: { install: true }"), &["www/user-data:4:"]);
    for answer in [
        "d-i partman-auto/method string crypto",
        "d-i acme/key string x",
    ] {
        let text = format!("# first\r\nd-i pkgsel/include string \\\r\n jq\r\n{answer}\r\n");
        let debian = source(DEBIAN, &[("www/preseed.cfg", &text)]);
        assert_rejected(&debian, &["www/preseed.cfg:4:1"]);
    }
}

fn play(playbook: &str, arguments: &[&str]) -> LoadedTemplate {
    let provisioner = format!(
        "provisioner \"ansible\" {{\n playbook_file = \"site.yml\"\n extra_arguments = {arguments:?}\n }}"
    );
    read(&provisioner, &[("site.yml", playbook.as_bytes())])
}

#[test]
fn arguments_of_ansible_take_effect_or_are_reported() {
    let with = |arguments: &[&str]| play("- hosts: all\n", arguments);
    for text in ["a='x y' b=c=d", "'a=\"x y\"  b=\"c=d\"'"] {
        let template = with(&["--become-user=root", "-e", text]);
        assert!(!template.failed(), "{:?}", said(&template));
        let step = template.recipes[0].steps().next().unwrap();
        let StepAction::Ansible(ansible) = &step.action else {
            panic!("{step:?}");
        };
        assert_eq!(ansible.variables["a"], "x y");
        assert_eq!(ansible.variables["b"], "c=d");
    }
    assert_rejected(&with(&["-e", "a='x b=2"]), &["unclosed quote", "`a`"]);
    assert_rejected(&with(&["-e", "stray a=1"]), &["\"stray\""]);
    let template = with(&["-b", "--become-user", "app"]);
    let action = &template.recipes[0].steps().next().unwrap().action;
    assert!(
        matches!(action, StepAction::Ansible(play) if play.arguments == ["--become", "--become-user=app"]),
        "{action:?}"
    );
}

#[test]
fn a_play_may_target_a_group_that_an_earlier_play_creates() {
    let playbook = "- hosts: all\n  tasks:\n    - group_by: { key: web }\n- hosts: web\n";
    assert!(!play(playbook, &[]).failed());
}

#[test]
fn a_binary_script_keeps_its_line_endings() {
    let script = "#!/bin/bash\ncat > /a.bat <<END\necho\r\nEND\n";
    let run = |binary: bool| {
        let provisioner =
            format!("provisioner \"shell\" {{\n script = \"a.sh\"\n binary = {binary}\n }}");
        runs(&read(&provisioner, &[("a.sh", script.as_bytes())])).remove(0)
    };
    assert_eq!(run(false).script.as_deref(), Some("a.sh"));
    let verbatim = run(true);
    assert_eq!(verbatim.script, None);
    assert_eq!([verbatim.command, verbatim.shell], [script, "/bin/bash"]);
}

#[test]
fn spaces_after_the_opening_marker_of_a_heredoc_are_ignored() {
    let provisioner = "provisioner \"shell\" {\n inline = [<<END \t\nid\nEND\n]\n}";
    assert_eq!(runs(&read(provisioner, &[]))[0].command, "id\n");
}

#[test]
fn the_top_folder_has_a_name_in_messages() {
    assert_rejected(
        &load(".", &[]),
        &["the directory `.` contains no templates"],
    );
}

fn user_data(text: &str) -> LoadedTemplate {
    let settings = format!("{DISK}\ncd_files = [\"user-data\"]");
    let text = format!("#cloud-config\npackages: [jq]\n{text}\n");
    source(&settings, &[("user-data", &text)])
}

#[test]
fn flags_of_user_data_are_read_as_cloud_init_reads_them() {
    for flag in ["1", "'1'", "yes", "oN"] {
        let text =
            format!("package_upgrade: {flag}\nwrite_files: [{{ path: /a, append: {flag} }}]");
        let command = runs(&user_data(&text)).remove(0).command;
        assert!(
            command.contains("apt-get upgrade") && command.contains(">> '/a'"),
            "{flag}"
        );
    }
}

#[test]
fn ignored_user_data_is_reported() {
    for (line, key) in [
        ("user: { name: web }", "`user`"),
        (
            "users: [{ name: root, ssh_authorized_keys: [abc] }]",
            "`root`",
        ),
        ("ssh_pwauth: 0", "`ssh_pwauth`"),
        ("disable_root: true", "`disable_root`"),
        ("locale: de-DE", "`locale`"),
        ("timezone: [UTC]", "`timezone`"),
        ("package_upgrade: please", "`package_upgrade`"),
    ] {
        assert_ignored(&user_data(line), &user_data(""), &["user-data:3:", key]);
    }
    let login = user_data("ssh_pwauth: true\npassword: packer\nhostname: build");
    assert_eq!(said(&login), [""; 0]);
    let notes = &login.recipes[0].parts[0].notes;
    assert!(
        notes[0].ends_with("`ssh_pwauth`, `password`, `hostname`"),
        "{notes:?}"
    );
}

#[test]
fn another_base_warns_that_the_user_data_of_the_source_is_lost() {
    for (kind, setting) in [
        ("qemu", "cd_files = [\"user-data\"]"),
        ("qemu", "http_directory = \"www\""),
        ("azure-arm", "custom_data_file = \"user-data\""),
        ("amazon-ebs", "user_data = \"#cloud-config\""),
    ] {
        let text = format!(
            "source \"{kind}\" \"a\" {{\n{setting}\n}}\nbuild {{ sources = [\"{kind}.a\"] }}\n"
        );
        let files = BTreeMap::from([("t.pkr.hcl".to_owned(), text.into_bytes())]);
        let request = TemplateRequest {
            template: "t.pkr.hcl".to_owned(),
            base: Some(BaseImage::Distribution {
                distribution: BaseDistribution::Debian,
                release: "12".to_owned(),
            }),
            ..TemplateRequest::default()
        };
        let template = crate::read(&files, Timestamp(0), &request);
        let problems = said(&template);
        let is_warning =
            |line: &String| line.contains("t.pkr.hcl:2:") && line.contains("ignored when `from`");
        assert!(
            !template.failed() && problems.iter().any(is_warning),
            "{problems:?}"
        );
    }
}

#[test]
fn a_step_gets_a_warning_for_a_kernel_operation_and_none_for_a_service() {
    let script: [(&str, &[u8]); 1] = [("db.sh", b"#!/bin/sh\ncreatedb shop\n")];
    let database = read("provisioner \"shell\" { script = \"db.sh\" }", &script);
    assert_eq!(said(&database), [""; 0]);
    for (template, wanted) in [
        (
            read(
                "provisioner \"shell\" { inline = [\"docker pull nginx\"] }",
                &[],
            ),
            "`docker` in this provisioner needs a kernel",
        ),
        (
            user_data("runcmd: [id, [snap, install, lxd]]"),
            "`snap` in user-data needs a kernel",
        ),
    ] {
        let problems = said(&template);
        assert!(
            !template.failed() && problems[0].contains(wanted),
            "{problems:?}"
        );
    }
}
