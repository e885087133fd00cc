//! Files whose numbers are the lowest and highest that the readers accept.

/// A file in which `<10>`, `<0.5>` or `<10s>` marks a number with its ordinary value.
pub(super) struct ExtremeFile {
    /// Text and numbers in turn.
    parts: Vec<String>,
    /// The two extremes of each number, while the others are ordinary.
    extremes: Vec<[String; 2]>,
    is_accepted: fn(&str) -> bool,
}

/// Decimals have no next value, so their extremes are the outermost of these.
const DECIMALS: [&str; 13] = [
    "-1.7e308",
    "-99999999999999999999",
    "-1",
    "0",
    "5e-324",
    "0.000000001",
    "0.999999999",
    "1",
    "1.000000001",
    "100",
    "1000000",
    "99999999999999999999",
    "1.7e308",
];

impl ExtremeFile {
    pub(super) fn new(template: &str, is_accepted: fn(&str) -> bool) -> ExtremeFile {
        let parts = template.split(['<', '>']).map(str::to_owned).collect();
        let mut file = ExtremeFile {
            parts,
            extremes: Vec::new(),
            is_accepted,
        };
        assert!(is_accepted(&file.parts.concat()), "{}", file.parts.concat());
        let places = (1..file.parts.len()).step_by(2);
        file.extremes = places.map(|place| file.find_extremes(place)).collect();
        file
    }

    fn find_extremes(&self, place: usize) -> [String; 2] {
        let accepts = |value: &str| {
            let mut parts = self.parts.clone();
            parts[place] = value.to_owned();
            (self.is_accepted)(&parts.concat())
        };
        let ordinary = &self.parts[place];
        if ordinary.contains('.') {
            let mut accepted = DECIMALS.into_iter().filter(|value| accepts(value));
            return [accepted.next(), accepted.next_back()].map(|one| one.unwrap().to_owned());
        }
        let digits = ordinary.trim_end_matches(['s', '%']);
        let (unit, scale) = match &ordinary[digits.len()..] {
            "s" => ("ms", 1_000),
            unit => (unit, 1),
        };
        [-1, 1_i128 << 64].map(|mut refused| {
            let mut accepted = digits.parse::<i128>().unwrap() * scale;
            while accepted.abs_diff(refused) > 1 {
                let middle = accepted.midpoint(refused);
                match accepts(&format!("{middle}{unit}")) {
                    true => accepted = middle,
                    false => refused = middle,
                }
            }
            format!("{accepted}{unit}")
        })
    }

    /// The file with each number low (0), high (1) or ordinary, as far as the reader accepts them together.
    pub(super) fn with(&self, choices: &mut impl Iterator<Item = usize>) -> String {
        let mut parts = self.parts.clone();
        for (extremes, place) in self.extremes.iter().zip((1..).step_by(2)) {
            if let Some(value) = extremes.get(choices.next().expect("a choice for each number")) {
                parts[place].clone_from(value);
                if !(self.is_accepted)(&parts.concat()) {
                    parts[place].clone_from(&self.parts[place]);
                }
            }
        }
        parts.concat()
    }
}
