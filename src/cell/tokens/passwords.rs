//! The passwords of links, and the limit on guesses.
//!
//! The secret of such a link permits nothing by itself. The right password turns it into a credential that only this process
//! accepts, so no gateway can be used to try passwords past the limit.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cellfs_base::sync::lock;

use super::TokenService;
use super::named::{TokenHash, hash_secret};

/// The longest password.
pub const PASSWORD_BYTES_MAX: usize = 256;
/// A link takes this many wrong passwords at once, and then one for each [`GUESS_INTERVAL`].
const GUESSES_AT_ONCE: u32 = 10;
const GUESS_INTERVAL: Duration = Duration::from_secs(60);

/// Why a link is not opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkRefusal {
    /// The secret is that of no valid token.
    Invalid,
    /// The password is missing or wrong.
    NeedsPassword,
    /// No password is tried for this long.
    TooManyGuesses(Duration),
}

/// Hashes a password with the link's secret as the key. No node stores that secret, so the hash does not help with guessing.
pub(super) fn hash_password(secret: &str, password: &str) -> TokenHash {
    let key = blake3::derive_key("cellfs 2027 link password v1", secret.as_bytes());
    *blake3::keyed_hash(&key, password.as_bytes()).as_bytes()
}

/// For each link, the time at which its wrong passwords are forgotten.
#[derive(Debug, Default)]
pub(super) struct GuessLimits(Mutex<HashMap<TokenHash, Instant>>);

impl GuessLimits {
    /// Judges one guess. During a wait the right password is refused too, or the limit would hold nobody up.
    fn judge(&self, link: TokenHash, is_right: bool, now: Instant) -> Result<(), LinkRefusal> {
        let mut links = lock(&self.0);
        links.retain(|_, forgotten_at| *forgotten_at > now);
        let forgotten_at = links.get(&link).copied().unwrap_or(now);
        let wait = (forgotten_at - now).saturating_sub(GUESS_INTERVAL * (GUESSES_AT_ONCE - 1));
        if !wait.is_zero() {
            return Err(LinkRefusal::TooManyGuesses(wait));
        }
        if !is_right {
            links.insert(link, forgotten_at + GUESS_INTERVAL);
            return Err(LinkRefusal::NeedsPassword);
        }
        Ok(())
    }
}

impl TokenService {
    /// Returns the credential for a guest who has the secret of a link. Without a password on the link, that is the secret.
    pub fn unlock_link(&self, secret: &str, password: Option<&str>) -> Result<String, LinkRefusal> {
        let hash = hash_secret(secret);
        let stored = self.find_named(&hash, |token| token.record.password);
        let Some(expected) = stored.ok_or(LinkRefusal::Invalid)? else {
            return Ok(secret.to_owned());
        };
        let password = password.ok_or(LinkRefusal::NeedsPassword)?;
        // Hashes are compared in constant time.
        let is_right = blake3::Hash::from(hash_password(secret, password)) == expected;
        self.secrets.guesses.judge(hash, is_right, Instant::now())?;
        Ok(self.issue_credential(secret))
    }

    /// Returns the hash of the secret behind a secret, or behind the credential of an unlocked link.
    pub(super) fn hash_behind(&self, token: &str) -> TokenHash {
        hash_secret(self.verify_credential(token).unwrap_or(token))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_guesses_come_at_once_and_then_one_a_minute() {
        let limits = GuessLimits::default();
        let start = Instant::now();
        let mut tried = 0;
        for second in 0..3600 {
            let now = start + Duration::from_secs(second);
            while limits.judge([1; 32], false, now) == Err(LinkRefusal::NeedsPassword) {
                tried += 1;
            }
            assert_eq!(tried, 10 + second / 60);
            let wait = Duration::from_secs(60 - second % 60);
            assert_eq!(
                limits.judge([1; 32], true, now),
                Err(LinkRefusal::TooManyGuesses(wait))
            );
            assert_eq!(limits.judge([2; 32], true, now), Ok(()));
        }
        assert_eq!(
            limits.judge([1; 32], true, start + Duration::from_secs(3600)),
            Ok(())
        );
    }
}
