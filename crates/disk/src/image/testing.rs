//! Fixtures for tests that build disks, in this crate and in the worker.

/// The list of applets that a busybox needs for the initrd.
pub const FAKE_BUSYBOX: &str = "\0hexdump\0insmod\0ls\0mount\0reboot\0sh\0sleep\0switch_root\0";

/// The smallest PE32+ header that has room for sections.
#[must_use]
pub fn fake_stub() -> Vec<u8> {
    let mut pe = vec![0; 0x600];
    pe[..2].copy_from_slice(b"MZ");
    pe[0x3c] = 0x80;
    pe[0x80..0x84].copy_from_slice(b"PE\0\0");
    pe[0x84..0x86].copy_from_slice(&0x8664_u16.to_le_bytes());
    pe[0x86] = 1;
    pe[0x94] = 112;
    pe[0x98..0x9a].copy_from_slice(&0x20b_u16.to_le_bytes());
    let mut put = |at: usize, value: u32| pe[at..at + 4].copy_from_slice(&value.to_le_bytes());
    put(0x98 + 32, 0x1000);
    put(0x98 + 36, 0x200);
    put(0x98 + 60, 0x400);
    let row = 0x98 + 112;
    put(row + 8, 0x123);
    put(row + 12, 0x1000);
    put(row + 16, 0x200);
    put(row + 20, 0x400);
    pe[row..row + 5].copy_from_slice(b".text");
    pe
}
