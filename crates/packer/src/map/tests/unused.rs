//! Nothing in a template is dropped without a note, and a misspelled key is called unknown.

use std::collections::BTreeMap;

use oast_model::document::DiagnosticCode;
use oast_model::pipeline::{BaseDistribution, BaseImage};
use oast_model::time::Timestamp;

use super::{runs, said};
use crate::{LoadedTemplate, TemplateRequest};

const MARKET: &str =
    "image_publisher = \"Debian\"\nimage_offer = \"debian-12\"\nimage_sku = \"12\"";
const DISK: &str = "disk_image = true\niso_url = \"answers\"";

/// Reads the template that is the first of the files.
fn load(files: &[(&str, &str)], mut request: TemplateRequest) -> LoadedTemplate {
    request.template = files[0].0.to_owned();
    let files = files
        .iter()
        .map(|(name, text)| ((*name).to_owned(), text.as_bytes().to_vec()));
    crate::read(&files.collect::<BTreeMap<_, _>>(), Timestamp(0), &request)
}

fn template(kind: &str, settings: &str, parts: &str) -> String {
    format!(
        "source \"{kind}\" \"a\" {{\n{settings}\n}}\nbuild {{\nsources = [\"{kind}.a\"]\n{parts}\n}}\n"
    )
}

fn with_base(kind: &str, settings: &str) -> LoadedTemplate {
    let base = BaseImage::Distribution {
        distribution: BaseDistribution::Debian,
        release: "12".to_owned(),
    };
    let request = TemplateRequest {
        base: Some(base),
        ..TemplateRequest::default()
    };
    load(&[("t.pkr.hcl", &template(kind, settings, ""))], request)
}

#[test]
fn a_source_setting_that_changes_the_image_gets_a_warning_at_its_line() {
    for (kind, name, rest) in [
        ("azure-arm", "disk_additional_size", "= [64]"),
        ("azure-arm", "secure_boot_enabled", "= true"),
        ("azure-arm", "plan_info", "{ plan_name = \"a\" }"),
        ("azure-chroot", "post_mount_commands", "= [\"id\"]"),
        (
            "qemu",
            "shutdown_command",
            "= \"sudo sh -c 'passwd -l root; poweroff'\"",
        ),
        (
            "amazon-ebs",
            "launch_block_device_mappings",
            "{ volume_size = 9 }",
        ),
    ] {
        let template = with_base(kind, &format!("{name} {rest}"));
        let problems = said(&template);
        let is_reported = |line: &String| {
            line.starts_with("t.pkr.hcl:2:") && line.contains(&format!("`{name}` is ignored"))
        };
        assert!(
            !template.failed() && problems.iter().any(is_reported),
            "{name}: {problems:?}"
        );
    }
}

#[test]
fn the_other_unused_settings_of_a_source_are_named_in_a_note() {
    let settings = "memory = 9\ndisk_size = \"9G\"\ndisk_additional_size = []\nshutdown_command = \"echo a | sudo -S shutdown -P now\"";
    let template = with_base("qemu", settings);
    assert_eq!(said(&template), [""; 0]);
    let note = &template.recipes[0].parts[0].notes[0];
    assert!(
        note.ends_with(": `disk_additional_size`, `memory`, `shutdown_command`"),
        "{note}"
    );
}

#[test]
fn what_only_packers_own_run_provides_is_named() {
    let parts = "hcp_packer_registry {}\n\
        provisioner \"shell\" {\npause_before = \"9s\"\ninline = [\"wget $PACKER_HTTP_ADDR/a\"]\n}\n\
        dynamic \"post-processor\" {\nlabels = [\"manifest\"]\nfor_each = [1]\ncontent {}\n}";
    let text = template("qemu", DISK, parts);
    let files = [("t.pkr.hcl", text.as_str()), ("answers", "x")];
    let template = load(&files, TemplateRequest::default());
    assert!(!template.failed(), "{:?}", said(&template));
    let parts = template.recipes[0].parts.iter();
    let notes = parts.flat_map(|part| part.notes.iter().cloned());
    let all: String = said(&template).into_iter().chain(notes).collect();
    for name in [
        "`hcp_packer_registry`",
        "`pause_before`",
        "`PACKER_HTTP_*`",
        "oast image show",
    ] {
        assert!(all.contains(name), "{name}: {all}");
    }
}

#[test]
fn a_misspelled_key_is_unknown_and_has_its_nearest_valid_one() {
    let disk = template("qemu", &format!("{DISK}\ncd_files = [\"user-data\"]"), "");
    let installer = |iso: &str| {
        template(
            "qemu",
            &format!("iso_url = \"{iso}.iso\"\nhttp_directory = \".\""),
            "",
        )
    };
    let (ubuntu, debian) = (installer("ubuntu-24.04"), installer("debian-12"));
    let source = template("azure-arm", &format!("{MARKET}\nos_disk_size_bg = 9"), "");
    let provisioner = template(
        "qemu",
        DISK,
        "provisioner \"shell\" {\ninline = [\"id\"]\nenviroment_vars = []\n}",
    );
    let block = format!("{MARKET}\nshared_image_gallery_destination {{ image_verison = \"1\" }}");
    let block = template("azure-arm", &block, "");
    let processor = template(
        "qemu",
        DISK,
        "post-processor \"manifest\" { outptu = \"a\" }",
    );
    let json = r#"{"builders": [{"type": "qemu"}], "provisoners": [], "_comment": "a"}"#;
    for (template, answers, near) in [
        (source.as_str(), "", "os_disk_size_gb"),
        (&provisioner, "", "environment_vars"),
        (&block, "", "image_version"),
        (&processor, "", "output"),
        (json, "", "provisioners"),
        (&disk, "#cloud-config\nrun_cmd: [id]", "runcmd"),
        (
            &disk,
            "#cloud-config\nusers: [{ name: a, grups: b }]",
            "groups",
        ),
        (
            &disk,
            "#cloud-config\nwrite_files: [{ path: /a, contents: b }]",
            "content",
        ),
        (&ubuntu, "autoinstall: { pakages: [jq] }", "packages"),
        (
            &ubuntu,
            "autoinstall: { ssh: { install_server: true } }",
            "install-server",
        ),
        (&debian, "d-i pkgsel/inclde string jq", "pkgsel/include"),
    ] {
        let name = if template == json {
            "t.json"
        } else {
            "t.pkr.hcl"
        };
        let files = [
            (name, template),
            ("answers", "x"),
            ("user-data", answers),
            ("preseed.cfg", answers),
        ];
        let template = load(&files, TemplateRequest::default());
        let unknown = template
            .problems
            .iter()
            .filter(|problem| problem.code == DiagnosticCode::UnknownKey);
        let hints: Vec<&str> = unknown
            .filter_map(|problem| problem.hint.as_deref())
            .collect();
        assert_eq!(
            hints,
            [format!("did you mean `{near}`?")],
            "{:?}",
            said(&template)
        );
    }
}

#[test]
fn expressions_of_a_json_template_count_in_names_filters_and_flags() {
    let json = r#"{
      "variables": { "flavor": "web", "yes": "true" },
      "builders": [{ "name": "vm-{{user `flavor`}}", "type": "qemu", "disk_image": "{{user `yes`}}", "iso_url": "a.qcow2" }],
      "provisioners": [
        { "type": "shell", "inline": ["one {{build_name}}"], "only": ["vm-web"] },
        { "type": "shell", "inline": ["two"], "except": ["vm-{{user `flavor`}}"] },
        { "type": "shell", "inline": ["three"], "override": { "vm-{{user `flavor`}}": { "inline": ["four"] } } }
      ]
    }"#;
    for only in ["vm-web", "qemu.vm-web", "vm-{{user `flavor`}}"] {
        let request = TemplateRequest {
            only: vec![only.to_owned()],
            ..TemplateRequest::default()
        };
        let template = load(&[("t.json", json), ("a.qcow2", "x")], request);
        let commands: Vec<String> = runs(&template).into_iter().map(|run| run.command).collect();
        assert_eq!(commands, ["one vm-web\n", "four\n"], "{only}");
    }
}

#[test]
fn a_list_of_sources_may_use_variables() {
    let text = template("qemu", DISK, "").replace("\"qemu.a\"", "\"qemu.${local.name}\"")
        + "locals { name = \"a\" }\n";
    let template = load(
        &[("t.pkr.hcl", &text), ("answers", "x")],
        TemplateRequest::default(),
    );
    assert_eq!(said(&template), [""; 0]);
    assert_eq!(template.recipes[0].name, "qemu.a");
}

#[test]
fn the_engine_azure_vm_takes_the_marketplace_image_itself() {
    let request = TemplateRequest {
        wants_azure_vm: true,
        ..TemplateRequest::default()
    };
    let template = load(
        &[("t.pkr.hcl", &template("azure-arm", MARKET, ""))],
        request,
    );
    assert!(matches!(
        template.recipes[0].base,
        Some(BaseImage::Azure(_))
    ));
}

#[test]
fn a_misspelled_login_is_reported_for_any_source() {
    let misspelled = said(&with_base("amazon-ebs", "ssh_usrname = \"admin\"")).join("\n");
    assert!(misspelled.contains("ssh_usrname"), "{misspelled}");
    let other = "ssh_username = \"admin\"\nssh_key_name = \"a\"\nusername = \"b\"";
    assert_eq!(said(&with_base("vultr", other)), [""; 0]);
}

#[test]
fn a_filter_that_names_no_source_is_reported() {
    let warnings = |filter: &str| {
        let shell = format!("provisioner \"shell\" {{\ninline = [\"id\"]\n{filter}\n}}");
        let text = template("qemu", DISK, &shell);
        let files = [("t.pkr.hcl", text.as_str()), ("answers", "x")];
        said(&load(&files, TemplateRequest::default())).join("\n")
    };
    assert_eq!(warnings("only = [\"qemu.a\"]"), "");
    assert!(warnings("only = [\"qemu.b\"]").contains("`only` refers to `qemu.b`"));
    assert!(warnings("except = [\"b\"]").contains("`except` refers to `b`"));
}

#[test]
fn an_exclusion_that_names_nothing_is_reported() {
    let warnings = |except: &str| {
        let text = template("qemu", DISK, "post-processor \"manifest\" {}");
        let request = TemplateRequest {
            except: vec![except.to_owned()],
            ..TemplateRequest::default()
        };
        said(&load(&[("t.pkr.hcl", &text), ("answers", "x")], request)).join("\n")
    };
    assert!(warnings("manifets").contains("`except` refers to `manifets`"));
    assert_eq!(warnings("manifest"), "");
}

#[test]
fn unset_proxy_variables_leave_the_sandboxs_proxy_in_place() {
    let json = r#"{
      "variables": { "http_proxy": "{{env `http_proxy`}}", "rsync_proxy": "{{env `rsync_proxy`}}" },
      "builders": [{ "type": "qemu", "disk_image": true, "iso_url": "answers" }],
      "provisioners": [{ "type": "shell", "inline": ["id"], "environment_vars":
        ["http_proxy={{user `http_proxy`}}", "rsync_proxy={{user `rsync_proxy`}}"] }]
    }"#;
    let shell = "provisioner \"shell\" {\ninline = [\"id\"]\n\
        env = { http_proxy = var.http_proxy, rsync_proxy = \"\" }\n}";
    let hcl = template("qemu", DISK, shell)
        + "variable \"http_proxy\" { default = env(\"http_proxy\") }\n";
    for file in [("t.json", json), ("t.pkr.hcl", hcl.as_str())] {
        let read = load(&[file, ("answers", "x")], TemplateRequest::default());
        let env = &runs(&read)[0].env;
        assert_eq!(env.get("http_proxy"), None, "{}", file.0);
        assert_eq!(env.get("rsync_proxy"), Some(&String::new()), "{}", file.0);
    }
}

#[test]
fn a_script_that_edits_unread_configuration_is_reported() {
    let debian = "iso_url = \"debian-12.5.0-amd64-netinst.iso\"";
    let from_packages = BaseImage::Distribution {
        distribution: BaseDistribution::Debian,
        release: "12".to_owned(),
    };
    for (line, is_disk, is_reported) in [
        ("sed -i s/a/b/ /etc/network/interfaces", false, true),
        ("cp 40_own /etc/grub.d", false, true),
        ("# see /etc/network/interfaces", false, false),
        ("sed -i s/a/b/ /etc/network/interfaces", true, false),
    ] {
        let shell = format!("provisioner \"shell\" {{\ninline = [\"{line}\"]\n}}");
        let text = template("qemu", if is_disk { DISK } else { debian }, &shell);
        let request = TemplateRequest {
            base: (!is_disk).then(|| from_packages.clone()),
            ..TemplateRequest::default()
        };
        let files = [("t.pkr.hcl", text.as_str()), ("answers", "x")];
        let warnings = said(&load(&files, request)).join("\n");
        let found = warnings.contains(" uses /etc/");
        assert_eq!(found, is_reported, "{line}, {is_disk}: {warnings}");
    }
}
