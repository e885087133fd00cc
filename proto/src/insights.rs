//! Figures and labels that pages and the CLI derive from the messages of the `Insights` service.

use crate::{release, v1};

/// The names of the stages, in the order of [`v1::TimedRun::stages_ms`].
pub const STAGES: [&str; 6] = ["queue", "source", "steps", "disk", "test", "publish"];

impl v1::TimedRun {
    /// The duration of each of the [`STAGES`].
    pub fn stages_ms(&self) -> [u64; 6] {
        [
            self.queue_ms,
            self.source_ms,
            self.steps_ms,
            self.disk_ms,
            self.test_ms,
            self.publish_ms,
        ]
    }

    /// The sum of all stages.
    pub fn total_ms(&self) -> u64 {
        self.stages_ms().iter().sum()
    }
}

impl v1::Slowdown {
    /// What has become slower, as the subject of a sentence.
    pub fn subject(&self) -> String {
        match self.is_step {
            true => format!("Step \"{}\"", self.name),
            false => format!("The {} stage", self.name),
        }
    }
}

impl v1::ComparedRelease {
    /// `web:3`, or `web:3+2` with settings.
    pub fn release_name(&self) -> String {
        release::release_name(&self.version, self.revision)
    }
}

impl v1::FleetDelivery {
    /// Deployments per day, or per week if there is less than one a day. A fleet that is younger than
    /// the period is measured over its own age, and has no rate in its first week.
    pub fn frequency(&self, days: u32) -> String {
        let days = match self.age_days {
            0 => days,
            age => age.min(days),
        };
        let per_day = f64::from(self.deployments) / f64::from(days.max(1));
        match self.deployments {
            0 => "none".to_owned(),
            count if self.age_days == 1 => format!("{count} in 1 day"),
            count if (2..7).contains(&self.age_days) => format!("{count} in {days} days"),
            _ if per_day >= 1.0 => format!("{per_day:.1} per day"),
            _ if per_day * 7.0 >= 0.05 => format!("{:.1} per week", per_day * 7.0),
            count => format!("{count} in {days} days"),
        }
    }

    /// Such as `25% (1 of 4)`; `None` without changes.
    pub fn failure_rate(&self) -> Option<String> {
        let (failed, all) = (self.failed_changes, self.changes);
        let percent = (failed * 100 + all / 2).checked_div(all)?;
        Some(format!("{percent}% ({failed} of {all})"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rare_deployments_are_counted_per_week_and_no_changes_have_no_rate() {
        let fleet = |deployments, failed_changes| v1::FleetDelivery {
            deployments,
            failed_changes,
            changes: deployments + failed_changes,
            ..v1::FleetDelivery::default()
        };
        assert_eq!(fleet(45, 0).frequency(30), "1.5 per day");
        assert_eq!(fleet(3, 0).frequency(30), "0.7 per week");
        assert_eq!(fleet(1, 0).frequency(365), "1 in 365 days");
        assert_eq!(fleet(1, 2).failure_rate().unwrap(), "67% (2 of 3)");
        assert_eq!(fleet(0, 0).failure_rate(), None);
    }

    #[test]
    fn a_young_fleet_is_measured_over_its_own_age() {
        for (age_days, expected) in [(1, "3 in 1 day"), (6, "3 in 6 days"), (14, "1.5 per week")] {
            let fleet = v1::FleetDelivery {
                deployments: 3,
                age_days,
                ..v1::FleetDelivery::default()
            };
            assert_eq!(fleet.frequency(30), expected);
        }
    }
}
