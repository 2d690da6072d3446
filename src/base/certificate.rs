//! Judges the TLS certificate of the HTTP port by its period of validity. Pure.

use std::path::PathBuf;

use crate::calendar::format_utc;

/// Automatic renewal usually happens with 30 days left, so by this time it has failed.
const WARNING_SECONDS: i64 = 14 * 86_400;

/// The DER tags that lead to the validity of an X.509 certificate (RFC 5280, section 4.1).
const VERSION_TAG: u8 = 0xa0;
const UTC_TIME_TAG: u8 = 0x17;

/// The period in which a certificate is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateValidity {
    /// The first valid second since 1970.
    pub first: i64,
    /// The last valid second since 1970.
    pub last: i64,
}

/// What the HTTP port reports about the certificate that it serves.
#[derive(Clone, Debug, Default)]
pub struct CertificateState {
    /// The file of the certificate.
    pub path: PathBuf,
    /// When the certificate is valid.
    pub validity: Option<CertificateValidity>,
    /// Why the present files cannot replace the served certificate.
    pub reload_failure: Option<String>,
}

impl CertificateState {
    /// Returns the code and the message of each problem at the time `now`.
    pub fn list_problems(&self, now: i64) -> Vec<(&'static str, String)> {
        let dated = self
            .validity
            .and_then(|CertificateValidity { first, last }| match now {
                _ if now > last => Some(("certificate-expired", "expired at", last)),
                _ if now < first => Some(("certificate-unusable", "is not valid before", first)),
                _ if now > last - WARNING_SECONDS => {
                    Some(("certificate-expiring", "expires at", last))
                }
                _ => None,
            });
        let dated = dated.map(|(code, what, time)| {
            let time = format_utc(time);
            let path = self.path.display();
            let fix = format!("replace {path}, which needs no restart");
            (code, format!("the TLS certificate {what} {time}; {fix}"))
        });
        let failed = self.reload_failure.iter().map(|why| {
            let message = format!("the previous TLS certificate stays in use: {why}");
            ("certificate-unusable", message)
        });
        dated.into_iter().chain(failed).collect()
    }
}

/// Returns the first and the last valid second of a certificate in DER.
pub fn parse_validity(mut der: &[u8]) -> Option<CertificateValidity> {
    let (_, mut certificate) = take_value(&mut der)?;
    let (_, mut fields) = take_value(&mut certificate)?;
    // The version is optional. The serial number, the algorithm and the issuer follow.
    let skipped = 3 + usize::from(fields.first() == Some(&VERSION_TAG));
    let (_, mut validity) = std::iter::from_fn(|| take_value(&mut fields)).nth(skipped)?;
    Some(CertificateValidity {
        first: take_time(&mut validity)?,
        last: take_time(&mut validity)?,
    })
}

/// Removes the first value from `der`, and returns its tag and content.
fn take_value<'a>(der: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let (&[tag, first], rest) = der.split_first_chunk::<2>()?;
    let (len, rest) = match first.checked_sub(0x80) {
        None => (usize::from(first), rest),
        Some(count) => {
            let (digits, rest) = rest.split_at_checked(count.into())?;
            let append = |len: usize, digit: &u8| Some(len.checked_mul(256)? + usize::from(*digit));
            (digits.iter().try_fold(0, append)?, rest)
        }
    };
    let (content, rest) = rest.split_at_checked(len)?;
    *der = rest;
    Some((tag, content))
}

fn take_time(der: &mut &[u8]) -> Option<i64> {
    let (tag, text) = take_value(der)?;
    let century = match (tag, *text.first()?) {
        (UTC_TIME_TAG, b'5'..) => "19",
        (UTC_TIME_TAG, _) => "20",
        _ => "",
    };
    let text = format!("{century}{}", std::str::from_utf8(text).ok()?);
    let time = jiff::civil::DateTime::strptime("%Y%m%d%H%M%SZ", text).ok()?;
    let epoch = jiff::civil::date(1970, 1, 1).at(0, 0, 0, 0);
    Some(time.duration_since(epoch).as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validity_is_read_in_both_time_formats() {
        let der = b"\x30\x81\x2c\x30\x2a\xa0\x00\x02\x00\x30\x00\x30\x00\
                    \x30\x20\x17\x0d700102000000Z\x18\x0f99991231235959Z";
        assert_eq!(
            parse_validity(der),
            Some(CertificateValidity {
                first: 86_400,
                last: 253_402_300_799
            })
        );
        assert!((0..der.len()).all(|len| parse_validity(&der[..len]).is_none()));
    }

    #[test]
    fn certificate_is_a_problem_outside_and_near_the_end_of_its_validity() {
        let last = 10 * WARNING_SECONDS;
        let state = CertificateState {
            validity: Some(CertificateValidity { first: 5, last }),
            ..CertificateState::default()
        };
        for (now, code) in [
            (4, Some("certificate-unusable")),
            (last - WARNING_SECONDS, None),
            (last, Some("certificate-expiring")),
            (last + 1, Some("certificate-expired")),
        ] {
            assert_eq!(
                state.list_problems(now).first().map(|problem| problem.0),
                code
            );
        }
    }
}
