//! Parses durations such as `30s`, `5 minutes`, `1.5h` and `1h30m`.

use super::quantity::TypedQuantity;

const TEN_YEARS_S: u64 = 10 * 366 * 86_400;

/// Returns the seconds in a duration of at least one second and at most ten years.
///
/// # Errors
/// Says what is wrong with the text.
pub fn parse(text: &str) -> Result<u64, &'static str> {
    match parse_unbounded(text)? {
        0 => Err("the shortest duration is one second"),
        seconds @ ..=TEN_YEARS_S => Ok(seconds),
        _ => Err("the longest duration is ten years"),
    }
}

/// Returns the seconds in a duration of any length.
pub(super) fn parse_unbounded(mut text: &str) -> Result<u64, &'static str> {
    let mut total = 0_u64;
    loop {
        let (quantity, rest) = TypedQuantity::take(text)?;
        let unit = match quantity.unit.as_str() {
            "s" | "sec" | "secs" | "second" | "seconds" => 1,
            "m" | "min" | "mins" | "minute" | "minutes" => 60,
            "h" | "hr" | "hrs" | "hour" | "hours" => 3_600,
            "d" | "day" | "days" => 86_400,
            "w" | "week" | "weeks" => 604_800,
            "" => return Err("a duration needs a unit: s, min, h, d or w"),
            _ => return Err("the units are s, min, h, d and w"),
        };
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
