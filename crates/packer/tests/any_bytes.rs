//! Whatever bytes are taken as a template: it ends, in bounded time and memory, without a panic.
//!
//! Begins with the templates of the other tests and cuts, repeats, nests and mixes them. Every run
//! tries a few thousand from one seed; `OAST_FUZZ_SECONDS=600` goes on for that long and prints how
//! far it came. The fuzz target `packer_template` does the same with coverage.

use std::path::{Path, PathBuf};
use std::time::Duration;

use oast_daemon::clock::{Clock, SystemClock};
use oast_daemon::config::process_env;

/// Inputs of every run.
const INPUTS: u64 = 1_500;
/// The longest input.
const LENGTH_MAX: usize = 64 << 10;
/// What templates are made of, and what is known to be hard.
const PIECES: [&str; 44] = [
    "${",
    "%{",
    "}",
    "{",
    "[",
    "]",
    "(",
    ")",
    "\"",
    "<<-EOT\n",
    "\nEOT\n",
    "\n",
    "~",
    "...",
    "*",
    ".",
    "=",
    "=>",
    "?",
    ":",
    "for a in b : a",
    "%{ for x in var.names ~}",
    "%{ endfor }",
    "%{ if true }",
    "%{ else }",
    "%{ endif }",
    "local.a",
    "var.names",
    "[*]",
    "setproduct(",
    "format(\"%9999d\", ",
    "replace(",
    "range(1024)",
    "!",
    "-",
    "null",
    "1e999",
    "\\u",
    "{{ user `a` }}",
    "{{",
    "}}",
    "\u{feff}",
    "é",
    "dynamic \"provisioner\" {\nfor_each = range(900)\ncontent {}\n}\n",
];

/// xorshift64*: the same inputs on every machine.
struct Dice(u64);

impl Dice {
    fn next(&mut self, below: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        let drawn = self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 33;
        usize::try_from(drawn).unwrap_or(0) % below.max(1)
    }
}

fn seeds(folder: &Path, all: &mut Vec<Vec<u8>>) {
    let entries = std::fs::read_dir(folder).expect("a folder of the test");
    let mut paths: Vec<PathBuf> = entries
        .map(|entry| entry.expect("an entry").path())
        .collect();
    paths.sort();
    for path in paths {
        if path.is_dir() {
            seeds(&path, all);
        } else if path
            .extension()
            .is_some_and(|end| ["hcl", "json", "cfg"].iter().any(|known| end == *known))
            || path.ends_with("user-data")
        {
            let mut input = vec![u8::from(path.extension().is_some_and(|end| end == "hcl"))];
            input.extend(std::fs::read(&path).expect("a file of the test"));
            all.push(input);
        }
    }
}

fn changed(dice: &mut Dice, seeds: &[Vec<u8>]) -> Vec<u8> {
    let mut input = seeds[dice.next(seeds.len())].clone();
    input[0] = u8::try_from(dice.next(256)).unwrap_or(0);
    for _ in 0..=dice.next(8) {
        let at = 1 + dice.next(input.len() - 1);
        let end = (at + 1 + dice.next(40)).min(input.len());
        match dice.next(6) {
            0 => drop(input.drain(at.min(end)..end)),
            1 => {
                let piece = PIECES[dice.next(PIECES.len())].repeat(1 + dice.next(3));
                input.splice(at..at, piece.into_bytes());
            }
            2 => {
                let piece = PIECES[dice.next(PIECES.len())].repeat(1 << dice.next(12));
                input.splice(at..at, piece.into_bytes());
            }
            3 => {
                let other = &seeds[dice.next(seeds.len())];
                let from = 1 + dice.next(other.len() - 1);
                let to = (from + dice.next(200)).min(other.len());
                input.splice(at..at, other[from..to].to_vec());
            }
            4 => {
                let again = input[at.min(end)..end].repeat(1 + dice.next(30));
                input.splice(at..at, again);
            }
            _ => {
                if let Some(byte) = input.get_mut(at) {
                    *byte = u8::try_from(dice.next(256)).unwrap_or(0);
                }
            }
        }
        if input.len() < 2 {
            input.extend(b" \n");
        }
        input.truncate(LENGTH_MAX);
    }
    input
}

#[test]
fn arbitrary_input_is_parsed_without_a_panic_or_a_hang() {
    let mut all = Vec::new();
    seeds(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata"),
        &mut all,
    );
    let seconds = process_env("OAST_FUZZ_SECONDS").and_then(|text| text.parse().ok());
    let limit = seconds.map(Duration::from_secs);
    let seed = process_env("OAST_FUZZ_SEED")
        .and_then(|text| text.parse().ok())
        .unwrap_or(17);
    let mut dice = Dice(seed);
    let begun = SystemClock.monotonic();
    let mut count = 0_u64;
    let last = std::env::temp_dir().join(format!("oast-packer-input-{}", std::process::id()));
    while limit.map_or(count < INPUTS, |limit| {
        SystemClock.monotonic() - begun < limit
    }) {
        let input = changed(&mut dice, &all);
        if limit.is_some() {
            // Read it when the process was ended.
            std::fs::write(&last, &input).expect("write the input");
        }
        oast_packer::fuzz_template(&input);
        count += 1;
    }
    let _ = std::fs::remove_file(&last);
    if limit.is_some() {
        std::fs::write(last.with_extension("count"), count.to_string()).expect("write the count");
    }
}
