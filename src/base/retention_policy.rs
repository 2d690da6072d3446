//! The retention policy of a volume: which past states keep the content of their large files.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::calendar;

const DAY_S: u64 = 86_400;
const DAY_MS: u64 = DAY_S * 1000;

/// The largest number of daily or monthly states in a policy.
pub const STATES_MAX: u32 = 36_500;

/// The past states to keep. Days and months are in UTC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionPolicy {
    /// Every state of this many seconds before now is kept.
    pub keep_within: u64,
    /// The state at the end of each of this many days before that period is kept.
    pub keep_daily: u32,
    /// The state at the end of each of this many months before that period is kept.
    pub keep_monthly: u32,
}

impl RetentionPolicy {
    /// The policy of the folder of a new cell.
    pub const NEW_CELL: Self = Self {
        keep_within: 30 * DAY_S,
        keep_daily: 60,
        keep_monthly: 24,
    };

    /// Checks a policy that a user has given.
    ///
    /// # Errors
    /// Says what is wrong with the policy.
    pub fn check(&self) -> Result<(), String> {
        if *self == Self::default() {
            return Err("the policy would keep no old version at all".to_owned());
        }
        if self.keep_daily.max(self.keep_monthly) > STATES_MAX {
            return Err(format!(
                "a policy keeps at most {STATES_MAX} daily or monthly states"
            ));
        }
        Ok(())
    }

    /// Returns each flag of `cellfs volume retention` with its value, which is 0 for a period that the policy lacks.
    #[must_use]
    pub fn list_flags(&self) -> [(&'static str, String); 3] {
        let (unit_s, unit) = [(DAY_S, "d"), (3_600, "h"), (60, "min")]
            .into_iter()
            .find(|(unit_s, _)| self.keep_within.is_multiple_of(*unit_s))
            .unwrap_or((1, "s"));
        let within = match self.keep_within {
            0 => "0".to_owned(),
            seconds => format!("{}{unit}", seconds / unit_s),
        };
        [
            ("--keep-within", within),
            ("--keep-daily", self.keep_daily.to_string()),
            ("--keep-monthly", self.keep_monthly.to_string()),
        ]
    }

    /// Describes each period that is shorter than in `old`, as in `--keep-daily from 60 to 7`.
    #[must_use]
    pub fn list_shortened(&self, old: &Self) -> Vec<String> {
        let are_shorter = [
            self.keep_within < old.keep_within,
            self.keep_daily < old.keep_daily,
            self.keep_monthly < old.keep_monthly,
        ];
        let changes = old.list_flags().into_iter().zip(self.list_flags());
        changes
            .zip(are_shorter)
            .filter(|(_, is_shorter)| *is_shorter)
            .map(|(((flag, from), (_, to)), _)| format!("{flag} from {from} to {to}"))
            .collect()
    }

    /// Returns the start of the period in which every state is kept.
    #[must_use]
    pub fn horizon_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.keep_within.saturating_mul(1000))
    }

    /// Returns the midnights that end the kept days, latest first.
    #[must_use]
    pub fn day_ends_ms(&self, now_ms: u64) -> Vec<u64> {
        let days = (0..=self.horizon_ms(now_ms) / DAY_MS).rev();
        let days = days.take(self.keep_daily as usize);
        days.map(|day| day * DAY_MS).collect()
    }

    /// Returns the midnights that end the kept months, latest first.
    #[must_use]
    pub fn month_ends_ms(&self, now_ms: u64) -> Vec<u64> {
        let last = calendar::first_day_of_month(self.horizon_ms(now_ms) / DAY_MS);
        let previous = |day: &u64| day.checked_sub(1).map(calendar::first_day_of_month);
        let days = std::iter::successors(Some(last), previous);
        let days = days.take(self.keep_monthly as usize);
        days.map(|day| day * DAY_MS).collect()
    }
}

/// Formats the periods that the policy has as the flags of `cellfs volume retention`.
impl fmt::Display for RetentionPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let periods = self
            .list_flags()
            .into_iter()
            .filter(|(_, value)| value != "0");
        let flags = Vec::from_iter(periods.map(|(flag, value)| format!("{flag} {value}")));
        f.write_str(&flags.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_and_months_count_back_from_the_horizon() {
        let now = calendar::parse("2024-03-12T09:00:00Z", 0).unwrap().first_ms;
        let policy = RetentionPolicy {
            keep_within: 10 * DAY_S,
            keep_daily: 3,
            keep_monthly: 4,
        };
        let dates = |ends: Vec<u64>| -> Vec<String> {
            let date = |ms| calendar::format_utc(i64::try_from(ms / 1000).unwrap());
            let date = |ms| date(ms).replace(" 00:00:00Z", "");
            ends.into_iter().map(date).collect()
        };
        let now = u64::try_from(now).unwrap();
        assert_eq!(
            dates(policy.day_ends_ms(now)),
            ["2024-03-02", "2024-03-01", "2024-02-29"]
        );
        assert_eq!(
            dates(policy.month_ends_ms(now)),
            ["2024-03-01", "2024-02-01", "2024-01-01", "2023-12-01"]
        );
        assert_eq!(policy.month_ends_ms(5), [0], "a clock at 1970");
    }
}
