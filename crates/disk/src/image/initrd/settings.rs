//! The image's own configuration of its initrd: that of initramfs-tools, dracut and modprobe.

use std::collections::{BTreeMap, BTreeSet};

use crate::layer::UnpackedLayer;
use crate::layer::stack::files_inside;

/// The start of the path of an initrd that initramfs-tools generated.
pub const GENERATED: &str = "boot/initrd.img-";
/// The files and directories that are read, each with its format.
pub const SOURCES: [(&str, SettingsFormat); 7] = [
    ("usr/share/initramfs-tools/modules.d", SettingsFormat::List),
    ("etc/initramfs-tools/modules", SettingsFormat::List),
    ("etc/dracut.conf", SettingsFormat::Dracut),
    ("etc/dracut.conf.d", SettingsFormat::Dracut),
    ("lib/modprobe.d", SettingsFormat::Modprobe),
    ("usr/lib/modprobe.d", SettingsFormat::Modprobe),
    ("etc/modprobe.d", SettingsFormat::Modprobe),
];
/// Scripts here can do anything, so only initramfs-tools can apply them.
const SCRIPTS: [&str; 2] = ["etc/initramfs-tools/hooks", "etc/initramfs-tools/scripts"];

/// The syntax of a configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingsFormat {
    /// A module and its options per line.
    List,
    Dracut,
    Modprobe,
}

/// The path of a hook or script that the image adds to its initrd, if it has one.
pub fn initramfs_script(layers: &[UnpackedLayer]) -> Option<&str> {
    let mut scripts = SCRIPTS
        .iter()
        .flat_map(|folder| files_inside(layers, folder));
    scripts.next()
}

/// Whether initramfs-tools has generated an initrd in the image.
pub fn has_generated_initrd(layers: &[UnpackedLayer]) -> bool {
    let files = files_inside(layers, "boot");
    files.iter().any(|path| path.starts_with(GENERATED))
}

/// What the image says about the initrd's modules. Names have `_` instead of `-`.
#[derive(Debug, Default)]
pub struct ModuleSettings {
    /// Modules to load before the usual drivers, in order.
    pub added: Vec<String>,
    /// Modules that are loaded only if they are added, or if another one needs them.
    pub blocked: BTreeSet<String>,
    /// The options of each module, each after a space.
    pub options: BTreeMap<String, String>,
}

impl ModuleSettings {
    /// Adds the settings of one file.
    pub fn read(&mut self, path: &str, format: SettingsFormat, text: &str) {
        if format != SettingsFormat::List && !path.ends_with(".conf") {
            return;
        }
        let name = |word: &str| word.replace('-', "_");
        for line in text.replace("\\\n", " ").lines() {
            let line = line.split('#').next().unwrap_or_default();
            let words: Vec<&str> = line.split_whitespace().collect();
            match (format, words.as_slice()) {
                (SettingsFormat::List, [module, options @ ..]) => {
                    self.added.push(name(module));
                    self.add_options(name(module), options);
                }
                (SettingsFormat::Modprobe, ["options", module, options @ ..]) => {
                    self.add_options(name(module), options);
                }
                (SettingsFormat::Modprobe, ["blacklist", module]) => {
                    self.blocked.insert(name(module));
                }
                (SettingsFormat::Modprobe, ["install", module, command])
                    if command.ends_with("/true") || command.ends_with("/false") =>
                {
                    self.blocked.insert(name(module));
                }
                (SettingsFormat::Dracut, _) => {
                    let (key, value) = line.split_once('=').unwrap_or_default();
                    let modules = value
                        .split([' ', '\t', '"', '\''])
                        .filter(|it| !it.is_empty());
                    match key.trim().trim_end_matches('+') {
                        "add_drivers" | "force_drivers" => self.added.extend(modules.map(name)),
                        "omit_drivers" => self.blocked.extend(modules.map(name)),
                        _ => {}
                    }
                }
                _ => {}
            }
        }
    }

    fn add_options(&mut self, module: String, options: &[&str]) {
        let module_options = self.options.entry(module).or_default();
        module_options.extend(options.iter().flat_map(|option| [" ", *option]));
    }
}
