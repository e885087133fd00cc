//! Checks that a busybox has the applets that a script calls. Distributions choose them when they build it.

/// How the script begins that Oast puts into an initrd. It calls each applet as `$bb NAME`.
pub const SCRIPT_START: &str = "#!/bin/busybox sh\n";

/// The applets that `script` calls and `busybox` lacks, sorted.
pub fn missing_applets<'s>(script: &'s str, busybox: &[u8]) -> Vec<&'s str> {
    let calls = script.split("$bb ").skip(1);
    let names = calls.filter_map(|call| call.split_whitespace().next());
    let mut missing: Vec<&str> = names.chain(["sh"]).collect();
    let applets = applet_names(busybox);
    missing.retain(|name| !applets.contains(&name.as_bytes()));
    missing.sort_unstable();
    missing.dedup();
    missing
}

/// busybox searches one sorted list of names, each of which ends with a zero. The same words also occur
/// in its messages, so this takes the longest sorted list that has a shell.
fn applet_names(busybox: &[u8]) -> Vec<&[u8]> {
    let (mut longest, mut list): (Vec<&[u8]>, Vec<&[u8]>) = Default::default();
    for word in busybox.split(|byte| *byte == 0).chain([&b""[..]]) {
        if list.last().is_some_and(|last| *last >= word) {
            if list.len() > longest.len() && list.contains(&&b"sh"[..]) {
                std::mem::swap(&mut longest, &mut list);
            }
            list.clear();
        }
        list.push(word);
    }
    longest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_list_of_applets_counts() {
        let script = "$bb mount a\nx=$($bb findfs b)\nexec $bb switch_root c; $bb findfs d\n";
        let busybox = b"\x7fELF\0findfs\0sh\0\0ls\0mount\0sh\0switch_root\0\0findfs: failed\0";
        assert_eq!(missing_applets(script, busybox), ["findfs"]);
        let all = ["findfs", "mount", "sh", "switch_root"];
        assert_eq!(missing_applets(script, b"#!/bin/false"), all);
    }
}
