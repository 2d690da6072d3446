//! Parses durations such as `30s`, `5 minutes`, `1.5h` and `1h30m`.

use std::time::Duration;

use crate::quantity::TypedQuantity;

const TEN_YEARS_S: u64 = 10 * 366 * 86_400;

/// Returns the seconds in a duration of at least one second and at most ten years.
///
/// # Errors
/// Says what is wrong with the text.
pub fn parse(text: &str) -> Result<u64, &'static str> {
    check_bounds(parse_unbounded(text)?)
}

/// Like [`parse`], but also takes the months and years of [`parse_period`], and refuses an `m` that could be either.
///
/// # Errors
/// Says what is wrong with the text.
pub fn parse_lifetime(text: &str) -> Result<u64, &'static str> {
    require_one_reading(text)?;
    check_bounds(parse_unbounded(text).or_else(|why| parse_period(text).map_err(|_| why))?)
}

/// Refuses an age or a lifetime whose `m` could mean months. Beside hours or seconds, it can only mean minutes.
pub(crate) fn require_one_reading(text: &str) -> Result<(), &'static str> {
    let text = text.to_lowercase();
    let mut units = text.split(|letter: char| !letter.is_alphabetic());
    let has_m = units.clone().any(|unit| unit == "m");
    if has_m && !units.any(|unit| matches!(unit_seconds(unit), Ok(1 | 3_600))) {
        return Err("m could mean minutes or months; write min for minutes, or 30d for a month");
    }
    Ok(())
}

fn check_bounds(seconds: u64) -> Result<u64, &'static str> {
    match seconds {
        0 => Err("the shortest duration is one second"),
        1..=TEN_YEARS_S => Ok(seconds),
        _ => Err("the longest duration is ten years"),
    }
}

/// Reads a duration that may be zero, and may count milliseconds.
///
/// # Errors
/// Says what is wrong with the text.
pub fn parse_precise(text: &str) -> Result<Duration, &'static str> {
    let micros = sum_quantities(text, |unit| match unit {
        "ms" | "msec" | "millisecond" | "milliseconds" => Ok(1_000),
        _ => unit_seconds(unit)
            .map(|seconds| seconds * 1_000_000)
            .map_err(|_| "a duration needs one of the units ms, s, min, h, d and w"),
    })?;
    Ok(Duration::from_micros(micros))
}

/// Returns the seconds in a period of retention, which may count months of 30 days and years of
/// 365 days. The unit `m` is refused, because backup tools read it as months.
///
/// # Errors
/// Says what is wrong with the text.
pub fn parse_period(text: &str) -> Result<u64, &'static str> {
    let seconds = sum_quantities(text, |unit| match unit {
        "m" => Err("m could mean minutes or months"),
        "mo" | "month" | "months" => Ok(30 * 86_400),
        "y" | "yr" | "yrs" | "year" | "years" => Ok(365 * 86_400),
        "" => Err("the number needs a unit"),
        _ => unit_seconds(unit).map_err(|_| "the unit is unknown"),
    })?;
    match seconds {
        0 => Err("the shortest period is one second"),
        _ if seconds > 10 * TEN_YEARS_S => Err("the longest period is 100 years"),
        _ => Ok(seconds),
    }
}

/// Returns the seconds in a duration of any length.
pub(crate) fn parse_unbounded(text: &str) -> Result<u64, &'static str> {
    sum_quantities(text, unit_seconds)
}

fn unit_seconds(unit: &str) -> Result<u64, &'static str> {
    match unit {
        "s" | "sec" | "secs" | "second" | "seconds" => Ok(1),
        "m" | "min" | "mins" | "minute" | "minutes" => Ok(60),
        "h" | "hr" | "hrs" | "hour" | "hours" => Ok(3_600),
        "d" | "day" | "days" => Ok(86_400),
        "w" | "week" | "weeks" => Ok(604_800),
        "" => Err("a duration needs a unit: s, min, h, d or w"),
        _ => Err("the units are s, min, h, d and w"),
    }
}

fn sum_quantities(
    mut text: &str,
    size_of_unit: impl Fn(&str) -> Result<u64, &'static str>,
) -> Result<u64, &'static str> {
    let mut total = 0_u64;
    loop {
        let (quantity, rest) = TypedQuantity::take(text)?;
        let unit = size_of_unit(&quantity.unit)?;
        total = total.saturating_add(quantity.times(unit)?);
        if rest.is_empty() {
            return Ok(total);
        }
        text = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lifetime_takes_minutes_as_well_as_years() {
        assert_eq!(parse_lifetime("10min"), Ok(600));
        assert_eq!(parse_lifetime("1h30m"), Ok(5_400));
        for text in ["10m", "1M", "6 m", "1y6m", "1d 5M"] {
            assert!(parse_lifetime(text).is_err(), "{text}");
        }
        assert_eq!(parse_lifetime("1y"), Ok(365 * 86_400));
        assert!(parse_lifetime("11y").is_err() && parse_lifetime("3").is_err());
    }

    #[test]
    fn common_spellings_of_durations_are_accepted() {
        for (text, seconds) in [
            ("30s", 30),
            ("10m", 600),
            ("5min", 300),
            ("5 Minutes ", 300),
            ("1 day", 86_400),
            ("1.5h", 5_400),
            ("1h 30m", 5_400),
            ("2w", 1_209_600),
        ] {
            assert_eq!(parse(text), Ok(seconds), "{text}");
        }
    }

    #[test]
    fn periods_count_months_and_years_but_not_m() {
        for text in ["30days", "30 d", "1 month", "4w 2d"] {
            assert_eq!(parse_period(text), Ok(30 * 86_400), "{text}");
        }
        assert_eq!(parse_period("1y6mo"), Ok(545 * 86_400));
        for text in ["soon", "", "30", "6m", "6M", "1y6m", "0d", "101y", "-1d"] {
            assert!(parse_period(text).is_err(), "{text}");
        }
    }

    #[test]
    fn unclear_durations_are_refused() {
        for text in [
            "",
            "s",
            "10",
            "0s",
            "-1s",
            "5ms",
            "1h30",
            "99999d",
            "18446744073709551615w",
            "é",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
