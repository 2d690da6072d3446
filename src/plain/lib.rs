//! Volumes and plain files on the disk: taking files in, writing them out, and counting their space.

pub mod adoption;
pub mod checkout;
pub mod extraction;
pub mod space;
