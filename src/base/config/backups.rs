//! The setting `backups`, and the settings that contradict it.

use std::time::Duration;

use super::{ConfigError, ConfigLayer, KeepPolicy, bad_value, mount_options};
use crate::duration;

const FLAG: &str = "--backups";

/// Returns the period for which backups stay, unless the node keeps none.
pub(super) fn parse(
    layer: &ConfigLayer,
    has_folder: bool,
) -> Result<Option<Duration>, ConfigError> {
    let Some(text) = layer.backups.as_deref().filter(|text| *text != "off") else {
        return Ok(None);
    };
    let seconds = duration::parse_period(text).map_err(|why| bad_value(FLAG, text, why))?;

    if has_folder && layer.read_only != Some(true) && !mount_options(&layer.options)?.read_only {
        let why = "a node that keeps backups has no writable folder; add --read-only, or end the backups with --backups off";
        return Err(bad_value(FLAG, text, why));
    }
    if !matches!(layer.keep, None | Some(KeepPolicy::All | KeepPolicy::Share)) {
        let why = "a node that keeps backups stores all content; add --keep all";
        return Err(bad_value(FLAG, text, why));
    }
    Ok(Some(Duration::from_secs(seconds)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_need_all_content_and_no_writable_folder() {
        let layer = |backups: &str, read_only, keep| ConfigLayer {
            backups: Some(backups.to_owned()),
            read_only,
            keep,
            ..ConfigLayer::default()
        };
        let folder = || Some("/mnt/cell".into());

        let served = layer("2d", None, None).options(None).unwrap();
        assert_eq!(served.backups, Some(Duration::from_secs(2 * 86_400)));
        assert!(served.read_only && served.keep == KeepPolicy::All);
        assert!(layer("2d", Some(true), None).options(folder()).is_ok());
        assert_eq!(
            layer("off", None, None).options(folder()).unwrap().backups,
            None
        );

        assert!(layer("2d", None, None).options(folder()).is_err());
        assert!(
            layer("2d", None, Some(KeepPolicy::Pinned))
                .options(None)
                .is_err()
        );
        assert!(layer("30", None, None).options(None).is_err());
    }
}
