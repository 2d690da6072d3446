//! Parses and formats human-readable dates and times.
//!
//! [`parse`] reads a time without a zone as UTC, so that it means the same on every node. The command line first
//! completes such a time with [`typed`].

pub mod typed;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use jiff::tz::{Offset, TimeZone};

/// Converts seconds since 1970. Commits can name any time, so years beyond 9999 are clamped.
fn to_utc(seconds: i64) -> DateTime {
    let seconds = seconds.clamp(Timestamp::MIN.as_second(), Timestamp::MAX.as_second());
    Offset::UTC.to_datetime(Timestamp::from_second(seconds).unwrap_or_default())
}

/// Returns the first day of the month that contains `day`. Both count days since 1970-01-01.
pub(crate) fn first_day_of_month(day: u64) -> u64 {
    let date = to_utc(i64::try_from(day.saturating_mul(86_400)).unwrap_or(i64::MAX));
    day.saturating_sub(u64::from(date.day().unsigned_abs()) - 1)
}

/// Formats seconds since 1970 as `2026-11-21 07:55:03Z`.
#[must_use]
pub fn format_utc(seconds: i64) -> String {
    to_utc(seconds).strftime("%F %TZ").to_string()
}

/// Formats seconds since 1970 in the machine's time zone. The offset lets [`parse`] read the text back.
#[must_use]
pub fn format_local(seconds: i64) -> String {
    format_in(seconds, &TimeZone::system())
}

fn format_in(seconds: i64, zone: &TimeZone) -> String {
    let time =
        Timestamp::from_second(seconds).map(|instant| instant.to_zoned_datetime(zone.clone()));
    match time {
        Ok(time) if time.offset() != Offset::UTC && time.offset().seconds() % 60 == 0 => {
            time.strftime("%F %T%:z").to_string()
        }
        _ => format_utc(seconds),
    }
}

/// Parses an absolute time: `2026-11-21` names a day, and `2026-11-21T10:00` a minute. Defaults to UTC.
fn parse_absolute(text: &str) -> Option<TimePeriod> {
    let text = text.replace('_', "T");
    let pieces = Pieces::parse(&text).ok()?;
    // jiff also takes forms without separators, such as `20261121`, which may be a commit id, and zones by name.
    if text.find('-') != Some(4) || pieces.time_zone_annotation().is_some() {
        return None;
    }
    let clock = text.get(10..)?.split(['Z', 'z', '+', '-']).next()?;
    let span_ms = match clock.as_bytes() {
        [] => 86_400_000,
        [_, _, _, b':', _, _] => 60_000,
        [_, _, _, b':', _, _, _, _, _] => 1_000,
        [_, _, _, b':', ..] => 1,
        _ => return None,
    };

    let offset = pieces.to_numeric_offset().unwrap_or(Offset::UTC);
    let time = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    let since_1970 = time.duration_since(to_utc(0)) - offset.duration_since(Offset::UTC);
    let first_ms = i64::try_from(since_1970.as_millis()).ok()?;
    let last_ms = first_ms + span_ms - 1;
    (offset.seconds().abs() < 86_400).then_some(TimePeriod { first_ms, last_ms })
}

/// Parses `10min`, `1h`, `30s`, `2d` or `3w`, with an optional `ago` suffix, into milliseconds.
fn parse_relative(text: &str) -> Option<i64> {
    let text = text.trim().to_ascii_lowercase();
    match text.as_str() {
        "now" => return Some(0),
        "yesterday" => return Some(86_400_000),
        _ => {}
    }
    // Hexadecimal digits are an abbreviated commit id, except for a short number of days.
    let is_hex = text.bytes().all(|b| b.is_ascii_hexdigit());
    let is_commit = is_hex && (text.len() > 7 || text.matches('d').count() > 1);
    if is_commit || !text.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    let text = text.strip_suffix("ago").unwrap_or(&text);
    let seconds = crate::duration::parse_unbounded(&text.replace(['-', '_'], " ")).ok()?;
    i64::try_from(seconds).ok()?.checked_mul(1_000)
}

/// The period that a time names, such as a whole day for a date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimePeriod {
    /// The first millisecond, counted from 1970.
    pub first_ms: i64,
    /// The last millisecond, which belongs to the period.
    pub last_ms: i64,
}

/// Parses a time and returns the period that it names.
///
/// Accepts `2026-11-21`, `2026-11-21T10:00` with optional RFC 3339 seconds, fraction and zone, and
/// times relative to `now` such as `10min`, `1h ago` or `yesterday`. Returns `None` for invalid text.
#[must_use]
pub fn parse(text: &str, now: i64) -> Option<TimePeriod> {
    if let Some(span) = parse_relative(text) {
        return now.checked_sub(span).map(|at| TimePeriod {
            first_ms: at,
            last_ms: at,
        });
    }
    parse_absolute(text.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatting_matches_the_date_command() {
        assert_eq!(format_utc(0), "1970-01-01 00:00:00Z");
        assert_eq!(format_utc(951_827_696), "2000-02-29 12:34:56Z");
        assert_eq!(format_utc(-1), "1969-12-31 23:59:59Z");
        assert!(format_utc(i64::MAX).starts_with("9999-12-"));
    }

    #[test]
    fn formatted_times_round_trip() {
        for s in [0, 951_827_696, -1, 1_795_247_703, 4_102_444_799] {
            assert_eq!(
                parse(&format_utc(s), 0),
                Some(TimePeriod {
                    first_ms: s * 1000,
                    last_ms: s * 1000 + 999
                }),
                "{s}"
            );
        }
    }

    #[test]
    fn local_times_name_their_zone_and_can_be_typed_back() {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        for (seconds, text) in [
            (1_795_255_200, "2026-11-21 11:00:00+01:00"),
            (1_782_900_000, "2026-07-01 12:00:00+02:00"),
        ] {
            assert_eq!(format_in(seconds, &zone), text);
            assert_eq!(
                parse(text, 0).map(|period| period.first_ms),
                Some(seconds * 1000)
            );
        }
        assert_eq!(format_in(i64::MAX, &zone), format_utc(i64::MAX));
    }

    #[test]
    fn parses_absolute_and_relative_times() {
        let ten = 1_795_255_200_000;
        for (text, at) in [
            ("2026-11-21T10:00:00Z", ten + 999),
            ("2026-11-21T10:00:00.25Z", ten + 250),
            ("2026-11-21T10:00", ten + 59_999),
            ("2026-11-21 10:00", ten + 59_999),
            ("2026-11-21_10:00z", ten + 59_999),
            ("9999-12-31", 253_402_300_799_999),
            ("2026-11-21t11:30:00+01:30", ten + 999),
            ("2026-11-21T05:00-0500", ten + 59_999),
            ("2026-11-21", ten + 14 * 3_600_000 - 1),
            ("10min", ten - 600_000),
            ("10 minutes ago", ten - 600_000),
            ("1h-ago", ten - 3_600_000),
            ("0s", ten),
            ("now", ten),
            ("Yesterday", ten - 86_400_000),
            ("1.5 Hours ago", ten - 5_400_000),
            ("999999w", ten - 999_999 * 604_800_000),
        ] {
            assert_eq!(
                parse(text, ten).map(|period| period.last_ms),
                Some(at),
                "{text}"
            );
        }
        for text in [
            "",
            "h",
            "1",
            "1y",
            "-1h",
            "12d3d",
            "2026",
            "2026-02-29",
            "2026-13-01",
            "2026-00-10",
            "2026-11-21T24:00",
            "2026-11-21T10",
            "20261121",
            "2026-11-21T1000",
            "2026-11-21T10:00[Europe/Berlin]",
            "2026-11-21T10:60",
            "2026-11-21T10:00:00.Z",
            "2026-11-21T10:00+25:00",
            "2026-11-21T10:00x",
            "1234567d",
            "é1h",
            "99999999999999h",
        ] {
            assert_eq!(parse(text, ten), None, "{text}");
        }
    }
}
