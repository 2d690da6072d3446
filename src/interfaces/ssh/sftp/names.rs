//! The requests of SFTP that make, remove and change names, with the errors that Linux gives for them.

use russh_sftp::protocol::FileAttributes;

use super::SftpSession;
use super::path::{PathEnding, SftpPath};
use super::tree::{FinalLink, ResolvedPath};
use super::wire::{SftpFailure, SftpResult};

/// What a rename does if the new name exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExistingTarget {
    Refuse,
    Overwrite,
}

fn not_a_directory() -> SftpFailure {
    SftpFailure::missing("not a directory")
}

fn not_empty() -> SftpFailure {
    SftpFailure::failed("the directory is not empty")
}

impl SftpSession<'_> {
    async fn require_free(&self, text: &[u8]) -> SftpResult<ResolvedPath> {
        let resolved = self.tree.resolve(text, FinalLink::Name).await?;
        match resolved.found {
            None => Ok(resolved),
            Some(_) => Err(SftpFailure::failed("the name exists")),
        }
    }

    pub(super) async fn make_directory(
        &self,
        text: &[u8],
        asked: &FileAttributes,
    ) -> SftpResult<()> {
        let free = self.require_free(text).await?;
        self.tree.make_directory(&free.path, asked).await
    }

    pub(super) async fn make_link(&self, text: &[u8], target: &[u8]) -> SftpResult<()> {
        let free = self.require_free(text).await?;
        if free.ending != PathEnding::Name {
            return Err(SftpFailure::not_found());
        }
        self.tree.make_link(&free.path, target).await
    }

    pub(super) async fn remove_file(&self, text: &[u8]) -> SftpResult<()> {
        let resolved = self.tree.resolve(text, FinalLink::Name).await?;
        if resolved.require()?.is_dir() {
            return Err(SftpFailure::failed("this is a directory"));
        }
        if resolved.ending != PathEnding::Name {
            return Err(not_a_directory());
        }
        let path = &resolved.path;
        let commit = async {
            // A file that is being uploaded may be in no volume yet.
            match self.tree.find_published(path).await? {
                Some(_) => self.tree.remove(path).await,
                None => Ok(()),
            }
        };
        let place = self.tree.locate(path)?;
        self.tree
            .uploads
            .remove(&self.tree.client, &place, commit)
            .await
    }

    pub(super) async fn remove_directory(&self, text: &[u8]) -> SftpResult<()> {
        let resolved = self.tree.resolve(text, FinalLink::Name).await?;
        match resolved.ending {
            _ if !resolved.require()?.is_dir() => Err(not_a_directory()),
            PathEnding::Dot => Err(SftpFailure::malformed("the path ends with a dot")),
            PathEnding::TwoDots => Err(not_empty()),
            _ if self.has_drafts(&resolved.path).await? => Err(not_empty()),
            _ => self.tree.remove(&resolved.path).await,
        }
    }

    async fn has_drafts(&self, dir: &SftpPath) -> SftpResult<bool> {
        Ok(!self.tree.list_drafts(dir).await?.is_empty())
    }

    /// Refuses a rename onto an existing name as OpenSSH does, which lets anything but a file replace a broken link.
    async fn check_target_free(&self, from: &[u8], to: &[u8]) -> SftpResult<()> {
        let source = self.tree.resolve(from, FinalLink::Keep).await?;
        let source = source.require()?;
        let is_taken = if source.is_dir() || source.is_symlink() {
            let target = self.tree.resolve(to, FinalLink::Follow).await;
            target.is_ok_and(|target| target.found.is_some())
        } else {
            let target = self.tree.resolve(to, FinalLink::Name).await?;
            target.found.is_some()
        };
        if is_taken {
            return Err(SftpFailure::failed("the new name exists"));
        }
        Ok(())
    }

    pub(super) async fn rename(
        &self,
        from: &[u8],
        to: &[u8],
        existing: ExistingTarget,
    ) -> SftpResult<()> {
        if existing == ExistingTarget::Refuse {
            self.check_target_free(from, to).await?;
        }
        let from = self.tree.resolve(from, FinalLink::Name).await?;
        let to = self.tree.resolve(to, FinalLink::Name).await?;
        let replaces_link = from.is_link() && to.is_link();
        let overwrites = existing == ExistingTarget::Overwrite || replaces_link;
        let endings = [from.ending, to.ending];
        if endings.contains(&PathEnding::Dot) || endings.contains(&PathEnding::TwoDots) {
            return Err(SftpFailure::failed(
                "a path that ends with a dot cannot be renamed",
            ));
        }
        let is_directory = from.require()?.is_dir();
        if !is_directory && endings.contains(&PathEnding::Slash) {
            return Err(not_a_directory());
        }
        if from.path == to.path {
            return Ok(());
        }
        if to.path.0.starts_with(&from.path.0) {
            return Err(SftpFailure::malformed(
                "a directory cannot move into itself",
            ));
        }
        match to.found.as_ref().map(FileAttributes::is_dir) {
            Some(false) if is_directory => return Err(not_a_directory()),
            Some(true) if !is_directory => {
                return Err(SftpFailure::failed("the new name is a directory"));
            }
            Some(true) if self.has_drafts(&to.path).await? => return Err(not_empty()),
            _ => {}
        }
        if from.path.0.first() != to.path.0.first() {
            return Err(SftpFailure::failed(
                "nothing can be renamed into another volume: copy it",
            ));
        }

        let commit = self.tree.rename(&from.path, &to.path, overwrites);
        let from = self.tree.locate(&from.path)?;
        let to = self.tree.locate(&to.path)?;
        self.tree
            .uploads
            .rename(&self.tree.client, &from, &to, commit)
            .await
    }
}
