//! The keys that answer files can have, supported or not. They tell a misspelled key from a feature
//! that Oast lacks.

use oast_model::document::suggest::nearest_match;
use oast_model::document::{DiagnosticCode, DiagnosticSeverity, TextSpan, YamlNode, YamlValue};

use super::{AnswerRemark, InstallerAnswers};
use crate::problem::unknown_key_hint;

/// The keys of one map of a format.
#[derive(Debug, Clone, Copy)]
pub(super) struct FormatKeys {
    /// The map's name in messages.
    owner: &'static str,
    /// The keys, separated by spaces.
    names: &'static str,
}

pub(super) const CLOUD_CONFIG: FormatKeys = FormatKeys {
    owner: "`#cloud-config`",
    names: "allow_public_ssh_keys ansible apk_repos apt apt_pipelining apt_preserve_sources_list \
        apt_proxy apt_reboot_if_required apt_sources apt_update apt_upgrade authkey_hash autoinstall \
        bootcmd byobu_by_default ca-certs ca_certs chef chpasswd cloud_config_modules \
        cloud_final_modules cloud_init_modules create_hostname_file datasource datasource_list \
        device_aliases disable_ec2_metadata disable_root disable_root_opts disk_setup drivers fan \
        final_message fqdn fs_setup groups growpart grub-dpkg grub_dpkg hostname keyboard landscape \
        launch-index locale locale_configfile lxd manage_etc_hosts manage_resolv_conf mcollective \
        merge_how merge_type mount_default_fields mounts network no_ssh_fingerprints ntp output \
        package_reboot_if_required package_update package_upgrade packages password phone_home \
        power_state prefer_fqdn_over_hostname preserve_hostname puppet random_seed reporting \
        resize_rootfs resolv_conf rh_subscription rpi rsyslog runcmd salt_minion snap spacewalk ssh \
        ssh_authorized_keys ssh_deletekeys ssh_fp_console_blacklist ssh_genkeytypes ssh_import_id \
        ssh_key_console_blacklist ssh_keys ssh_publish_hostkeys ssh_pwauth ssh_quiet_keygen swap \
        system_info timezone ubuntu_advantage ubuntu_pro updates user users vendor_data version \
        wireguard write_files yum_repo_dir yum_repos zypper",
};
pub(super) const CLOUD_USER: FormatKeys = FormatKeys {
    owner: "a user",
    names: "create_groups doas expiredate gecos groups hashed_passwd homedir inactive lock_passwd \
        name no_create_home no_log_init no_user_group passwd plain_text_passwd primary_group \
        selinux_user shell snapuser ssh_authorized_keys ssh_import_id ssh_redirect_user sudo system uid",
};
pub(super) const CLOUD_FILE: FormatKeys = FormatKeys {
    owner: "an entry of `write_files`",
    names: "append content defer encoding owner path permissions source",
};
pub(super) const AUTOINSTALL: FormatKeys = FormatKeys {
    owner: "`autoinstall`",
    names: "active-directory apt codecs debconf-selections drivers early-commands error-commands \
        identity interactive-sections kernel kernel-crash-dumps keyboard late-commands locale \
        network oem packages proxy refresh-installer reporting shutdown snaps source ssh storage \
        timezone ubuntu-advantage ubuntu-pro updates user-data version zdevs",
};
/// The maps within `autoinstall` from which Oast takes values, by their keys.
const SECTIONS: [(&str, FormatKeys); 3] = [
    (
        "identity",
        FormatKeys {
            owner: "`identity`",
            names: "groups hostname password realname username",
        },
    ),
    (
        "kernel",
        FormatKeys {
            owner: "`kernel`",
            names: "flavor package",
        },
    ),
    (
        "ssh",
        FormatKeys {
            owner: "`ssh`",
            names: "allow-pw authorized-keys install-server",
        },
    ),
];
/// Debian's installer has thousands of questions. These are the supported ones, and the valid ones
/// that resemble them.
pub(super) const PRESEED: FormatKeys = FormatKeys {
    owner: "the installer's answers",
    names: "debian-installer/locale passwd/make-user passwd/root-login passwd/root-password \
        passwd/root-password-crypted passwd/user-default-groups passwd/user-fullname \
        passwd/user-password passwd/user-password-crypted passwd/user-uid passwd/username \
        pkgsel/exclude pkgsel/include preseed/include preseed/late_command tasksel/first time/zone",
};

impl FormatKeys {
    pub(super) fn has(self, name: &str) -> bool {
        self.names.split_whitespace().any(|known| known == name)
    }

    /// Whether a name is not one of the keys, but close to one.
    pub(super) fn is_misspelled(self, name: &str) -> bool {
        !self.has(name) && self.nearest(name).is_some()
    }

    fn nearest(self, name: &str) -> Option<&'static str> {
        nearest_match(name, self.names.split_whitespace())
    }

    fn remark(self, name: &str, place: TextSpan, severity: DiagnosticSeverity) -> AnswerRemark {
        AnswerRemark {
            code: DiagnosticCode::UnknownKey,
            severity,
            place: Some(place),
            message: format!("unknown key `{name}` in {}", self.owner),
            hint: unknown_key_hint(self.nearest(name)),
        }
    }
}

impl InstallerAnswers {
    /// Records the error that a map has no such key.
    pub(super) fn reject_unknown(&mut self, keys: FormatKeys, name: &str, place: TextSpan) {
        self.remarks
            .push(keys.remark(name, place, DiagnosticSeverity::Error));
    }

    /// Warns about the unknown keys of a section of `autoinstall`.
    pub(super) fn warn_about_unknown(&mut self, section: &str, node: &YamlNode) {
        let known_section = SECTIONS.iter().find(|(name, _)| *name == section);
        let (Some((_, keys)), YamlValue::Map(entries)) = (known_section, &node.value) else {
            return;
        };
        let unknown = entries.iter().filter(|(key, _)| !keys.has(&key.text));
        self.remarks.extend(
            unknown.map(|(key, _)| keys.remark(&key.text, key.place, DiagnosticSeverity::Warning)),
        );
    }
}
