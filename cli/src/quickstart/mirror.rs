//! `--registry-mirror`: where the workers pull a registry's images.

use oast_client::command::farm::quickstart::RegistryMirror;

/// The entries for a worker's configuration. The last mirror of a host counts.
pub fn worker_entries(mirrors: &[RegistryMirror]) -> String {
    let pairs = mirrors.iter().map(|mirror| (&mirror.host, &mirror.url));
    let by_host: std::collections::BTreeMap<_, _> = pairs.collect();
    let entries = by_host.into_iter().map(|(host, url)| {
        let url = toml::Value::from(url.as_str());
        format!("\n[[bake.registries]]\nhost = \"{host}\"\nmirror = {url}\n")
    });
    entries.collect::<Vec<String>>().concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_is_for_docker_hub_unless_it_names_a_host() {
        let mirrors = ["http://127.0.0.1:5000", "ghcr.io=https://hub.test/github"];
        let mirrors = mirrors.map(|text| RegistryMirror::parse(text).unwrap());
        let config: toml::Table = toml::from_str(&worker_entries(&mirrors)).unwrap();
        let entries = &config["bake"]["registries"];
        assert_eq!(entries[0]["host"].as_str(), Some("docker.io"));
        assert_eq!(entries[1]["host"].as_str(), Some("ghcr.io"));
        assert_eq!(
            entries[1]["mirror"].as_str(),
            Some("https://hub.test/github")
        );
        for text in [
            "hub.test",
            "a b=http://hub.test",
            "https://me:secret@hub.test",
        ] {
            assert!(RegistryMirror::parse(text).is_err(), "{text}");
        }
    }
}
