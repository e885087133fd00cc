//! Turns the report of a push that git has accepted, but the farm has not, into a refusal.

/// Text per packet. It fits both kinds of side band.
const TEXT_MAX: usize = 900;
const FLUSH: &[u8] = b"0000";
const DATA_BAND: u8 = 1;
const MESSAGE_BAND: u8 = 2;

/// Why none of a push's refs has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PushRefusal {
    /// What git prints after each ref.
    pub summary: &'static str,
    /// What it prints after `remote: error:`.
    pub cause: String,
}

/// The report with every accepted ref refused. None if the client has asked for no report, or it
/// is incomplete.
pub(super) fn with_refs_refused(report: &[u8], refusal: &PushRefusal) -> Option<Vec<u8>> {
    let has_bands = matches!(report.get(4), Some(1..=3));
    let (mut status, mut messages) = (Vec::new(), Vec::new());
    if has_bands {
        for packet in packets_before_flush(report)? {
            match packet.split_first()? {
                (&DATA_BAND, data) => status.extend_from_slice(data),
                (_, text) => messages.extend_from_slice(text),
            }
        }
    }
    let mut changed = Vec::new();
    for line in packets_before_flush(if has_bands { &status } else { report })? {
        let summary = refusal.summary.as_bytes();
        match line.strip_prefix(b"ok ").map(<[u8]>::trim_ascii_end) {
            Some(name) => append_packet(&mut changed, &[b"ng ", name, b" ", summary, b"\n"]),
            None => append_packet(&mut changed, &[line]),
        }
    }
    changed.extend_from_slice(FLUSH);
    if !has_bands {
        return Some(changed);
    }
    messages.extend_from_slice(format!("error: {}\n", refusal.cause).as_bytes());
    let mut banded = Vec::new();
    for (band, bytes) in [(MESSAGE_BAND, messages), (DATA_BAND, changed)] {
        for piece in bytes.chunks(TEXT_MAX) {
            append_packet(&mut banded, &[&[band], piece]);
        }
    }
    banded.extend_from_slice(FLUSH);
    Some(banded)
}

/// The contents of the packets before the first flush; None if there is none.
fn packets_before_flush(mut bytes: &[u8]) -> Option<Vec<&[u8]>> {
    let mut packets = Vec::new();
    while !bytes.starts_with(FLUSH) {
        let digits = str::from_utf8(bytes.get(..4)?).ok()?;
        let (packet, rest) = bytes.split_at_checked(usize::from_str_radix(digits, 16).ok()?)?;
        packets.push(packet.get(4..)?);
        bytes = rest;
    }
    Some(packets)
}

fn append_packet(stream: &mut Vec<u8>, parts: &[&[u8]]) {
    let content = parts.concat();
    stream.extend_from_slice(format!("{:04x}", content.len() + 4).as_bytes());
    stream.extend_from_slice(&content);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_refs_can_be_rewritten_as_rejected_with_and_without_a_side_band() {
        let refusal = PushRefusal {
            summary: "moved",
            cause: "why".to_owned(),
        };
        let text = |report: &str| {
            let changed = with_refs_refused(report.as_bytes(), &refusal)?;
            String::from_utf8(changed).ok()
        };
        let status = "000eunpack ok\n000eok refs/a\n0011ng refs/b no\n0000";
        let changed = "000eunpack ok\n0014ng refs/a moved\n0011ng refs/b no\n0000";
        assert_eq!(text(status).as_deref(), Some(changed));
        // A line may be split between packets.
        let (first, second) = status.split_at(17);
        let banded = format!("0008\u{2}hi\n0016\u{1}{first}0025\u{1}{second}0000");
        let expected = format!("0013\u{2}hi\nerror: why\n003c\u{1}{changed}0000");
        assert_eq!(text(&banded), Some(expected));
        for broken in ["", "0001", "0008\u{2}hi\n0000", first] {
            assert_eq!(text(broken), None, "{broken:?}");
        }
    }
}
