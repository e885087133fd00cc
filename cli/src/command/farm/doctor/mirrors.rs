//! Names the registry mirrors that pull without any login.

use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};
use oast_worker::WorkerConfig;

use super::new_finding;

pub(super) fn of_worker(config: &WorkerConfig) -> Vec<PreflightFinding> {
    let mut findings = Vec::new();
    for registry in &config.bake.registries {
        let has_login = registry.credentials_file.is_some() || registry.azure_identity;
        if registry.mirror.is_some() && !has_login && !registry.forward_logins && !registry.fallback
        {
            let host = &registry.host;
            let detail =
                format!("the mirror of {host} gets no login, so it serves only public images");
            let fix = "for private ones, set `credentials_file`, `fallback` or `forward_logins`";
            findings.push(new_finding(
                "mirror",
                PreflightOutcome::Limited,
                detail,
                Some(fix),
            ));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_without_a_way_to_private_images_is_named() {
        let findings = |more: &str| {
            let text = format!(
                "[[bake.registries]]\nhost = \"hub.example\"\nmirror = \"https://m.example\"\n{more}"
            );
            of_worker(&toml::from_str(&text).unwrap()).len()
        };
        assert_eq!((findings(""), findings("forward_logins = true")), (1, 0));
    }
}
