//! Reads the times that a user types on the command line.
//!
//! Commands print local times, so a typed time without a zone is local too. A time with two readings is refused.

use std::env;

use jiff::Timestamp;
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};

use super::{format_in, parse_absolute, parse_relative, to_utc};
use crate::{clock, duration};

const CLOCK_CHANGE: &str =
    "the clocks changed at that time; add the zone's offset, as in 2026-10-25T02:30+02:00";
const UNKNOWN_ZONE: &str =
    "the variable TZ names no known time zone; correct it, or add an offset such as +01:00";
const OUT_OF_RANGE: &str = "the date is out of range";

/// The end of a day for which its date stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DayEnd {
    /// The start of the day, as in "since" and "before".
    First,
    /// The end of the day, or now if the day has not ended.
    Last,
}

/// Returns a text that [`super::parse`] reads as the user has meant `text`, or `None` if `text` needs no change.
///
/// # Errors
/// Says why the time has no single meaning.
pub fn complete(text: &str, end: DayEnd) -> Result<Option<String>, &'static str> {
    let now = Timestamp::from_second(clock::now_ns() / 1_000_000_000).unwrap_or_default();
    // A machine without any setting, such as a container, uses UTC.
    let unset = || env::var_os("TZ").is_none().then_some(TimeZone::UTC);
    let zone = TimeZone::try_system().ok().or_else(unset);
    complete_in(text.trim(), end, now, zone.as_ref())
}

fn complete_in(
    text: &str,
    end: DayEnd,
    now: Timestamp,
    zone: Option<&TimeZone>,
) -> Result<Option<String>, &'static str> {
    if parse_relative(text).is_some() {
        duration::require_one_reading(text.to_lowercase().trim_end_matches("ago"))?;
        return Ok(None);
    }
    let zone = zone.ok_or(UNKNOWN_ZONE);

    for format in ["%H:%M", "%H:%M:%S"] {
        if let Ok(time) = Time::strptime(format, text) {
            let last = find_last_time(time, now, zone?)?;
            let date_and_time = last.strftime(&format!("%FT{format}")).to_string();
            return Ok(Some(add_offset(&date_and_time, find_offset(last, zone?)?)));
        }
    }

    let Some(period) = parse_absolute(text) else {
        return Ok(None);
    };
    let start = to_utc(period.first_ms.div_euclid(1000));
    if text.len() == "2026-11-21".len() {
        return complete_date(start.date(), end, now, zone?);
    }
    if parse_absolute(&format!("{text}Z")).is_none() {
        // The text has a zone already.
        return Ok(None);
    }
    let offset = find_offset(start, zone?)?;
    Ok((offset != Offset::UTC).then(|| add_offset(text, offset)))
}

/// Returns the last time with that reading of the clock that has begun by `now`.
fn find_last_time(time: Time, now: Timestamp, zone: &TimeZone) -> Result<DateTime, &'static str> {
    let now = zone.to_datetime(now);
    let date = if time <= now.time() {
        now.date()
    } else {
        now.date().yesterday().map_err(|_| OUT_OF_RANGE)?
    };
    Ok(date.to_datetime(time))
}

fn find_offset(time: DateTime, zone: &TimeZone) -> Result<Offset, &'static str> {
    match zone.to_ambiguous_timestamp(time).offset() {
        AmbiguousOffset::Unambiguous { offset } => Ok(offset),
        _ => Err(CLOCK_CHANGE),
    }
}

fn add_offset(time: &str, offset: Offset) -> String {
    let sign = if offset.is_negative() { '-' } else { '+' };
    let minutes = offset.seconds().abs() / 60;
    format!("{time}{sign}{:02}:{:02}", minutes / 60, minutes % 60)
}

fn complete_date(
    date: Date,
    end: DayEnd,
    now: Timestamp,
    zone: &TimeZone,
) -> Result<Option<String>, &'static str> {
    let start_of = |date: Date| zone.to_timestamp(date.to_datetime(Time::midnight()));
    let first = start_of(date).map_err(|_| OUT_OF_RANGE)?;
    let next = date.tomorrow().and_then(start_of);
    let next = next.map_err(|_| OUT_OF_RANGE)?;
    if [first, next].map(|time| zone.to_offset(time)) == [Offset::UTC; 2] {
        return Ok(None);
    }

    let second = match end {
        DayEnd::Last if first <= now => now.as_second().min(next.as_second() - 1),
        _ => first.as_second(),
    };
    Ok(Some(format_in(second, zone)))
}

#[cfg(test)]
mod tests {
    use super::DayEnd::{First, Last};
    use super::*;

    fn read(
        text: &str,
        end: DayEnd,
        zone: Option<&TimeZone>,
    ) -> Result<Option<String>, &'static str> {
        complete_in(text, end, "2026-11-21T09:00:30Z".parse().unwrap(), zone)
    }

    fn berlin() -> TimeZone {
        TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap()
    }

    #[test]
    fn a_time_without_a_zone_is_local() {
        for (text, end, meant) in [
            ("9:05", Last, "2026-11-21T09:05+01:00"),
            ("10:00", Last, "2026-11-21T10:00+01:00"),
            ("10:00:31", Last, "2026-11-20T10:00:31+01:00"),
            ("2026-11-20T10:00", Last, "2026-11-20T10:00+01:00"),
            ("2026-07-01 12:00:05", First, "2026-07-01 12:00:05+02:00"),
            ("2026-10-25", First, "2026-10-25 00:00:00+02:00"),
            ("2026-10-25", Last, "2026-10-25 23:59:59+01:00"),
            ("2026-11-21", Last, "2026-11-21 10:00:30+01:00"),
            ("2026-11-22", Last, "2026-11-22 00:00:00+01:00"),
        ] {
            let completed = read(text, end, Some(&berlin()));
            assert_eq!(completed, Ok(Some(meant.to_owned())), "{text}");
            assert!(crate::calendar::parse(meant, 0).is_some(), "{meant}");
        }
    }

    #[test]
    fn a_text_with_one_meaning_needs_no_zone() {
        for text in [
            "2026-11-21T10:00Z",
            "2026-11-21 10:00:00-05:00",
            "10min",
            "1h30m ago",
            "yesterday",
            "main",
            "1a2b3c4d",
            "24:00",
            "10:00pm",
        ] {
            assert_eq!(read(text, Last, None), Ok(None), "{text}");
        }
        for text in ["2026-11-21", "2026-11-21T10:00"] {
            assert_eq!(read(text, Last, Some(&TimeZone::UTC)), Ok(None), "{text}");
            assert_eq!(read(text, Last, None), Err(UNKNOWN_ZONE), "{text}");
        }
    }

    #[test]
    fn a_time_with_two_readings_or_none_is_refused() {
        for text in [
            "1M",
            "10m",
            "6 m ago",
            "6mago",
            "1d 6m",
            "2026-10-25T02:30",
            "2026-03-29T02:30",
        ] {
            assert!(read(text, Last, Some(&berlin())).is_err(), "{text}");
        }
    }
}
