//! The names of the settings: the key, the flag and the variable of each field of [`ConfigLayer`], and its former names.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::sync::LazyLock;

use clap::Arg;

use super::ConfigLayer;

/// The settings whose values must not be shown, recorded or passed as arguments.
pub const SECRET_KEYS: [&str; 4] = ["join", "token", "secret", "tcp-proxy"];

/// A name that configuration files, units and `/etc/fstab` may still have.
struct FormerName {
    key: &'static str,
    former_key: &'static str,
    former_variable: &'static str,
}

const FORMER_NAMES: [FormerName; 1] = [FormerName {
    key: "copies-before-drop",
    former_key: "copies",
    former_variable: "CELLFS_COPIES",
}];

/// The variable of each key.
static VARIABLES: LazyLock<BTreeMap<String, String>> = LazyLock::new(|| {
    // Unlike TOML, JSON lists the fields that are unset.
    let fields = serde_json::json!(ConfigLayer::default());
    let keys = fields.as_object().expect("a struct is an object").keys();
    let name_variable = |key: &str| format!("CELLFS_{}", key.to_uppercase().replace('-', "_"));
    keys.map(|key| (key.clone(), name_variable(key))).collect()
});

/// Lists the keys of all settings, in alphabetical order.
pub fn list_keys() -> impl Iterator<Item = &'static str> {
    VARIABLES.keys().map(String::as_str)
}

/// Returns the most similar key, allowing an edit per three letters. Treats `_` as `-`.
#[must_use]
pub fn nearest_key(typed: &str) -> Option<&'static str> {
    let typed = typed.to_ascii_lowercase().replace('_', "-");
    let distances = list_keys().map(|key| (strsim::levenshtein(&typed, key), key));
    let (distance, key) = distances.min()?;
    (distance <= (key.len() / 3).max(1)).then_some(key)
}

/// Gives the flag of a setting its variable and its former names. A switch gets the optional value `=BOOL`.
pub(super) fn complete_flag(mut flag: Arg) -> Arg {
    let Some((key, variable)) = flag.get_long().and_then(|key| VARIABLES.get_key_value(key)) else {
        return flag;
    };
    flag = flag.env(variable.as_str());
    if SECRET_KEYS.contains(&key.as_str()) {
        flag = flag.hide_env_values(true);
    }
    if flag.get_value_parser().type_id() == TypeId::of::<bool>() {
        flag = flag.value_name("BOOL").num_args(0..=1);
        flag = flag.require_equals(true).default_missing_value("true");
    }

    let is_set = |variable: &str| std::env::var_os(variable).is_some();
    for name in FORMER_NAMES.iter().filter(|name| name.key == key) {
        flag = flag.alias(name.former_key);
        if is_set(name.former_variable) && !is_set(variable) {
            flag = flag.env(name.former_variable);
        }
    }
    flag
}

/// Gives the settings of a file their present keys. A former key beside the present one stays, and so is unknown.
pub(super) fn rename_former_keys(table: &mut toml::Table) {
    for name in FORMER_NAMES {
        if !table.contains_key(name.key)
            && let Some(value) = table.remove(name.former_key)
        {
            table.insert(name.key.to_owned(), value);
        }
    }
}
