//! Tests whether the new version has a higher error rate than the old one. The test is sequential:
//! it can be evaluated after every request and is undecided until it has enough data.
//!
//! The test statistic is the difference of the two error rates divided by its standard deviation,
//! scaled by the fraction of the required information collected so far (`z * sqrt(t)`, which
//! behaves like Brownian motion if there is no difference). The gate fails as soon as the statistic
//! exceeds [`LIMIT`]. For equal versions that happens by chance in fewer than 2 of 100 cases,
//! however often the test is evaluated. The gate passes if the limit was never exceeded over the
//! full sample. The sample size ([`POWER`]) ensures that a doubled error rate is caught in more
//! than 95 of 100 cases: about 4,500 requests on each side at an error rate of 1 %, 45,000 at 0.1
//! %. A decision is final: callers must not evaluate the test again.

/// The request counts of one side.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SampleCounts {
    /// Requests that failed.
    pub errors: f64,
    /// All requests.
    pub requests: f64,
}

impl SampleCounts {
    fn rate(self) -> f64 {
        self.errors / self.requests
    }
}

/// The result of the comparison.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum CanaryComparison {
    /// Undecided, with the fraction of the required data collected so far.
    Unknown(f64),
    /// The new version is no worse.
    Same,
    /// The new version has a higher error rate.
    Worse,
}

/// The default error rate below which differences are ignored.
pub const FLOOR: f64 = 0.001;
/// The threshold for the scaled difference. 1.9 % of all Brownian motions exceed it by chance.
const LIMIT: f64 = 2.35;
/// The distance of a doubled rate, in standard deviations, at the full sample size.
const POWER: f64 = 3.9;

/// Compares the instances that run the new version with those that run the old one.
pub fn compare(old: SampleCounts, new: SampleCounts, floor: f64) -> CanaryComparison {
    let counted = |side: SampleCounts| side.requests >= 1.0 && side.errors >= 0.0;
    if !counted(old) || !counted(new) {
        return CanaryComparison::Unknown(0.0);
    }
    let errors = old.errors + new.errors;
    // Pool both sides, once assuming equal rates and once assuming that the new version fails twice
    // as often. The upper bounds keep the variances positive, so they win over a higher floor.
    let equal = (errors / (old.requests + new.requests)).max(floor).min(0.5);
    let base = (errors / (old.requests + 2.0 * new.requests))
        .max(floor)
        .min(0.4);
    let variance = |rate: f64, requests: f64| rate * (1.0 - rate) / requests;
    let spread = variance(equal, old.requests) + variance(equal, new.requests);
    let doubled = variance(base, old.requests) + variance(2.0 * base, new.requests);
    let sample_sufficiency = base * base / doubled / (POWER * POWER);
    let difference = (new.rate() - old.rate()) / spread.sqrt();
    if new.rate() > floor && difference * sample_sufficiency.min(1.0).sqrt() >= LIMIT {
        return CanaryComparison::Worse;
    }
    match sample_sufficiency >= 1.0 {
        true => CanaryComparison::Same,
        false => CanaryComparison::Unknown(sample_sufficiency),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failing(rate: f64) -> SampleCounts {
        SampleCounts {
            errors: rate * 1e6,
            requests: 1e6,
        }
    }

    #[test]
    fn every_floor_passes_lower_error_rates_and_fails_higher_ones() {
        for floor in [0.999, 0.9, 0.51, 0.5, 0.41, 0.4, 0.1, FLOOR] {
            for (old, new, expected) in [
                (0.0, 0.0, CanaryComparison::Same),
                (1.0, 1.0, CanaryComparison::Same),
                (0.0, 0.9 * floor, CanaryComparison::Same),
                (0.0, (2.0 * floor).min(1.0), CanaryComparison::Worse),
            ] {
                let result = compare(failing(old), failing(new), floor);
                assert_eq!(result, expected, "from {old} to {new} with floor {floor}");
            }
        }
    }

    /// Numbers that look random and are the same every time.
    struct Dice(u64);

    impl Dice {
        fn unit(&mut self) -> f64 {
            self.0 ^= self.0 << 13;
            self.0 ^= self.0 >> 7;
            self.0 ^= self.0 << 17;
            ((self.0 >> 11) as f64 + 0.5) / (1_u64 << 53) as f64
        }

        /// How many of so many requests fail.
        fn failed(&mut self, requests: f64, rate: f64) -> f64 {
            let (mut at, mut failed) = (0.0, 0.0);
            loop {
                at += (self.unit().ln() / (1.0 - rate).ln()).floor() + 1.0;
                if at > requests {
                    return failed;
                }
                failed += 1.0;
            }
        }
    }

    /// The share of series that are called worse, and the mean number of requests on each side until
    /// there is an answer.
    fn judged(dice: &mut Dice, base: f64, times: f64, series: u32) -> (f64, f64) {
        let mut worse = 0.0;
        let mut requests = 0.0;
        for _ in 0..series {
            let step = (0.45 / base).round();
            let (mut old, mut new) = (SampleCounts::default(), SampleCounts::default());
            loop {
                for (side, rate) in [(&mut old, base), (&mut new, base * times)] {
                    side.errors += dice.failed(step, rate);
                    side.requests += step;
                }
                match compare(old, new, FLOOR) {
                    CanaryComparison::Unknown(_) => continue,
                    CanaryComparison::Worse => worse += 1.0,
                    CanaryComparison::Same => {}
                }
                requests += old.requests;
                break;
            }
        }
        (worse / f64::from(series), requests / f64::from(series))
    }

    #[test]
    fn a_doubled_error_rate_is_caught_and_an_equal_one_seldom_blamed() {
        let mut dice = Dice(0x2545_f491_4f6c_dd1d);
        for base in [0.001, 0.003, 0.01, 0.03, 0.05] {
            let (blamed, usual) = judged(&mut dice, base, 1.0, 2_000);
            let (caught, sooner) = judged(&mut dice, base, 2.0, 2_000);
            println!(
                "{base}: {blamed:.4} blamed after {usual:.0}, {caught:.4} caught after {sooner:.0}"
            );
            assert!(blamed <= 0.02, "{base}: {blamed}");
            assert!(caught >= 0.95, "{base}: {caught}");
        }
    }
}
