//! Every kind of file that Oast reads, in the forms in which editors save it.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;

use oast_coordinator::config::CoordinatorConfig;
use oast_daemon::config::{Validate, load};
use oast_model::time::Timestamp;
use oast_model::{pipeline, resource};
use oast_packer::TemplateRequest;
use oast_worker::WorkerConfig;
use serde::de::DeserializeOwned;

const PIPELINE: &str = "# Web.\napiVersion: oast/v1\nname: web\nteam: shop\nbake:\n  from: debian-12\n  steps:\n    - run: echo grüße\npublish: { image: web, channel: stable }\n";
const RESOURCE: &str =
    "# Shop.\napiVersion: oast/v1\nkind: Team\nname: shop\nspec:\n  description: grüße\n";
const POLICY: &str =
    "# All.\napiVersion: oast/v1\nkind: Policy\nname: motd\nafter:\n  - run: echo grüße\n";
const MEMBER: &str = "# First.\nfarm = \"acme\"\nmember = 1\nlisten = \"127.0.0.1:7443\"\ndata_dir = \"/srv/grüße\"\nstore_dir = \"/srv/store\"\nprivate_dir = \"/srv/private\"\npeer_token_file = \"/srv/token\"\n[peers]\n1 = \"127.0.0.1:7443\"\n";
const WORKER: &str = "# First.\nname = \"w1\"\ndata_dir = \"/srv/grüße\"\ntoken_file = \"/srv/token\"\ncoordinators = [\"127.0.0.1:7443\"]\n";
const HCL: &str = "# Web.\nvariable \"word\" { default = \"grüße\" }\nsource \"azure-chroot\" \"a\" {\n  source = \"Debian:debian-12:12:latest\"\n}\nbuild {\n  sources = [\"azure-chroot.a\"]\n  provisioner \"shell\" { inline = [\"echo ${var.word}\"] }\n}\n";
const JSON: &str = "{\n\"builders\": [{ \"type\": \"azure-chroot\", \"source\": \"Debian:debian-12:12:latest\" }],\n\"provisioners\": [{ \"type\": \"shell\", \"inline\": [\"echo grüße\"] }]\n}\n";
const USER_DATA: &str = "#cloud-config\npackages:\n  - jq\nruncmd:\n  - echo grüße\n";
const AUTOINSTALL: &str =
    "#cloud-config\nautoinstall:\n  version: 1\n  late-commands:\n    - echo grüße\n";
const PRESEED: &str =
    "# Web.\nd-i pkgsel/include string jq \\\n curl\nd-i preseed/late_command string echo grüße\n";

/// Every sample contains this word, and so must the result of reading it.
const WORD: &str = "grüße";
const UTF16: &str = "UTF-16";

fn encoding_variants(text: &str) -> [(&'static str, Vec<u8>); 7] {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    [
        ("CRLF", text.replace('\n', "\r\n").into()),
        ("byte order mark", format!("\u{feff}{text}").into()),
        ("no final newline", text.trim_end().into()),
        ("empty last lines", format!("{text}\n\n").into()),
        ("trailing spaces", text.replace('\n', "  \n").into()),
        ("CR", text.replace('\n', "\r").into()),
        (
            UTF16,
            windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        ),
    ]
}

fn load_config_as_text<T: DeserializeOwned + Validate + Debug>(path: &Path) -> Option<String> {
    let config = load::<T>(Some(path), &[], &|_| None).ok()?;
    Some(format!("{config:?}"))
}

/// The steps of a template that is, or names, the file `name`.
fn packer_template_steps(name: &str, bytes: Vec<u8>) -> Option<String> {
    let qemu = |settings: &str, provisioner: &str| {
        format!(
            "source \"qemu\" \"a\" {{\n{settings}\n}}\nbuild {{\nsources = [\"qemu.a\"]\n{provisioner}\n}}\n"
        )
    };
    let disk = "disk_image = true\niso_url = \"a.qcow2\"";
    let installer = |iso| {
        qemu(
            &format!("iso_url = \"{iso}\"\nhttp_directory = \"www\""),
            "",
        )
    };
    let template = match name {
        "user-data" => qemu(&format!("{disk}\ncd_files = [\"user-data\"]"), ""),
        "www/user-data" => installer("ubuntu-24.04-live-server-amd64.iso"),
        "www/preseed.cfg" => installer("debian-12.5.0-amd64-netinst.iso"),
        "site.yml" | "vars.yml" => qemu(
            disk,
            "provisioner \"ansible\" {\nplaybook_file = \"site.yml\"\nextra_arguments = [\"-e\", \"@vars.yml\"]\n}",
        ),
        _ => HCL.replace(WORD, "unset"),
    };
    let files = [
        ("t.pkr.hcl", template.into_bytes()),
        ("a.qcow2", b"x".to_vec()),
        ("site.yml", b"- hosts: all\n".to_vec()),
        ("vars.yml", format!("word: {WORD}\n").into_bytes()),
        (name, bytes),
    ];
    let files = BTreeMap::from(files.map(|(name, bytes)| (name.to_owned(), bytes)));
    let mut request = TemplateRequest {
        template: if name == "t.json" { name } else { "t.pkr.hcl" }.to_owned(),
        ..TemplateRequest::default()
    };
    if name.contains(".pkrvars.") {
        request.given.files.push(name.to_owned());
    }
    let read = oast_packer::read(&files, Timestamp(0), &request);
    let steps = read.recipes.iter().flat_map(|recipe| recipe.steps());
    let actions: Vec<_> = steps.map(|step| &step.action).collect();
    (!read.failed()).then(|| format!("{actions:?}"))
}

/// The values that Oast reads from a file; none if it rejects the file.
fn parsed_file_values(name: &str, bytes: Vec<u8>) -> Option<String> {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), &bytes).expect("write");
    let text = || oast_client::validate::read_limited_text(file.path()).ok();
    match name {
        "oast.yaml" => Some(format!(
            "{:?}",
            pipeline::parse_pipeline(name, &text()?).value?
        )),
        "team.yaml" => Some(format!(
            "{:?}",
            resource::parse_resources(name, &text()?).value?
        )),
        "policy.yaml" => Some(format!(
            "{:?}",
            pipeline::parse_policies(name, &text()?).value?
        )),
        "member.toml" => load_config_as_text::<CoordinatorConfig>(file.path()),
        "worker.toml" => load_config_as_text::<WorkerConfig>(file.path()),
        _ => packer_template_steps(name, bytes),
    }
}

#[test]
fn a_file_means_the_same_however_an_editor_saves_it() {
    // The last column has the forms that the file's format, or the program it is for, forbids.
    let samples: [(&str, &str, &[&str]); 14] = [
        ("oast.yaml", PIPELINE, &[]),
        ("team.yaml", RESOURCE, &[]),
        ("policy.yaml", POLICY, &[]),
        ("member.toml", MEMBER, &[]),
        ("worker.toml", WORKER, &[]),
        ("t.pkr.hcl", HCL, &[]),
        ("t.json", JSON, &[]),
        ("v.pkrvars.hcl", "# Values.\nword = \"grüße\"\n", &[]),
        ("v.pkrvars.json", "{\n  \"word\": \"grüße\"\n}\n", &[]),
        ("user-data", USER_DATA, &[UTF16]),
        ("www/user-data", AUTOINSTALL, &[UTF16]),
        ("www/preseed.cfg", PRESEED, &[UTF16]),
        ("site.yml", "# Web.\n- hosts: all\n  tasks: []\n", &[UTF16]),
        ("vars.yml", "# Web.\nword: grüße\n", &[UTF16]),
    ];
    let mut wrong = Vec::new();
    for (name, text, forbidden) in samples {
        let original = parsed_file_values(name, text.into());
        let is_read = original.as_ref().is_some_and(|read| read.contains(WORD));
        assert!(is_read, "{name}: {original:?}");
        for (form, bytes) in encoding_variants(text) {
            let expected = original.clone().filter(|_| !forbidden.contains(&form));
            let found = parsed_file_values(name, bytes);
            if found != expected {
                wrong.push(format!("{name} with {form}: {found:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
