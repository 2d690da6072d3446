//! The node's backend for the HTTP API.

use super::git_host::GatewayBackend;
use crate::base::access::AccessGrant;
use crate::gateways::api::ApiHost;

impl ApiHost for GatewayBackend {
    fn authorize(&self, token: &str) -> Option<AccessGrant> {
        self.0.authorize(token)
    }
}
