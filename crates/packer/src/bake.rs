//! Expands a bake's template reference into the template's base and steps.

use oast_model::bake::too_many_layers;
use oast_model::document::{Diagnostic, DiagnosticCode, DiagnosticSeverity, TextSpan};
use oast_model::pipeline::cloud_base::lists_package;
use oast_model::pipeline::{
    Arch, BakeEngine, BakeMachine, BakeSpec, BaseImage, PackerTemplate, PackerValue,
};
use oast_model::time::Timestamp;

use crate::files::TemplateFiles;
use crate::map::{BuildRecipe, PartOutcome};
use crate::variables::{VariableInputs, VariableValue};
use crate::{LoadedTemplate, TemplateRequest};

/// Maximum steps per bake, as in a pipeline file.
const STEPS_MAX: usize = 20_000;

/// A bake with its template expanded, and notes about the expansion.
#[derive(Debug, Clone)]
pub struct ExpandedBake {
    /// Ordinary steps over an ordinary base.
    pub bake: BakeSpec,
    /// The name of the template's build that was expanded.
    pub name: String,
    /// What was left out, with the reason, and warnings.
    pub notes: Vec<String>,
}

impl TemplateRequest {
    /// Builds the request from a pipeline's template reference.
    pub fn of(packer: &PackerTemplate, base: &BaseImage) -> Self {
        let answer = |value: &PackerValue| match value {
            PackerValue::Text(text) => VariableValue::Text(text.clone()),
            PackerValue::Secret(secret) => VariableValue::Secret(secret.clone()),
        };
        let variables = packer.vars.iter();
        Self {
            template: packer.template.clone(),
            given: VariableInputs {
                variables: variables
                    .map(|(name, value)| (name.clone(), answer(value)))
                    .collect(),
                files: packer.var_files.clone(),
                ..VariableInputs::default()
            },
            only: packer.only.clone(),
            except: packer.except.clone(),
            base: Some(base.clone()).filter(|base| *base != BaseImage::Template),
            downloads: packer.downloads.clone(),
            user: packer.user.clone(),
            wants_azure_vm: false,
            without_logins: false,
        }
    }
}

/// Reads the template that a bake names, if it names one, and puts its steps before the bake's own.
/// `has_logins` says whether the farm accepts steps that log in as the template's user.
///
/// # Errors
/// All errors and unsupported features in the template.
pub fn expand_template(
    bake: &BakeSpec,
    files: &dyn TemplateFiles,
    now: Timestamp,
    has_logins: bool,
) -> Result<Option<ExpandedBake>, Vec<Diagnostic>> {
    let Some(packer) = &bake.packer else {
        return Ok(None);
    };
    let request = TemplateRequest {
        wants_azure_vm: bake.engine == BakeEngine::AzureVm,
        without_logins: !has_logins,
        ..TemplateRequest::of(packer, &bake.from)
    };
    let read = crate::read(files, now, &request);
    if read.failed() {
        return Err(read.problems);
    }
    let [recipe] = read.recipes.as_slice() else {
        return Err(vec![multiple_builds_error(packer, &read)]);
    };
    let Some(base) = recipe.base.clone() else {
        return Err(read.problems);
    };
    if recipe.arch == Arch::Arm64 && bake.arch != Arch::Arm64 {
        let message = format!("{} starts from an arm64 system", recipe.name);
        let hint = "set `arch: arm64` in `bake:`".to_owned();
        return Err(vec![template_error(packer, message, Some(hint))]);
    }
    let mut notes: Vec<String> = read.problems.iter().map(ToString::to_string).collect();
    notes.extend(skipped_part_notes(recipe, &read));
    if let Some(login) = recipe
        .implied_login
        .filter(|_| has_logins && packer.user.is_none())
    {
        notes.push(format!(
            "warning: provisioners run as root, but Packer logs in as `{login}`: set \
             `bake.packer.user` to `{login}`, or to `root` to keep this"
        ));
    }
    let mut bake = bake.clone();
    bake.packer = None;
    if let BaseImage::Azure(_) = base {
        bake.engine = BakeEngine::AzureVm;
        let sizes = recipe.sizes.clone();
        let machine = bake.machine.get_or_insert(BakeMachine {
            sizes: Vec::new(),
            spot: false,
        });
        if machine.sizes.is_empty() {
            machine.sizes = sizes;
        }
    }
    bake.from = base;
    // The pipeline's settings take precedence.
    bake.disk.size = bake.disk.size.or(recipe.disk.size);
    for package in &recipe.packages {
        if !lists_package(&bake.packages, package) {
            bake.packages.push(package.clone());
        }
    }
    let own = std::mem::take(&mut bake.steps);
    bake.steps = recipe.steps().cloned().chain(own).collect();
    if bake.engine == BakeEngine::Disk
        && let Some(why) = too_many_layers(1, &bake.steps)
    {
        let hint = "combine related commands into one provisioner".to_owned();
        return Err(vec![template_error(packer, why, Some(hint))]);
    }
    if bake.steps.len() > STEPS_MAX {
        let message = format!("the template has more than {STEPS_MAX} steps");
        return Err(vec![template_error(packer, message, None)]);
    }
    Ok(Some(ExpandedBake {
        bake,
        name: recipe.name.clone(),
        notes,
    }))
}

fn skipped_part_notes(recipe: &BuildRecipe, read: &LoadedTemplate) -> Vec<String> {
    let mut notes = Vec::new();
    for part in &recipe.parts {
        let file = read
            .sources
            .get(part.span)
            .map_or("", |file| file.name.as_str());
        let place = format!("{file}:{}", read.sources.line(part.span));
        let what = format!("{place}: {} `{}`", part.kind, part.label);
        match part.notes.as_slice() {
            [] if part.fate == PartOutcome::Nothing => {
                notes.push(format!("{what} has nothing to do"))
            }
            several => notes.extend(several.iter().map(|note| format!("{what}: {note}"))),
        }
    }
    notes
}

/// A problem of the template as a whole.
fn template_error(packer: &PackerTemplate, message: String, hint: Option<String>) -> Diagnostic {
    Diagnostic {
        code: DiagnosticCode::PackerRefused,
        severity: DiagnosticSeverity::Error,
        file: packer.template.clone(),
        place: TextSpan {
            line: 1,
            column: 1,
            ..TextSpan::default()
        },
        path: String::new(),
        message,
        hint,
    }
}

/// The error of a pipeline whose template does not leave exactly one build.
#[must_use]
pub fn multiple_builds_error(packer: &PackerTemplate, read: &LoadedTemplate) -> Diagnostic {
    let names: Vec<&str> = read
        .recipes
        .iter()
        .map(|recipe| recipe.name.as_str())
        .collect();
    let (message, hint) = match names.first() {
        None => (
            "no build in the template is selected".to_owned(),
            "change `only` or `except` to select a build".to_owned(),
        ),
        Some(first) => (
            format!(
                "a pipeline builds one image, but the template has {} builds: {}",
                names.len(),
                names[..names.len().min(20)].join(", ")
            ),
            format!(
                "select one with `only: [{first}]`, and write a separate pipeline for each image"
            ),
        ),
    };
    template_error(packer, message, Some(hint))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_new_pipeline_gets_packers_login_and_the_vendors_tools_and_another_one_a_warning() {
        let template = r#"{ "builders": [{ "type": "azure-arm", "image_publisher": "Debian",
            "image_offer": "debian-12", "image_sku": "12" }],
            "provisioners": [{ "type": "shell", "inline": ["crontab -l"] }] }"#;
        let files = BTreeMap::from([("t.json".to_owned(), template.as_bytes().to_vec())]);
        let request = TemplateRequest {
            template: "t.json".to_owned(),
            ..TemplateRequest::default()
        };
        let read = crate::read(&files, Timestamp(0), &request);
        let new = crate::pipeline::pipeline_sections(&read, "t.json", "web");
        for (sections, is_warned) in [(new.replace("user: packer", ""), true), (new, false)] {
            let text = format!("apiVersion: oast/v1\nname: web\nteam: demo\n{sections}");
            let pipeline = oast_model::pipeline::parse_pipeline("oast.yaml", &text).value;
            let expanded = expand_template(&pipeline.unwrap().bake, &files, Timestamp(0), true);
            let ExpandedBake { bake, notes, .. } = expanded.unwrap().unwrap();
            assert_eq!(notes.concat().contains("run as root"), is_warned);
            assert!(lists_package(&bake.packages, "cron"));
        }
    }

    /// The sections that `oast init` writes for a template with this source, and what they bake.
    fn adopt(source: &str, from: &str) -> (String, Result<ExpandedBake, Vec<Diagnostic>>) {
        let kind = source.split(' ').next().unwrap();
        let template = format!(
            "source \"{kind}\" \"web\" {}\nbuild {{ sources = [\"{kind}.web\"] }}",
            &source[kind.len()..]
        );
        let files = BTreeMap::from([
            ("t.pkr.hcl".to_owned(), template.into_bytes()),
            ("prod.pkrvars.hcl".to_owned(), Vec::new()),
        ]);
        let request = TemplateRequest {
            template: "t.pkr.hcl".to_owned(),
            ..TemplateRequest::default()
        };
        let read = crate::read(&files, Timestamp(0), &request);
        let sections = crate::pipeline::pipeline_sections(&read, "t.pkr.hcl", "web");
        let edited = sections.replace("bake:\n", &format!("bake:\n{from}"));
        let text = format!("apiVersion: oast/v1\nname: web\nteam: demo\n{edited}");
        let pipeline = oast_model::pipeline::parse_pipeline("oast.yaml", &text).value;
        let expanded = expand_template(&pipeline.unwrap().bake, &files, Timestamp(0), true);
        (sections, expanded.map(Option::unwrap))
    }

    #[test]
    fn another_clouds_copy_of_a_vendors_image_becomes_that_release() {
        let ami = "amazon-ebs {\n source_ami_filter {\n filters = { name = \"debian-12-amd64-*\" }\n }\n }";
        let arm = "hcloud {\n image = \"ubuntu-24.04\"\n server_type = \"cax11\"\n }";
        for (source, base, arch) in [
            (ami, "debian-12", Arch::Amd64),
            (arm, "ubuntu-24.04", Arch::Arm64),
        ] {
            let (sections, expanded) = adopt(source, "");
            let bake = expanded.unwrap().bake;
            assert_eq!((bake.from.to_string(), bake.arch), (base.to_owned(), arch));
            for package in ["cloud-init", "logrotate"] {
                assert!(lists_package(&bake.packages, package), "{source}");
            }
            assert!(sections.contains("# varFiles: [\"prod.pkrvars.hcl\"]"));
        }
    }

    #[test]
    fn a_vendors_image_is_refused_if_the_template_does_more_than_provision_it() {
        for name in ["rescue", "user_data"] {
            let source = format!("hcloud {{\n image = \"debian-12\"\n {name} = \"text\"\n }}");
            let refused = adopt(&source, "").1.unwrap_err();
            assert!(refused[0].message.contains(name), "{refused:?}");
        }
    }

    #[test]
    fn an_older_release_is_named_and_its_replacement_gets_the_vendors_tools() {
        let source = "googlecompute { source_image_family = \"ubuntu-2004-lts\" }";
        let (sections, refused) = adopt(source, "");
        assert!(sections.contains("# from: ubuntu-22.04"), "{sections}");
        assert!(refused.unwrap_err()[0].message.contains("ubuntu-20.04"));
        for (from, is_warned) in [("ubuntu-22.04", false), ("debian-12", true)] {
            let expanded = adopt(source, &format!("  from: {from}\n")).1.unwrap();
            assert_eq!(expanded.notes.concat().contains("but `from` is"), is_warned);
            assert!(lists_package(&expanded.bake.packages, "cron"));
        }
    }

    #[test]
    fn a_source_for_arm64_is_baked_for_arm64_only() {
        let template = r#"
            source "azure-arm" "web" {
              image_publisher = "Canonical"
              image_offer     = "ubuntu-24_04-lts"
              image_sku       = "server-arm64"
            }
            build { sources = ["azure-arm.web"] }
        "#;
        let files = BTreeMap::from([("web.pkr.hcl".to_owned(), template.as_bytes().to_vec())]);
        let baked = |arch: &str| {
            let text = format!(
                "apiVersion: oast/v1\nname: web\nteam: demo\nbake:\n  arch: {arch}\n  packer: {{ template: web.pkr.hcl }}\npublish: {{ image: web, channel: candidate }}\n"
            );
            let checked = oast_model::pipeline::parse_pipeline("oast.yaml", &text);
            let pipeline = checked.value.expect("a pipeline");
            expand_template(&pipeline.bake, &files, Timestamp(0), true).is_ok()
        };
        assert_eq!([baked("arm64"), baked("amd64")], [true, false]);
    }
}
