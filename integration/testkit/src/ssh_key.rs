//! A public SSH key for tests.

/// Made with `ssh-keygen`.
pub const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIFBoGQrQT+7UtPbwtibEa2VLnHpUEOB3hgASwZgztyVa";
/// The fingerprint of [`KEY`], as `ssh-keygen` prints it.
pub const FINGERPRINT: &str = "SHA256:2sRKv0nNR350XYA1aVOvFaVPoXasypUpfXiOxgiD7es";
