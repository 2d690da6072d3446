//! An authenticated request to the git-lfs API.
//!
//! The handlers are its methods in `batch`, `transfer` and `locking`.

use cellfs_base::access::{AccessGrant, AccessRights};
use cellfs_base::id::VolumeName;
use hyper::StatusCode;
use hyper::header::HeaderMap;

use super::LfsGateway;
use super::wire::{LfsErrorResponse, error_response, unauthorized};
use crate::http::parse_credentials;

/// A request of an authenticated client about one volume.
pub(super) struct LfsCall<'a> {
    pub(super) gateway: &'a LfsGateway,
    pub(super) volume: VolumeName,
    /// The permissions of the client's token.
    pub(super) grant: AccessGrant,
    /// The owner name for the client's locks.
    pub(super) name: String,
}

impl<'a> LfsCall<'a> {
    pub(super) fn authenticate(
        gateway: &'a LfsGateway,
        headers: &HeaderMap,
        volume: VolumeName,
    ) -> Result<Self, LfsErrorResponse> {
        let credentials = parse_credentials(headers).ok_or_else(unauthorized)?;
        let grant = gateway.host.access(&credentials.token);
        let grant = grant.ok_or_else(unauthorized)?;
        let scope = grant.require_whole_volume(&volume);
        scope.map_err(|why| error_response(StatusCode::FORBIDDEN, why))?;
        // The client chooses the user name freely, so a named token's locks carry its name too.
        let name = match (credentials.name, grant.is_named) {
            (Some(user), true) => format!("{user} ({})", grant.name),
            (None, true) => grant.name.clone(),
            (user, false) => user.unwrap_or_else(|| "cell".to_owned()),
        };
        Ok(Self {
            gateway,
            volume,
            grant,
            name,
        })
    }

    /// Refuses a read-only token with a 403 response.
    pub(super) fn require_write(&self, what: &str) -> Result<(), LfsErrorResponse> {
        if self.grant.rights >= AccessRights::Write {
            return Ok(());
        }
        let hint = self.grant.write_hint();
        let why = format!("this token may read but not {what}: {hint}");
        Err(error_response(StatusCode::FORBIDDEN, why))
    }
}
