//! Judges the TLS certificate of the HTTP port by its period of validity. Pure.

use std::path::PathBuf;

use crate::calendar::format_utc;

/// Automatic renewal usually happens with 30 days left, so by this time it has failed.
const WARNING_SECONDS: i64 = 14 * 86_400;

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

#[cfg(test)]
mod tests {
    use super::*;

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
