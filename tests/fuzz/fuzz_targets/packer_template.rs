//! `cargo fuzz run packer_template`
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    oast_packer::fuzz_template(bytes);
});
