//! The expected matches are those of Packer 1.15.1.

use super::*;

const FILES: [&str; 9] = [
    "up.sh",
    "t/top.sh",
    "t/.h/f.sh",
    "t/s/!.sh",
    "t/s/1a.sh",
    "t/s/b.sh",
    "t/s/c.bash",
    "t/s/d/e.sh",
    "t/a.qcow2",
];

fn read_with(provisioner: &str, request: TemplateRequest) -> LoadedTemplate {
    let source = |name: &str| {
        format!("source \"qemu\" \"{name}\" {{\ndisk_image = true\niso_url = \"a.qcow2\"\n}}\n")
    };
    let template = format!(
        "{}{}build {{\nsources = [\"qemu.base\", \"qemu.web1\"]\nprovisioner \"shell\" {{ {provisioner} }}\n}}\n",
        source("base"),
        source("web1"),
    );
    let mut files = BTreeMap::from(FILES.map(|name| (name.to_owned(), b"true".to_vec())));
    files.insert("t/i.pkr.hcl".to_owned(), template.into_bytes());
    let request = TemplateRequest {
        template: "t/i.pkr.hcl".to_owned(),
        ..request
    };
    crate::read(&files, Timestamp(0), &request)
}

fn list_files(pattern: &str) -> LoadedTemplate {
    let inline = format!(r#"inline = ["echo '${{join(" ", fileset(".", {pattern:?}))}}'"]"#);
    read_with(&inline, TemplateRequest::default())
}

#[test]
fn fileset_finds_what_packer_finds() {
    for (pattern, found) in [
        ("./s/*.sh", "s/!.sh s/1a.sh s/b.sh"),
        ("s//[0-9]*", "s/1a.sh"),
        ("s/[^0-9]*", "s/!.sh s/b.sh s/c.bash"),
        ("s/[!b].sh", "s/!.sh s/b.sh"),
        ("s/*.{sh,bash}", "s/!.sh s/1a.sh s/b.sh s/c.bash"),
        ("../*.sh", "../up.sh"),
        ("**/*.sh", ".h/f.sh s/!.sh s/1a.sh s/b.sh s/d/e.sh top.sh"),
        ("s/**", "s/!.sh s/1a.sh s/b.sh s/c.bash s/d/e.sh"),
        ("**.sh", "top.sh"),
        ("s/\\b.sh", "s/b.sh"),
        ("/s/?.sh", "s/!.sh s/b.sh"),
        ("s/d/../b.sh", "s/b.sh"),
        ("s", ""),
    ] {
        let commands = format!("{:?}", runs(&list_files(pattern)));
        assert!(
            commands.contains(&format!("echo '{found}'")),
            "{pattern}: {commands}"
        );
    }
}

#[test]
fn a_malformed_pattern_is_an_error_that_names_it() {
    for pattern in [
        "s/[0-9",
        "s/{b",
        "s/[]",
        "s/[b-]*",
        "{s/d,.h}/*",
        "{a,{b,c}}",
        "../../*",
    ] {
        let read = list_files(pattern);
        assert!(
            read.failed() && said(&read).concat().contains(pattern),
            "{:?}",
            said(&read)
        );
    }
    let request = TemplateRequest {
        except: vec!["qemu.[".to_owned()],
        ..TemplateRequest::default()
    };
    let read = read_with(r#"inline = ["true"]"#, request);
    assert!(read.failed() && said(&read).concat().contains("`qemu.[`"));
}

#[test]
fn filters_select_what_packer_selects() {
    for (pattern, matching, other) in [
        ("qemu.{base,x}", "qemu.base", "qemu.web1"),
        ("qemu.web[!2]", "qemu.web1", "qemu.base"),
        ("qemu.web[^1]", "qemu.web1", "qemu.base"),
        ("**1", "qemu.web1", "qemu.base"),
    ] {
        let list = || vec![pattern.to_owned()];
        for (only, except, expected) in
            [(list(), Vec::new(), matching), (Vec::new(), list(), other)]
        {
            let request = TemplateRequest {
                only,
                except,
                ..TemplateRequest::default()
            };
            let read = read_with(r#"inline = ["true"]"#, request);
            let names: Vec<&str> = read.recipes.iter().map(|recipe| &*recipe.name).collect();
            assert_eq!(names, [expected], "{pattern}");
        }
    }
}

#[test]
fn an_empty_list_of_scripts_is_never_silent() {
    for is_open in [false, true] {
        let mut request = TemplateRequest::default();
        request.given.is_open = is_open;
        let read = read_with(r#"scripts = fileset(".", "none/*")"#, request);
        assert!(
            said(&read).concat().contains("`scripts`"),
            "{:?}",
            said(&read)
        );
    }
}

#[test]
fn a_filter_that_leaves_no_build_is_an_error() {
    let request = TemplateRequest {
        except: vec!["qemu.*".to_owned()],
        ..TemplateRequest::default()
    };
    let read = read_with("inline = [\"true\"]", request);
    let found = said(&read).join("\n");
    assert!(read.failed() && found.contains("no build"), "{found}");
}
