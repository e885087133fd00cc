//! Stand-ins for the public images that Dockerfiles start from, built from Debian's packages.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use serde_json::json;

use super::{TestImage, run};
use crate::digest;

const BUSYBOX: &str = "/bin/busybox";
const PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const USERS: &str = "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n";
const GROUPS: &str = "root:x:0:\nnobody:x:65534:\n";
const HELLO: &str =
    "#include <stdio.h>\nint main(void) { return puts(\"hello from musl\") < 0; }\n";
const ALPINE: &str = "NAME=\"Alpine Linux\"\nID=alpine\nVERSION_ID=3.20.0\n";
const APK_DATABASE: &str = "P:busybox\nV:1.35.0-r1\nA:x86_64\nL:GPL-2.0-only\no:busybox\n\n\
    P:musl\nV:1.2.3-r1\nA:x86_64\nL:MIT\no:musl\n\n";
const DISTROLESS: &str = "PRETTY_NAME=\"Distroless\"\nID=debian\nVERSION_ID=\"12\"\n";
const DPKG_STATUS: &str = "Package: busybox-static\nVersion: 1:1.35.0-4\nArchitecture: amd64\n";
/// The documentation and translations that slim images leave out.
const SLIM: &str = "--dpkgopt=path-exclude=/usr/share/man/*\npath-exclude=/usr/share/locale/*\n\
    path-exclude=/usr/share/doc/*\npath-include=/usr/share/doc/*/copyright";

impl TestImage {
    /// A static busybox with all its applets in /bin, and the users `root` and `nobody`.
    pub fn busybox() -> TestImage {
        let applets = run(Command::new(BUSYBOX).arg("--list"), &[]);
        let applets = String::from_utf8_lossy(&applets);
        let mut image = skeleton(USERS, GROUPS)
            .file("/bin/busybox", 0o755, read(BUSYBOX))
            .symlink("/usr/bin/env", "../../bin/busybox");
        for applet in applets.lines().filter(|applet| *applet != "busybox") {
            image = image.symlink(&format!("/bin/{applet}"), "busybox");
        }
        image.config(json!({ "Cmd": ["sh"] }))
    }

    /// Like Alpine: busybox, the musl library, and /usr/bin/musl-hello, which is linked against it.
    pub fn musl() -> TestImage {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let program = folder.path().join("hello");
        let mut compiler = Command::new("musl-gcc");
        compiler.args(["-s", "-x", "c", "-", "-o"]).arg(&program);
        run(&mut compiler, HELLO.as_bytes());
        let loader = format!("/lib/ld-musl-{}.so.1", std::env::consts::ARCH);
        TestImage::busybox()
            .new_layer()
            .file(&loader, 0o755, read(&loader))
            .file("/usr/bin/musl-hello", 0o755, read(program))
            .file("/etc/os-release", 0o644, ALPINE)
            .file("/lib/apk/db/installed", 0o644, APK_DATABASE)
            .config(json!({ "Cmd": ["/bin/sh"] }))
    }

    /// An image without a shell. Its only program is /busybox, and it has the user `nonroot`.
    pub fn distroless() -> TestImage {
        let users = format!("{USERS}nonroot:x:65532:65532:nonroot:/home/nonroot:/sbin/nologin\n");
        skeleton(&users, &format!("{GROUPS}nonroot:x:65532:\n"))
            .file("/busybox", 0o755, read(BUSYBOX))
            .file("/etc/os-release", 0o644, DISTROLESS)
            .file("/var/lib/dpkg/status.d/busybox-static", 0o644, DPKG_STATUS)
    }

    /// Like `debian:12-slim`, with additional packages. It needs mmdebstrap, and is built once per
    /// machine and user.
    pub fn debian(packages: &[&str]) -> TestImage {
        let user = rustix::process::getuid().as_raw();
        let folder = Path::new("/var/tmp").join(format!("oast-stand-ins-{user}"));
        fs::create_dir_all(&folder).expect("a writable folder");
        let packages = packages.join(",");
        let digest = digest::sha256_of(packages.as_bytes());
        let name = format!("debian-12-{}", &digest[digest.len() - 12..]);
        let archive = folder.join(format!("{name}.tar"));
        // Tests in other processes wait for the first one.
        let lock = File::create(folder.join(format!("{name}.lock"))).expect("a writable folder");
        lock.lock().expect("a file can be locked");
        if !archive.exists() {
            let draft = folder.join(format!("{name}.draft.tar"));
            let mut bootstrap = Command::new("mmdebstrap");
            bootstrap.args(["--variant=minbase", "--quiet", SLIM]);
            bootstrap.args((!packages.is_empty()).then(|| format!("--include={packages}")));
            run(bootstrap.arg("bookworm").arg(&draft), &[]);
            fs::rename(draft, &archive).expect("a writable folder");
        }
        TestImage::of_archive(archive).config(json!({ "Env": [PATH], "Cmd": ["bash"] }))
    }
}

/// The accounts and directories that every small image has.
fn skeleton(users: &str, groups: &str) -> TestImage {
    TestImage::empty()
        .file("/etc/passwd", 0o644, users)
        .file("/etc/group", 0o644, groups)
        .directory("/home", 0o755)
        .directory("/root", 0o700)
        .directory("/tmp", 0o1777)
        .directory("/var", 0o755)
        .config(json!({ "Env": [PATH] }))
}

fn read(path: impl AsRef<Path>) -> Vec<u8> {
    let path = path.as_ref();
    fs::read(path).unwrap_or_else(|err| panic!("cannot read {}: {err}", path.display()))
}
