use std::fs;
use std::process::Command;

use camino::Utf8PathBuf;
use oast_daemon::testing::have_program;

use super::*;

const MIB: usize = 1 << 20;

struct Place(tempfile::TempDir);

impl Place {
    fn new() -> Place {
        Place(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> Utf8PathBuf {
        Utf8Path::from_path(self.0.path()).unwrap().join(name)
    }

    /// A disk with holes, data and a length that is no multiple of anything but sectors.
    fn disk(&self) -> Vec<u8> {
        let mut content = vec![0_u8; 5 * MIB + 12 * 1024];
        let mut state = 7_u32;
        for (at, byte) in content.iter_mut().enumerate() {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            // Noise, text and nothing, in pieces that no cluster begins with.
            *byte = match (at + 3000) / 200_000 % 3 {
                0 => state.to_be_bytes()[0],
                1 => b'a' + (at % 7) as u8,
                _ => 0,
            };
        }
        fs::write(self.path("disk.raw"), &content).unwrap();
        content
    }

    fn convert(&self, args: &[&str], name: &str) -> Utf8PathBuf {
        let out = self.path(name);
        let output = Command::new("qemu-img")
            .args(["convert", "-f", "raw"])
            .args(args)
            .args([self.path("disk.raw").as_str(), out.as_str()])
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{args:?}: {said}");
        out
    }

    fn read(&self, file: &Utf8Path, limit: u64) -> Result<Vec<u8>, MediaError> {
        let out = self.path("out.raw");
        let _ = fs::remove_file(&out);
        let len = convert_to_raw(file, &out, limit, &CancellationToken::new())?;
        assert!(!self.path("out.unpacked").exists(), "parts are left");
        let bytes = fs::read(&out).unwrap();
        assert_eq!(bytes.len() as u64, len);
        Ok(bytes)
    }
}

#[test]
fn every_form_that_qemu_img_writes_is_the_same_disk() {
    if !have_program("qemu-img") {
        return;
    }
    let place = Place::new();
    let disk = place.disk();
    let forms: [(&str, &[&str]); 10] = [
        ("raw", &["-O", "raw"]),
        ("qcow2", &["-O", "qcow2"]),
        ("old qcow2", &["-O", "qcow2", "-o", "compat=0.10"]),
        ("small clusters", &["-O", "qcow2", "-o", "cluster_size=512"]),
        ("large clusters", &["-O", "qcow2", "-o", "cluster_size=2M"]),
        ("compressed", &["-c", "-O", "qcow2"]),
        (
            "compressed with zstd",
            &["-c", "-O", "qcow2", "-o", "compression_type=zstd"],
        ),
        (
            "compressed small clusters",
            &["-c", "-O", "qcow2", "-o", "cluster_size=4096"],
        ),
        ("dynamic VHD", &["-O", "vpc", "-o", "force_size=on"]),
        (
            "fixed VHD",
            &["-O", "vpc", "-o", "subformat=fixed,force_size=on"],
        ),
    ];
    for (name, args) in forms {
        let file = place.convert(args, &name.replace(' ', "-"));
        assert!(place.read(&file, u64::MAX).unwrap() == disk, "{name}");
    }
    for (name, args) in [
        ("a raw disk in zstd", &["-O", "raw"][..]),
        ("qcow2 in zstd", &["-O", "qcow2"]),
    ] {
        let file = place.convert(args, "plain");
        let packed = place.path("packed.zst");
        fs::write(
            &packed,
            zstd::encode_all(fs::read(&file).unwrap().as_slice(), 1).unwrap(),
        )
        .unwrap();
        assert!(place.read(&packed, u64::MAX).unwrap() == disk, "{name}");
    }
}

#[test]
fn unsupported_disk_images_are_refused_with_a_fix() {
    if !have_program("qemu-img") {
        return;
    }
    let place = Place::new();
    place.disk();
    let cases: [(&[&str], &str); 4] = [
        (
            &["-O", "vhdx"],
            "is VHDX; only raw, VHD and qcow2 are supported",
        ),
        (&["-O", "vmdk"], "is VMDK"),
        (
            &["-O", "qcow2", "-o", "extended_l2=on,cluster_size=64k"],
            "uses extended L2 entries",
        ),
        (
            &["-O", "qcow2", "-o", "data_file=data,data_file_raw=on"],
            "uses an external data file",
        ),
    ];
    for (args, wanted) in cases {
        let data = format!("data_file={}", place.path("data"));
        let args: Vec<String> = args
            .iter()
            .map(|arg| arg.replace("data_file=data", &data))
            .collect();
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let file = place.convert(&args, "other");
        let err = place.read(&file, u64::MAX).unwrap_err();
        assert!(
            err.is_user_error() && err.to_string().contains(wanted),
            "{err}"
        );
    }
    let child = place.path("child.qcow2");
    let whole = place.convert(&["-O", "qcow2"], "whole.qcow2");
    let made = Command::new("qemu-img")
        .args(["create", "-q", "-f", "qcow2", "-F", "qcow2", "-b"])
        .args([whole.as_str(), child.as_str()])
        .status();
    assert!(made.unwrap().success());
    let err = place.read(&child, u64::MAX).unwrap_err();
    assert!(err.to_string().contains("has a backing file"), "{err}");
    let err = place.read(&whole, 1 << 20).unwrap_err();
    assert!(
        err.to_string().contains("1048576 bytes of content"),
        "{err}"
    );
}

/// Whatever is done to a file, it is read or refused, and no more is written than allowed.
#[test]
fn damaged_files_are_read_or_refused_with_a_user_error() {
    if !have_program("qemu-img") {
        return;
    }
    let place = Place::new();
    place.disk();
    let forms: [&[&str]; 3] = [
        &["-O", "qcow2", "-o", "cluster_size=512"],
        &["-c", "-O", "qcow2", "-o", "cluster_size=4096"],
        &["-O", "vpc"],
    ];
    for args in forms {
        let file = place.convert(args, "whole");
        let whole = fs::read(&file).unwrap();
        let mut state = 11_u64;
        let mut next = |below: usize| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            usize::try_from(state >> 33).unwrap() % below
        };
        for _ in 0..60 {
            let mut bytes = whole.clone();
            for _ in 0..=next(4) {
                // Headers and tables lie at the start.
                let at = next(bytes.len().min(8192));
                bytes[at] ^= 1 << next(8);
            }
            if next(3) == 0 {
                bytes.truncate(next(whole.len()));
            }
            fs::write(&file, &bytes).unwrap();
            let _ = fs::remove_file(place.path("out.raw"));
            let read = convert_to_raw(
                &file,
                &place.path("out.raw"),
                64 << 20,
                &CancellationToken::new(),
            );
            if let Err(err) = read {
                assert!(err.is_user_error(), "{err:?}");
            }
        }
    }
}
