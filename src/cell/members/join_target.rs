//! Parses the values of `--join`. No error message repeats a ticket or a token.

use cellfs_base::config::NodeOptions;
use cellfs_base::pasted;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::peers::{CellMembership, InviteTicket};

use super::secret::SecretKey;
use super::secret_lookalikes;

/// One value of `--join`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinTarget {
    /// The ticket of an invitation.
    Ticket(InviteTicket),
    /// `HOST:PORT`.
    Host(String),
}

impl JoinTarget {
    /// Parses a ticket, a host, or the URL of a node.
    pub(crate) fn parse(text: &str) -> CommandResult<Self> {
        if pasted::is_secret(text) {
            let ticket = text.parse().map(Self::Ticket).map_err(CommandError::failed);
            return ticket.map_err(|f| f.hint("use --join TICKET, or --join HOST --token TOKEN"));
        }
        let mut host = text.trim_matches(pasted::is_padding);
        if let Some((_, rest)) = host.split_once("://") {
            let authority = rest.split('/').next().unwrap_or_default();
            host = authority.rsplit('@').next().unwrap_or_default();
        }

        let host = with_port(host);
        let name = host.rsplit_once(':').map_or("", |(name, _)| name);
        let is_valid = match name.strip_prefix('[') {
            Some(ip) => ip
                .split([']', '%'])
                .next()
                .is_some_and(|ip| ip.parse::<std::net::Ipv6Addr>().is_ok()),
            None => {
                !name.is_empty()
                    && name
                        .chars()
                        .all(|c| c.is_alphanumeric() || "._-".contains(c))
            }
        };
        if !is_valid {
            let what = format!(
                "--join {:?} is neither a ticket nor HOST or HOST:PORT",
                pasted::redact(text)
            );
            return Err(CommandError::failed(what).hint(
                "separate several hosts with commas; `cellfs invite` on a member prints a ticket",
            ));
        }
        Ok(Self::Host(host))
    }

    /// Parses all values, and returns the valid targets and the failures separately.
    pub fn parse_all(texts: &[String]) -> (Vec<Self>, Vec<CommandError>) {
        let mut targets = Vec::new();
        let mut failures = Vec::new();
        for text in texts {
            match Self::parse(text) {
                Ok(target) => targets.push(target),
                Err(failure) => failures.push(failure),
            }
        }
        (targets, failures)
    }

    /// Returns the targets at which a node asks for a new identity. Blocking.
    ///
    /// # Errors
    /// Fails if no target is valid, or if a ticket or the secret is for another cell, to which the files would then go.
    pub fn list_for_new_identity(options: &NodeOptions) -> CommandResult<Vec<Self>> {
        let (targets, failures) = Self::parse_all(&options.join);
        if let Some(failure) = failures.into_iter().next().filter(|_| targets.is_empty()) {
            return Err(failure);
        }

        let own_cell = CellMembership::stored_id(&options.state);
        let mut tickets = Self::list_tickets(options);
        tickets.extend(targets.iter().filter_map(Self::ticket).cloned());
        let mut cells = Vec::from_iter(tickets.iter().map(|ticket| ticket.cell));
        let secret = options.secret.as_ref().map(SecretKey::derive);
        cells.extend(secret.map(|secret| secret.cell));
        if own_cell.is_none_or(|own| cells.iter().all(|cell| *cell == own)) {
            return Ok(targets);
        }
        let what = format!(
            "the ticket or the secret is for another cell than the one in {}",
            options.state.display()
        );
        Err(
            CommandError::failed(secret_lookalikes::explain(&what, options))
                .hint("make the ticket on a member of this node's cell: cellfs invite"),
        )
    }

    /// Lists the tickets of a start. `--token` takes a whole ticket too.
    pub fn list_tickets(options: &NodeOptions) -> Vec<InviteTicket> {
        let texts = options.join.iter().chain(&options.token);
        texts.filter_map(|text| text.parse().ok()).collect()
    }

    /// The ticket, if this target is one.
    pub fn ticket(&self) -> Option<&InviteTicket> {
        match self {
            Self::Ticket(ticket) => Some(ticket),
            Self::Host(_) => None,
        }
    }
}

/// Appends the default port if the host has no port.
fn with_port(host: &str) -> String {
    let has = match host.rsplit_once(':') {
        Some((left, port)) => {
            port.parse::<u16>().is_ok() && (!left.contains(':') || left.ends_with(']'))
        }
        None => false,
    };
    if has {
        host.to_owned()
    } else if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]:3838")
    } else {
        format!("{host}:3838")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_cleaned_and_malformed_hosts_are_refused() {
        for (text, host) in [
            (" 'attic'\r", "attic:3838"),
            ("::1", "[::1]:3838"),
            ("http://cell:token@attic:7/cell.git", "attic:7"),
        ] {
            assert_eq!(
                JoinTarget::parse(text).unwrap(),
                JoinTarget::Host(host.to_owned())
            );
        }
        for text in ["", "a b", "attic:99999", "attic:", "/mnt/cell"] {
            assert!(JoinTarget::parse(text).is_err(), "{text}");
        }
    }
}
