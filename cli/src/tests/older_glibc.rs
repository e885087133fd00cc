//! The build script's redirection of calls to an older glibc.

#[path = "../../build/glibc.rs"]
mod glibc;

use std::fs;
use std::process::Command;

#[test]
fn only_functions_that_are_too_new_and_have_a_substitute_are_redirected() {
    let symbols = "0001 T fmod@@GLIBC_2.38\n0002 T fmod@GLIBC_2.2.5\n\
                   0003 i exp@@GLIBC_2.29\n0004 T exp@GLIBC_2.2.5\n\
                   0005 W speed@@GLIBC_2.42\n0006 T speed@GLIBC_2.4\n0007 T speed@GLIBC_2.34\n\
                   0008 T __isoc23_strtol@@GLIBC_2.38\n0009 W strtol@@GLIBC_2.2.5\n\
                   000a T pidfd_spawnp@@GLIBC_2.39\n000b T strlcpy@@GLIBC_2.38\n\
                   000c D table@@GLIBC_2.40\n000d D table@GLIBC_2.3\n\
                   000e T inner@@GLIBC_PRIVATE\n0000 A GLIBC_2.38\n";
    let found = glibc::redirections(symbols, (2, 35));
    let found: Vec<_> = found.iter().map(|(a, b)| (*a, b.as_deref())).collect();
    let expected = [
        ("__isoc23_strtol", Some("strtol@GLIBC_2.2.5")),
        ("fmod", Some("fmod@GLIBC_2.2.5")),
        ("pidfd_spawnp", None),
        ("speed", Some("speed@GLIBC_2.34")),
    ];
    assert_eq!(found, expected);
}

/// Every supported host has newer versions of `pow` and `pthread_create` than glibc 2.28.
#[test]
fn a_program_for_an_older_glibc_names_no_newer_version_and_works() {
    let source = "#include <math.h>\n#include <pthread.h>\n#include <stdio.h>\n\
        static volatile double number = 2;\n\
        static void *work(void *none) { number = pow(number, 10.5); return none; }\n\
        int main(void) { pthread_t thread; pthread_create(&thread, 0, work, 0);\n\
        pthread_join(thread, 0); printf(\"%.0f\", number); }\n";
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("main.c"), source).unwrap();
    let run = |command: &mut Command| {
        let output = command.current_dir(folder.path()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let newest_version = |arguments: &[String]| {
        run(Command::new("cc").args(["main.c", "-lm"]).args(arguments));
        assert_eq!(run(&mut Command::new(folder.path().join("a.out"))), "1448");
        let headers = run(Command::new("objdump").args(["-p", "a.out"]));
        let minor = |rest: &str| rest.split(['.', '\n']).next()?.parse::<u32>().ok();
        headers.split("GLIBC_2.").filter_map(minor).max().unwrap()
    };
    assert!(newest_version(&[]) > 28);
    let arguments = glibc::link_arguments((2, 28), folder.path()).unwrap();
    assert!(newest_version(&arguments) <= 28);
}
