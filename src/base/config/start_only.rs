//! The settings that a node reads only when it starts, for comparing a command line with a running node.

use std::collections::BTreeMap;
use std::fmt::Debug;

use super::{ConfigLayer, NodeOptions};

/// The keys whose values count as part of another setting.
const PARTS: [(&str, &str); 3] = [
    ("secret-file", "secret"),
    ("ssh-key-file", "ssh-key"),
    ("tls-key", "tls-cert"),
];

/// Returns a text for the value of each such setting, by flag. Secrets hide their values.
#[must_use]
pub fn describe_all(options: &NodeOptions) -> BTreeMap<String, String> {
    let reach = &options.reach;
    let share = &options.share;
    let rates = &options.rate_limits;
    let values: [(&str, &dyn Debug); _] = [
        ("name", &options.name),
        ("memory-budget", &options.memory_budget),
        ("checkout", &options.checkout),
        ("content-dir", &options.content_dir),
        ("backups", &options.backups),
        ("listen", &options.listen),
        ("trust-loopback", &options.proxy.distrusts_loopback),
        ("tls-cert", &options.tls),
        ("tls-self-signed", &options.tls),
        ("plain-http", &options.plain_http),
        ("public-url", &options.proxy.public_url),
        ("trusted-proxy", &options.proxy.trusted),
        ("before-accept", &options.before_accept),
        ("upload-rate", &rates.upload),
        ("download-rate", &rates.download),
        ("limit-local", &rates.limit_local),
        ("advertise", &reach.advertise),
        ("forward", &reach.forwards),
        ("forward-rate", &reach.forward_rate),
        ("mdns", &reach.uses_mdns),
        ("discoverable", &reach.is_discoverable),
        ("port-mapping", &reach.maps_port),
        ("tcp-proxy", &reach.tcp_proxy),
        ("ssh-listen", &options.ssh.listen),
        ("ssh-socket", &options.ssh.socket),
        ("ssh-key", &options.ssh.keys),
        ("ssh-host-key", &options.ssh.host_key),
        ("keep", &options.keep),
        ("cache-size", &options.cache_bytes),
        ("copies-before-drop", &options.copies),
        ("zone", &share.zone),
        ("weight", &share.weight),
        ("disk-reserve", &share.disk_reserve),
        ("rebalance-rate", &share.rebalance_rate),
        ("log", &options.log),
        ("log-format", &options.log_format),
        ("secret", &options.secret),
    ];
    let texts = values.map(|(key, value)| (format!("--{key}"), format!("{value:?}")));
    texts.into()
}

/// Like [`describe_all`], for only the settings that a layer gives.
#[must_use]
pub fn describe_given(given: &ConfigLayer, options: &NodeOptions) -> BTreeMap<String, String> {
    let mut given = given.to_table();
    // Port 0 accepts whatever port the node has.
    if options.listen.port() == 0 {
        given.remove("listen");
    }
    for (part, whole) in PARTS {
        if let Some(value) = given.remove(part) {
            given.insert(whole.to_owned(), value);
        }
    }

    let mut values = describe_all(options);
    values.retain(|flag, _| given.contains_key(flag.trim_start_matches('-')));
    values
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::list_keys;

    #[test]
    fn every_setting_is_compared_or_has_a_reason_not_to_be() {
        let compared = describe_all(&ConfigLayer::default().options(None).unwrap());
        let others: Vec<_> = list_keys()
            .filter(|key| !compared.contains_key(&format!("--{key}")))
            .collect();
        let for_joining = ["join", "join-timeout", "token", "discover"];
        let for_one_folder = ["volume", "state", "read-only", "options"];
        let with_another_flag = PARTS.map(|(part, _)| part);
        let mut expected = [&for_joining[..], &for_one_folder, &with_another_flag].concat();
        expected.sort_unstable();
        assert_eq!(others, expected);
    }

    #[test]
    fn only_the_given_settings_are_compared() {
        let text = "listen = ':0'\nmdns = true\nssh-key-file = '/dev/null'\nvolume = 'v'";
        let given: ConfigLayer = toml::from_str(text).unwrap();
        let values = describe_given(&given, &given.clone().options(None).unwrap());
        assert_eq!(Vec::from_iter(values.keys()), ["--mdns", "--ssh-key"]);
    }
}
