//! `cargo fuzz run dockerfile`
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    oast_dockerfile::fuzz_dockerfile(bytes);
});
