//! Plans which ranges of a window to upload: the runs of non-zero pages.
//!
//! Requests are expensive, so nearby runs are merged, with a bound on the zeros sent. Gaps smaller
//! than a file system block are always merged. Larger gaps are merged, smallest first, up to 1/64
//! of the data. Merging continues beyond that only until the window has at most [`MOST_RUNS`] runs.

use super::pages::PAGE;

/// Smaller gaps are always merged, because file systems write blocks of 4 KiB.
const BLOCK: u64 = 4096;
/// Merging may add zeros up to the data size divided by this.
const WASTE_SHARE: u64 = 64;
/// Maximum number of requests for one window.
pub(super) const MOST_RUNS: usize = 64;

/// Bytes from `from` up to `until`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSpan {
    /// The start offset, inclusive.
    pub from: u64,
    /// The end offset, exclusive.
    pub until: u64,
}

impl ByteSpan {
    /// The length in bytes.
    #[must_use]
    pub fn len(self) -> u64 {
        self.until - self.from
    }

    /// Whether the span is empty.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.from == self.until
    }
}

/// The runs of data in a window that starts at `at`. The window must consist of whole pages.
#[must_use]
pub fn data_runs(at: u64, window: &[u8]) -> Vec<ByteSpan> {
    const ZEROS: [u8; 512] = [0; 512];
    let mut spans: Vec<ByteSpan> = Vec::new();
    let mut from = at;
    for page in window.chunks(512) {
        let until = from + page.len() as u64;
        if page != &ZEROS[..page.len()] {
            match spans.last_mut() {
                Some(last) if from - last.until < BLOCK => last.until = until,
                _ => spans.push(ByteSpan { from, until }),
            }
        }
        from = until;
    }
    merge_close_runs(spans)
}

/// Merges runs across the smallest gaps, as long as that is worthwhile.
fn merge_close_runs(runs: Vec<ByteSpan>) -> Vec<ByteSpan> {
    let data: u64 = runs.iter().map(|run| run.len()).sum();
    let mut gaps: Vec<(u64, usize)> = runs
        .windows(2)
        .enumerate()
        .map(|(nth, pair)| (pair[1].from - pair[0].until, nth))
        .collect();
    gaps.sort_unstable();
    let (mut wasted, mut left) = (0, runs.len());
    let mut closed = vec![false; runs.len()];
    for (gap, nth) in gaps {
        let cheap = wasted + gap <= data / WASTE_SHARE;
        if !cheap && left <= MOST_RUNS {
            break;
        }
        closed[nth] = true;
        wasted += gap;
        left -= 1;
    }
    let mut joined: Vec<ByteSpan> = Vec::with_capacity(left);
    let mut open = false;
    for (run, closes) in runs.into_iter().zip(closed) {
        match joined.last_mut() {
            Some(last) if open => last.until = run.until,
            _ => joined.push(run),
        }
        open = closes;
    }
    joined
}

/// Sorts spans and merges those that touch.
pub(super) fn normalize_spans(mut spans: Vec<ByteSpan>) -> Vec<ByteSpan> {
    spans.sort_unstable();
    let mut out: Vec<ByteSpan> = Vec::with_capacity(spans.len());
    for span in spans.into_iter().filter(|span| !span.is_empty()) {
        match out.last_mut() {
            Some(last) if span.from <= last.until => last.until = last.until.max(span.until),
            _ => out.push(span),
        }
    }
    out
}

/// Whether `span` is contained in one of `spans`, which must be normalized.
pub(super) fn contains_span(spans: &[ByteSpan], span: ByteSpan) -> bool {
    let after = spans.partition_point(|one| one.from <= span.from);
    let before = after.checked_sub(1).map(|nth| spans[nth]);
    before.is_some_and(|one| span.until <= one.until)
}

const _: () = assert!(PAGE == 512, "pages are compared with 512 zeros");

#[cfg(test)]
mod tests {
    use super::*;

    fn window(pages: usize, data: &[std::ops::Range<usize>]) -> Vec<u8> {
        let mut bytes = vec![0; pages * 512];
        for range in data {
            bytes[range.start * 512..range.end * 512].fill(7);
        }
        bytes
    }

    fn pages(at: u64, spans: &[ByteSpan]) -> Vec<(u64, u64)> {
        let page = |byte: u64| (byte - at) / 512;
        spans
            .iter()
            .map(|span| (page(span.from), page(span.until)))
            .collect()
    }

    #[test]
    fn only_nonzero_pages_are_sent_and_nearby_ranges_are_merged() {
        let at = 1 << 30;
        let sent = |bytes: &[u8]| pages(at, &data_runs(at, bytes));
        assert_eq!(sent(&window(64, &[])), []);
        assert_eq!(sent(&window(64, &[0..20, 20..64])), [(0, 64)]);
        // A gap within a block goes along; one of a block does not, beside little data.
        assert_eq!(sent(&window(64, &[0..1, 8..9])), [(0, 9)]);
        assert_eq!(sent(&window(64, &[0..1, 9..10])), [(0, 1), (9, 10)]);
        // Beside much data it does, the smallest first.
        let much = window(8192, &[0..4000, 4020..8100, 8150..8192]);
        assert_eq!(sent(&much), [(0, 8192)]);
        let more = window(8192, &[0..2000, 2020..4000, 4200..8192]);
        assert_eq!(sent(&more), [(0, 4000), (4200, 8192)]);
    }

    #[test]
    fn a_fragmented_window_stays_within_the_request_limit() {
        let every = (0..8192).step_by(16).map(|page| page..page + 1);
        let ragged = window(8192, &every.collect::<Vec<_>>());
        let spans = data_runs(0, &ragged);
        assert_eq!(spans.len(), MOST_RUNS);
        for page in (0..8192u64).step_by(16) {
            let span = ByteSpan {
                from: page * 512,
                until: page * 512 + 512,
            };
            assert!(contains_span(&spans, span), "{page}");
        }
    }

    #[test]
    fn waste_is_bounded_and_nothing_is_left_out() {
        // A small generator: the same windows each time.
        let mut state: u64 = 42;
        let mut next = |below: u64| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (state >> 33) % below
        };
        for _ in 0..50 {
            let mut bytes = vec![0u8; 2048 * 512];
            let mut data = 0;
            for _ in 0..next(40) {
                let (block, blocks) = (next(232), next(24) + 1);
                for block in block..block + blocks {
                    let at = usize::try_from(block * BLOCK).expect("small");
                    data += if bytes[at] == 0 { BLOCK } else { 0 };
                    bytes[at..at + 4096].fill(1);
                }
            }
            let spans = data_runs(0, &bytes);
            let sent: u64 = spans.iter().map(|span| span.len()).sum();
            assert!(
                sent >= data && sent <= data + data / WASTE_SHARE,
                "{sent} of {data}"
            );
            for (nth, page) in bytes.chunks(512).enumerate() {
                let from = nth as u64 * 512;
                let span = ByteSpan {
                    from,
                    until: from + 512,
                };
                assert!(page.iter().all(|byte| *byte == 0) || contains_span(&spans, span));
            }
        }
    }

    #[test]
    fn adjacent_and_overlapping_spans_are_merged() {
        let span = |from, until| ByteSpan { from, until };
        let spans = normalize_spans(vec![
            span(10, 20),
            span(0, 5),
            span(20, 30),
            span(5, 5),
            span(12, 15),
        ]);
        assert_eq!(spans, [span(0, 5), span(10, 30)]);
        assert!(contains_span(&spans, span(10, 30)) && contains_span(&spans, span(0, 1)));
        assert!(!contains_span(&spans, span(4, 11)) && !contains_span(&spans, span(30, 31)));
    }
}
