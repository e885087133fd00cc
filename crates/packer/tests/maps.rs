//! What templates of every kind become: `testdata/maps/NAME/` has a template with its files, and
//! `testdata/maps/NAME.txt` what is said of it. `OAST_BLESS=1` regenerates these.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use oast_daemon::config::process_env;
use oast_model::pipeline::{BaseImage, Checksum, FilePlace, StepAction};
use oast_model::time::Timestamp;
use oast_packer::variables::{VariableInputs, VariableValue};
use oast_packer::{TemplateRequest, explain, lint, pipeline};

/// 2026-01-02T03:04:05Z
const NOW: Timestamp = Timestamp(1_767_323_045_000);

/// The files below a folder, as a commit has them.
fn files(top: &Path, folder: &Path, all: &mut BTreeMap<String, Vec<u8>>) {
    for entry in std::fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            files(top, &path, all);
        } else {
            let name = path.strip_prefix(top).expect("below the top");
            let content = std::fs::read(&path).expect("a file");
            all.insert(name.to_string_lossy().into_owned(), content);
        }
    }
}

fn told(name: &str, template: &str, is_open: bool) -> String {
    let top = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("testdata/maps")
        .join(name);
    let mut all = BTreeMap::new();
    files(&top, &top, &mut all);
    let request = TemplateRequest {
        template: template.to_owned(),
        given: VariableInputs {
            is_open,
            ..VariableInputs::default()
        },
        ..TemplateRequest::default()
    };
    let read = oast_packer::read(&all, NOW, &request);
    let changing = lint::uncacheable_parts(&all, NOW, &request, &read);
    let mut text = explain::explain_template(&read, &changing).text();
    for recipe in &read.recipes {
        for step in recipe.steps() {
            let _ = writeln!(
                text,
                "{}",
                serde_json::to_string(&step.action).expect("JSON")
            );
        }
        let (size, boot) = (recipe.disk.size, recipe.disk.boot);
        let _ = writeln!(
            text,
            "DiskSpec {{ size: {size:?}, boot: {boot:?} }} {:?}\n",
            recipe.destination
        );
    }
    for problem in &read.problems {
        let _ = writeln!(text, "{problem}");
        if let Some(hint) = &problem.hint {
            let _ = writeln!(text, "  hint: {hint}");
        }
    }
    let first = pipeline::pipeline_sections(&read, template, "web");
    let file = format!("apiVersion: oast/v1\nname: web\nteam: demo\n{first}");
    let checked = oast_model::pipeline::parse_pipeline("oast.yaml", &file);
    assert_eq!(checked.problems, [], "{file}");
    text.push_str(&first);
    for problem in lint::lint_template(&all, NOW, &request, &read) {
        let _ = writeln!(text, "lint: {problem}");
    }
    text
}

#[test]
fn converted_templates_match_their_golden_files() {
    let mut wrong = Vec::new();
    for (name, template, is_open) in [
        ("azure", "all.pkr.hcl", true),
        ("discs", "vms.pkr.hcl", false),
        ("disk", "cloud.pkr.hcl", false),
        ("installers", "vm.pkr.hcl", false),
        ("linux", "web.pkr.hcl", true),
        ("lists", "disks.pkr.hcl", false),
        ("newest", "vm.pkr.hcl", true),
        ("older", "template.json", true),
        ("several", ".", true),
        ("windows", "iis.pkr.hcl", true),
        ("wrong", "wrong.pkr.hcl", false),
    ] {
        let told = told(name, template, is_open);
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("testdata/maps/{name}.txt"));
        if process_env("OAST_BLESS").is_some() {
            std::fs::write(&file, &told).expect("write the file");
        }
        if std::fs::read_to_string(&file).unwrap_or_default() != told {
            wrong.push(format!("{name}:\n{told}"));
        }
    }
    assert!(
        wrong.is_empty(),
        "OAST_BLESS=1 takes this over:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn older_templates_use_variables_that_nobody_declared() {
    let template = r#"{
        "builders": [{
            "type": "azure-arm", "os_type": "Linux",
            "image_publisher": "Debian", "image_offer": "debian-12", "image_sku": "12"
        }],
        "provisioners": [{
            "type": "shell",
            "environment_vars": ["TOKEN={{user `token`}}"],
            "inline": ["echo {{user `colour`}} {{user `size`}}"]
        }]
    }"#;
    let files = BTreeMap::from([("t.json".to_owned(), template.as_bytes().to_vec())]);
    let read = |variables: &[(&str, VariableValue)]| {
        let variables = variables.iter();
        let variables = variables.map(|(name, value)| ((*name).to_owned(), value.clone()));
        let request = TemplateRequest {
            template: "t.json".to_owned(),
            given: VariableInputs {
                variables: variables.collect(),
                ..VariableInputs::default()
            },
            ..TemplateRequest::default()
        };
        oast_packer::read(&files, NOW, &request)
    };
    let secret = VariableValue::Secret("token".parse().expect("a name"));
    let given = read(&[
        ("colour", VariableValue::Text("red".to_owned())),
        ("token", secret),
    ]);
    let steps: Vec<_> = given.recipes[0].steps().collect();
    let StepAction::Run(run) = &steps[0].action else {
        panic!("{steps:?}");
    };
    // As in Packer, what nobody has is empty.
    assert_eq!(run.command, "echo red \n");
    assert_eq!(run.secrets.len(), 1);
    assert!(!given.failed());
    let problems: Vec<String> = given.problems.iter().map(ToString::to_string).collect();
    assert_eq!(problems.len(), 1, "{problems:?}");
    assert!(problems[0].contains("`size`"), "{problems:?}");

    let misspelt = read(&[("color", VariableValue::Text("red".to_owned()))]);
    assert!(misspelt.failed());
}

#[test]
fn a_local_iso_path_is_mapped_to_the_location_that_the_pipeline_gives() {
    let template = r#"
        source "qemu" "rhel" {
          iso_url      = "/iso/rhel.iso"
          iso_checksum = "none"
          boot_command = ["<tab> inst.ks=http://{{ .HTTPIP }}:{{ .HTTPPort }}/ks.cfg<enter>"]
          http_content = { "/ks.cfg" = "reboot" }
        }
        build { sources = ["qemu.rhel"] }
    "#;
    let files = BTreeMap::from([("t.pkr.hcl".to_owned(), template.as_bytes().to_vec())]);
    let read = |downloads: &[(&str, FilePlace)], is_open| {
        let downloads = downloads.iter();
        let downloads = downloads.map(|(name, place)| ((*name).to_owned(), place.clone()));
        let request = TemplateRequest {
            template: "t.pkr.hcl".to_owned(),
            given: VariableInputs {
                is_open,
                ..VariableInputs::default()
            },
            downloads: downloads.collect(),
            ..TemplateRequest::default()
        };
        oast_packer::read(&files, NOW, &request)
    };
    let place = FilePlace::Url {
        url: "https://mirror.example/rhel.iso".to_owned(),
        checksum: Checksum::of(&"ab".repeat(32)).expect("a checksum"),
    };

    let given = read(&[("/iso/rhel.iso", place.clone())], false);
    assert_eq!(given.problems, []);
    let Some(BaseImage::File(file)) = &given.recipes[0].base else {
        panic!("{:?}", given.recipes[0].base);
    };
    let FilePlace::Installer(installation) = &file.place else {
        panic!("{:?}", file.place);
    };
    assert_eq!(installation.disc, place);

    let open = read(&[], true);
    assert!(open.recipes[0].is_supported() && !open.failed());
    assert!(open.recipes[0].absent.contains("/iso/rhel.iso"));

    let misspelt = read(&[("/iso/rhle.iso", place)], false);
    let problems: Vec<String> = misspelt.problems.iter().map(ToString::to_string).collect();
    assert_eq!(problems.len(), 2, "{problems:?}");
    assert!(
        problems
            .iter()
            .any(|problem| problem.contains("`/iso/rhle.iso`"))
    );
    assert!(misspelt.failed());
}

/// The steps and problems of a sample after one of its files was edited.
fn after_edit(sample: &str, file: &str, edit: impl Fn(&str) -> Vec<u8>) -> (String, String) {
    let top = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("testdata/maps")
        .join(sample);
    let mut all = BTreeMap::new();
    files(&top, &top, &mut all);
    let edited = edit(std::str::from_utf8(&all[file]).expect("UTF-8"));
    all.insert(file.to_owned(), edited);
    let request = TemplateRequest {
        template: ".".to_owned(),
        given: VariableInputs {
            is_open: true,
            ..VariableInputs::default()
        },
        ..TemplateRequest::default()
    };
    let read = oast_packer::read(&all, NOW, &request);
    let steps = read.recipes.iter().flat_map(|recipe| recipe.steps());
    let steps: Vec<_> = steps.map(|step| step.action.clone()).collect();
    let problems: Vec<_> = read.problems.iter().map(ToString::to_string).collect();
    (format!("{steps:?}"), problems.join("\n"))
}

#[test]
fn referenced_files_mean_the_same_however_they_were_saved() {
    type SaveAs = fn(&str) -> Vec<u8>;
    let forms: [(&str, SaveAs); 8] = [
        ("CRLF", |text| text.replace('\n', "\r\n").into()),
        ("CR", |text| text.replace('\n', "\r").into()),
        ("mixed line ends", |text| {
            text.replacen('\n', "\r\n", 2).into()
        }),
        ("trailing spaces", |text| text.replace('\n', " \n").into()),
        ("no final newline", |text| text.trim_end().into()),
        ("final blank lines", |text| format!("{text}\n  \n").into()),
        ("byte order mark", |text| format!("\u{feff}{text}").into()),
        ("UTF-16", |text| {
            format!("\u{feff}{text}")
                .encode_utf16()
                .flat_map(u16::to_le_bytes)
                .collect()
        }),
    ];
    let mut wrong = Vec::new();
    for (sample, file) in [
        ("installers", "http/debian.cfg"),
        ("installers", "ubuntu/user-data"),
        ("linux", "ansible/site.yml"),
    ] {
        let original = after_edit(sample, file, |text| text.into());
        assert_ne!(
            original,
            after_edit(sample, file, |_| Vec::new()),
            "{file} is not read"
        );
        for (form, save) in forms {
            let saved = after_edit(sample, file, save);
            // Packer's `templatefile` reads only UTF-8.
            let rejected = form == "UTF-16"
                && saved
                    .1
                    .lines()
                    .any(|line| line.contains(file) && line.contains("UTF-8"));
            if saved != original && !rejected {
                wrong.push(format!("{file}, {form}: {}", saved.1));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_preseed_line_without_a_type_is_rejected_with_its_number() {
    let edit = |text: &str| text.replace("include string", "include").into();
    let (_, problems) = after_edit("installers", "http/debian.cfg", edit);
    assert!(problems.contains("line 13 is not"), "{problems}");
}
