//! Decides whether cloud-init, waagent and azure-init will do their work in an Azure VM.

use super::units::{InstalledUnits, StartVerdict, is_masked, obstacle_verdict, program_obstacle};
use crate::inspect::disk::DiskReader;
use crate::inspect::ext4::Ext4ReadError;

const CLOUD_INIT: [&str; 2] = ["/usr/bin/cloud-init", "/usr/local/bin/cloud-init"];
const WAAGENT: [&str; 2] = ["/usr/sbin/waagent", "/usr/bin/waagent"];
const CLOUD_CFG: &str = "etc/cloud/cloud.cfg";
const CLOUD_FOLDER: &str = "etc/cloud/cloud.cfg.d";
const CLOUD_DISABLED: &str = "/etc/cloud/cloud-init.disabled";
const CLOUD_GENERATOR: &str = "/etc/systemd/system-generators/cloud-init-generator";
const DS_IDENTIFY: &str = "/etc/cloud/ds-identify.cfg";
/// The configuration of waagent.
pub const WAAGENT_CONF: &str = "/etc/waagent.conf";

/// The agents of an image.
#[derive(Debug)]
pub struct InstalledAgents<'d> {
    disk: &'d DiskReader,
    units: &'d InstalledUnits<'d>,
    /// The path of cloud-init, if it is installed.
    pub cloud_init: Option<&'static str>,
    /// The path of waagent, if it is installed.
    pub waagent: Option<&'static str>,
    waagent_conf: Option<String>,
}

impl<'d> InstalledAgents<'d> {
    /// Finds the agents.
    pub fn read(
        disk: &'d DiskReader,
        units: &'d InstalledUnits<'d>,
    ) -> Result<Self, Ext4ReadError> {
        let first = |paths: [&'static str; 2]| -> Result<Option<&'static str>, Ext4ReadError> {
            for path in paths {
                if disk.has(path)? {
                    return Ok(Some(path));
                }
            }
            Ok(None)
        };
        Ok(InstalledAgents {
            disk,
            units,
            cloud_init: first(CLOUD_INIT)?,
            waagent: first(WAAGENT)?,
            waagent_conf: disk.text(WAAGENT_CONF)?,
        })
    }

    /// The last value of a setting of waagent, in lower case; empty if it is not set.
    pub fn waagent_setting(&self, key: &str) -> String {
        let lines = self.waagent_conf.as_deref().unwrap_or_default().lines();
        let mut settings = lines.filter_map(|line| line.split('#').next()?.split_once('='));
        let last = settings.rfind(|(name, _)| name.trim() == key);
        let value = last.map_or("", |(_, value)| value.trim().trim_matches('"'));
        value.to_ascii_lowercase()
    }

    /// Why cloud-init does not provision a VM.
    pub fn cloud_init_obstacle(&self) -> StartVerdict {
        let Some(program) = self.cloud_init else {
            let fix = "add the step `packages: [cloud-init]`";
            return obstacle_verdict("/usr", "cloud-init is not installed", fix);
        };
        if let Some(blocker) = program_obstacle(self.disk, program)? {
            return Ok(Some(blocker));
        }
        let disabled = "cloud-init is disabled";
        if self.disk.has(CLOUD_DISABLED)? {
            return obstacle_verdict(CLOUD_DISABLED, disabled, "remove that file");
        }
        if is_masked(self.disk, CLOUD_GENERATOR)? {
            return obstacle_verdict(CLOUD_GENERATOR, disabled, "remove that file");
        }
        if self.units.has_argument("cloud-init=disabled") {
            let fix = "remove cloud-init=disabled";
            return obstacle_verdict("kernel command line", disabled, fix);
        }
        let identify = self.disk.text(DS_IDENTIFY)?.unwrap_or_default();
        for (key, value) in identify.lines().filter_map(|line| line.split_once(':')) {
            let is_off = key == "policy" && value.trim().starts_with("disabled");
            if is_off || (key == "datasource" && !value.contains("Azure")) {
                let reason = "cloud-init does not check for the Azure data source";
                return obstacle_verdict(DS_IDENTIFY, reason, format!("remove `{key}`"));
            }
        }
        // Without a list, cloud-init tries all data sources.
        if let Some((path, list)) = effective_datasources(self.disk)?
            && !list.iter().any(|source| source == "Azure")
        {
            let list = list.join(", ");
            let reason = format!("cloud-init uses only the data sources [{list}], not Azure");
            return obstacle_verdict(&format!("/{path}"), reason, "datasource_list: [ Azure ]");
        }
        if let Some(blocker) = self.units.mask("cloud-init.target")? {
            return Ok(Some(blocker));
        }
        // The local stage reports to Azure, and the network stage creates the user. Version 24.3
        // renamed the latter and moved the work of both into one process.
        let stages: &[&str] = match self.units.has("cloud-init-main.service") {
            true => &[
                "cloud-init-main.service",
                "cloud-init-local.service",
                "cloud-init-network.service",
            ],
            false => &["cloud-init-local.service", "cloud-init.service"],
        };
        for stage in stages {
            if let Some(blocker) = self.units.start_obstacle(stage)? {
                return Ok(Some(blocker));
            }
        }
        Ok(None)
    }

    /// Why waagent does not start.
    fn waagent_obstacle(&self) -> StartVerdict {
        let Some(program) = self.waagent else {
            let fix = "install waagent (walinuxagent on Ubuntu) in a step";
            return obstacle_verdict("/usr", "waagent is not installed", fix);
        };
        if let Some(blocker) = program_obstacle(self.disk, program)? {
            return Ok(Some(blocker));
        }
        if self.waagent_conf.is_none() {
            let fix = "keep the file that the package installs";
            return obstacle_verdict(WAAGENT_CONF, "waagent has no configuration", fix);
        }
        // Debian and Ubuntu use the first name, and other distributions the second.
        match self.units.start_obstacle("walinuxagent.service")? {
            Some(_) if self.units.starts("waagent.service")? => Ok(None),
            Some(_) if !self.units.has("walinuxagent.service") => {
                self.units.start_obstacle("waagent.service")
            }
            verdict => Ok(verdict),
        }
    }

    /// Why waagent does not provision a VM by itself.
    pub fn waagent_provisioning_obstacle(&self) -> StartVerdict {
        if let Some(blocker) = self.waagent_obstacle()? {
            return Ok(Some(blocker));
        }
        let agent = self.waagent_setting("Provisioning.Agent");
        // With `auto`, waagent waits for an enabled cloud-init, whatever that one's data source is.
        let is_automatic = matches!(agent.as_str(), "" | "auto");
        let waits = agent == "cloud-init"
            || self.waagent_setting("Provisioning.UseCloudInit") == "y"
            || (is_automatic && self.units.starts("cloud-init-local.service")?);
        let is_off = agent == "disabled" || self.waagent_setting("Provisioning.Enabled") == "n";
        let reason = match (waits, is_off) {
            (true, _) => "waagent leaves provisioning to cloud-init",
            (false, true) => "waagent's provisioning is turned off",
            (false, false) => return Ok(None),
        };
        let fix = "install and enable cloud-init, or set Provisioning.Agent=waagent";
        obstacle_verdict(WAAGENT_CONF, reason, fix)
    }

    /// Why waagent installs no extensions and runs no commands.
    pub fn extensions_obstacle(&self) -> StartVerdict {
        match self.waagent_obstacle()? {
            None if self.waagent_setting("Extensions.Enabled") == "n" => obstacle_verdict(
                WAAGENT_CONF,
                "waagent.conf has Extensions.Enabled=n",
                "set Extensions.Enabled=y",
            ),
            verdict => Ok(verdict),
        }
    }
}

/// The effective data source list and its file. The last file by name wins.
fn effective_datasources(
    disk: &DiskReader,
) -> Result<Option<(String, Vec<String>)>, Ext4ReadError> {
    let mut last = None;
    let folder = disk.paths(&[CLOUD_FOLDER])?;
    let files = folder.iter().filter(|path| path.ends_with(".cfg"));
    for path in [CLOUD_CFG].into_iter().chain(files.map(String::as_str)) {
        let text = disk.text(path)?.unwrap_or_default();
        if let Some(list) = parse_datasource_list(&text) {
            last = Some((path.to_owned(), list));
        }
    }
    Ok(last)
}

/// `datasource_list: [ Azure, None ]`, also over several lines.
fn parse_datasource_list(text: &str) -> Option<Vec<String>> {
    let mut lines = text
        .lines()
        .map(|line| line.split('#').next().unwrap_or_default());
    let rest = lines.find_map(|line| line.strip_prefix("datasource_list:"))?;
    let mut all = rest.trim().to_owned();
    let open = all.starts_with('[');
    if !all.contains(']') {
        for line in lines {
            let item = line.trim();
            if !open && !item.starts_with("- ") && !item.is_empty() {
                break;
            }
            all.push(' ');
            all.push_str(item.trim_start_matches("- "));
            all.push(',');
            if item.contains(']') {
                break;
            }
        }
    }
    let names = all
        .split(['[', ']', ',', ' '])
        .map(|name| name.trim_matches(['"', '\'']));
    Some(
        names
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_way_to_write_a_list_of_datasources_is_read() {
        for (text, wanted) in [
            ("datasource_list: [ Azure ]\n", Some(vec!["Azure"])),
            (
                "# x\ndatasource_list: ['NoCloud', \"Azure\"] # both\n",
                Some(vec!["NoCloud", "Azure"]),
            ),
            (
                "datasource_list:\n  - Azure\n  - None\nusers: []\n",
                Some(vec!["Azure", "None"]),
            ),
            (
                "datasource_list: [\n  NoCloud,\n  None ]\n",
                Some(vec!["NoCloud", "None"]),
            ),
            ("# datasource_list: [ Azure ]\n", None),
        ] {
            let wanted =
                wanted.map(|names| names.into_iter().map(str::to_owned).collect::<Vec<_>>());
            assert_eq!(parse_datasource_list(text), wanted, "{text}");
        }
    }
}
