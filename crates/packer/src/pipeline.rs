//! Generates a starter pipeline for a template, with comments on the remaining manual work.

use std::fmt::Write as _;

use oast_model::document::DiagnosticSeverity;
use oast_model::pipeline::{Arch, BaseImage};
use serde_json::json;

use crate::LoadedTemplate;
use crate::map::{BuildRecipe, download_entry};

/// The sections `bake:` and `publish:` for a template.
///
/// `path` is the template's path from the repository root, and `name` is the pipeline's name.
pub fn pipeline_sections(read: &LoadedTemplate, path: &str, name: &str) -> String {
    let mut text = String::from("bake:\n");
    let chosen = read.recipes.iter().find(|recipe| recipe.is_supported());
    let chosen = chosen.or_else(|| read.recipes.first());
    if let Some(recipe) = chosen.filter(|recipe| recipe.base.is_none()) {
        let _ = writeln!(
            text,
            "  # The source of {} is not available as it is. Correct it, or choose a base for its steps:",
            recipe.name
        );
        let nearest = recipe.nearest_base.as_ref().map(ToString::to_string);
        let _ = writeln!(
            text,
            "  # from: {}",
            nearest.as_deref().unwrap_or("debian-12")
        );
    }
    if chosen.is_some_and(|recipe| recipe.arch == Arch::Arm64) {
        text.push_str("  arch: arm64\n");
    }
    let _ = writeln!(text, "  packer:\n    template: {path}");
    if let Some(login) = chosen.and_then(|recipe| recipe.implied_login) {
        let _ = writeln!(text, "    user: {login}");
    }
    if read.recipes.len() > 1
        && let Some(recipe) = chosen
    {
        let others = read.recipes.iter().map(|recipe| recipe.name.as_str());
        let others: Vec<&str> = others.filter(|name| *name != recipe.name).collect();
        let _ = writeln!(
            text,
            "    # A pipeline builds one image. Other builds: {}",
            others.join(", ")
        );
        let _ = writeln!(text, "    only: [{}]", json!(recipe.name));
    }
    let refused: Vec<&str> = chosen
        .iter()
        .flat_map(|recipe| &recipe.parts)
        .filter(|part| {
            part.kind == "post-processor" && part.fate == crate::map::PartOutcome::Refused
        })
        .map(|part| part.label.as_str())
        .collect();
    if !refused.is_empty() {
        let _ = writeln!(
            text,
            "    # Oast has no equivalent for these.\n    except: [{}]",
            refused.join(", ")
        );
    }
    let needs: Vec<&str> = chosen
        .iter()
        .flat_map(|recipe| &recipe.needs)
        .filter_map(|need| need.strip_prefix("var."))
        .collect();
    if !read.template.optional_value_files.is_empty() {
        let _ = writeln!(
            text,
            "    # Packer reads these only with -var-file. Keep those that you pass:\n    # varFiles: {}",
            json!(read.template.optional_value_files)
        );
    }
    text.push_str(&variable_lines(read, needs));
    for file in chosen.iter().flat_map(|recipe| &recipe.absent) {
        let place = download_entry(file).replace('`', "");
        let _ = writeln!(
            text,
            "    # Workers do not have this file; specify where to download it:\n    # {place}"
        );
    }
    let errors = read
        .problems
        .iter()
        .filter(|problem| problem.severity == DiagnosticSeverity::Error);
    let errors: Vec<String> = errors
        .map(|problem| {
            format!(
                "#   {}:{}: {}",
                problem.file, problem.place.line, problem.message
            )
        })
        .collect();
    if !errors.is_empty() {
        text.push_str("\n# Not supported; `oast packer lint` shows what to do:\n");
        text.push_str(&errors.join("\n"));
        text.push('\n');
    }
    // An image baked on Azure has no local disk to inspect.
    let on_azure = chosen.is_some_and(|recipe| matches!(recipe.base, Some(BaseImage::Azure(_))));
    let test = match on_azure {
        true => "boot: { in: azure }",
        false => "static: {}",
    };
    let _ = write!(
        text,
        "\ntest:\n  - {test}\n\n{}",
        publish_section(chosen, name)
    );
    text
}

/// Maps sensitive variables to secrets. The others stay unset, so that a run asks for them.
fn variable_lines(read: &LoadedTemplate, needs: Vec<&str>) -> String {
    let (secrets, plain): (Vec<&str>, Vec<&str>) = needs.into_iter().partition(|need| {
        let mut variables = read.template.variables.iter();
        variables.any(|variable| variable.name == *need && variable.is_sensitive)
    });
    let mut text = String::new();
    if !plain.is_empty() {
        let _ = writeln!(
            text,
            "    # Give these a value in `vars` or `varFiles`: {}",
            plain.join(", ")
        );
    }
    if !secrets.is_empty() {
        text.push_str("    vars:\n");
    }
    for name in secrets {
        let secret = name.replace('_', "-").to_lowercase();
        let _ = writeln!(
            text,
            "      {name}: {{ secret: {secret} }} # oast secret set {secret}"
        );
    }
    text
}

fn publish_section(recipe: Option<&BuildRecipe>, name: &str) -> String {
    let destination = recipe.map(|recipe| &recipe.destination);
    let image = destination
        .and_then(|destination| destination.image.as_deref())
        .and_then(image_name);
    let image = image.unwrap_or_else(|| name.to_owned());
    let regions = destination
        .map(|destination| destination.regions.as_slice())
        .unwrap_or_default();
    let regions: Vec<String> = regions
        .iter()
        .map(|region| region.to_lowercase().replace(' ', ""))
        .filter(|region| region.chars().all(|c| c.is_ascii_alphanumeric()))
        .collect();
    match regions.as_slice() {
        [] => format!("publish: {{ image: {image}, channel: candidate }}\n"),
        regions => format!(
            "publish: {{ image: {image}, channel: candidate, regions: [{}] }}\n",
            regions.join(", ")
        ),
    }
}

/// Derives an image name from an Azure image name by dropping the version or time part.
fn image_name(name: &str) -> Option<String> {
    let literal_prefix = name.split("${").next().unwrap_or(name);
    let letters = literal_prefix.to_lowercase();
    let letters: String = letters
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() { c } else { '-' })
        .collect();
    let name = letters
        .trim_matches(|c: char| c == '-' || c.is_ascii_digit())
        .trim_matches('-');
    (!name.is_empty() && name.len() <= 63).then(|| name.to_owned())
}
