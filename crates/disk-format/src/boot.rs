//! The files of a signed boot chain in the boot partition.

use crate::command_line;

pub const KERNEL: &str = "VMLINUZ";

pub const RAM_DISK: &str = "INITRD.IMG";

/// The paths where signed GRUB builds look for their menu. Each binary contains the path that it
/// uses.
pub const MENUS: [&str; 2] = ["EFI/DEBIAN/GRUB.CFG", "EFI/UBUNTU/GRUB.CFG"];

/// Parses the release and command line from a menu that a bake generated. Returns `None` for
/// other menus.
pub fn read_menu(text: &str) -> Option<(String, String)> {
    let line = |start: &str| text.lines().find_map(|line| line.strip_prefix(start));
    let arguments = line("linux ")?.strip_prefix('/')?.strip_prefix(KERNEL)?;
    Some((
        line("set release=")?.to_owned(),
        command_line::from_grub(arguments).join(" "),
    ))
}
