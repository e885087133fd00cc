//! How long a large template takes. Nothing is asserted about time: machines differ. Run it alone
//! with `--nocapture` to read the figure.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write as _;

use oast_daemon::clock::{Clock, SystemClock};
use oast_model::time::Timestamp;
use oast_packer::map::PartOutcome;
use oast_packer::{TemplateRequest, explain};

#[test]
fn a_template_of_a_thousand_lines_is_explained() {
    let mut text = String::from("locals {\n  all = [for n in range(50) : \"item-${n}\"]\n");
    for number in 0..200 {
        let _ = writeln!(
            text,
            "  l{number} = \"${{upper(\"x{number}\")}}-${{length(local.all)}}\""
        );
    }
    text.push_str("}\nsource \"azure-chroot\" \"web\" {\n  source = \"Debian:debian-12:12:latest\"\n}\nbuild {\n  sources = [\"azure-chroot.web\"]\n");
    for number in 0..160 {
        let _ = writeln!(
            text,
            "  provisioner \"shell\" {{\n    environment_vars = [\"N=${{local.l{number}}}\"]\n    inline = [\n      \"echo ${{join(\",\", local.all)}}\",\n    ]\n"
        );
        text.truncate(text.trim_end().len());
        text.push_str("\n  }\n");
    }
    text.push_str("}\n");
    let lines = text.lines().count();
    assert!(lines >= 1_000, "{lines}");
    let files = BTreeMap::from([("t.pkr.hcl".to_owned(), text.into_bytes())]);
    let request = TemplateRequest {
        template: "t.pkr.hcl".to_owned(),
        ..TemplateRequest::default()
    };
    let mut best = None;
    for _ in 0..10 {
        let begun = SystemClock.monotonic();
        let read = oast_packer::read(&files, Timestamp(1_767_323_045_000), &request);
        let said = explain::explain_template(&read, &[]).text();
        let took = SystemClock.monotonic() - begun;
        best = Some(best.map_or(took, |best: std::time::Duration| best.min(took)));
        assert!(
            !read.failed() && said.contains("step 160"),
            "{:?}",
            read.problems
        );
        let parts = &read.recipes[0].parts;
        assert!(
            parts
                .iter()
                .all(|part| matches!(part.fate, PartOutcome::Steps(_)))
        );
    }
    let _ = writeln!(std::io::stdout(), "{lines} lines in {best:?}");
}
