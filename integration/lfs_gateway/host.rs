//! git-lfs support for the fake gateway host: a directory of objects per volume.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use bytes::Bytes;
use cellfs_base::access::AccessGrant;
use cellfs_base::content::ContentReader;
use cellfs_base::id::VolumeName;
use cellfs_interfaces::git::GitHost;
use cellfs_interfaces::git::MissingVolume;
use cellfs_interfaces::lfs::{LfsHost, LfsPresence, LfsRefusal, PresenceCheck};
use cellfs_storage::chunk::Sha256;
use futures::future::BoxFuture;
use tempfile::TempPath;

use crate::git_gateway::host::{FakeGatewayHost, TestServer};

struct PlainFileSource(File, u64);

impl ContentReader for PlainFileSource {
    fn len(&self) -> u64 {
        self.1
    }

    fn read(&mut self, at: u64, most: usize) -> io::Result<Bytes> {
        let mut bytes = vec![0; most];
        let n = self.0.read_at(&mut bytes, at)?;
        bytes.truncate(n);
        Ok(bytes.into())
    }
}

fn path(host: &FakeGatewayHost, volume: &VolumeName, id: Sha256) -> PathBuf {
    dir(host, volume).join("objects").join(id.to_string())
}

fn dir(host: &FakeGatewayHost, volume: &VolumeName) -> PathBuf {
    host.dir.join(format!("{volume}.lfs"))
}

impl LfsHost for FakeGatewayHost {
    fn access(&self, token: &str) -> Option<AccessGrant> {
        GitHost::access(self, token)
    }

    fn dir<'a>(
        &'a self,
        volume: &'a VolumeName,
        missing: MissingVolume,
    ) -> BoxFuture<'a, Result<PathBuf, LfsRefusal>> {
        Box::pin(async move {
            let repo = GitHost::repo(self, volume, missing).await;
            repo.map_err(|_| LfsRefusal::NotFound(volume.clone()))?;
            let dir = dir(self, volume);
            std::fs::create_dir_all(dir.join("objects")).expect("made");
            Ok(dir)
        })
    }

    fn presence<'a>(
        &'a self,
        volume: &'a VolumeName,
        ids: Vec<Sha256>,
        _check: PresenceCheck,
    ) -> BoxFuture<'a, Result<Vec<LfsPresence>, LfsRefusal>> {
        Box::pin(async move {
            self.dir(volume, MissingVolume::Refuse).await?;
            let of = |id: &Sha256| {
                let meta = std::fs::metadata(path(self, volume, *id));
                meta.map_or(LfsPresence::Absent, |m| LfsPresence::Complete(m.len()))
            };
            Ok(ids.iter().map(of).collect())
        })
    }

    fn downloadable<'a>(
        &'a self,
        volume: &'a VolumeName,
        ids: Vec<Sha256>,
    ) -> BoxFuture<'a, Result<Vec<LfsPresence>, LfsRefusal>> {
        Box::pin(async move { self.presence(volume, ids, PresenceCheck::Indexed).await })
    }

    fn open<'a>(
        &'a self,
        volume: &'a VolumeName,
        id: Sha256,
    ) -> BoxFuture<'a, Result<Box<dyn ContentReader>, LfsRefusal>> {
        Box::pin(async move {
            self.dir(volume, MissingVolume::Refuse).await?;
            let file = File::open(path(self, volume, id)).map_err(|_| LfsRefusal::Absent(id))?;
            let len = file.metadata().expect("a file").len();
            Ok(Box::new(PlainFileSource(file, len)) as Box<dyn ContentReader>)
        })
    }

    fn store_upload<'a>(
        &'a self,
        volume: &'a VolumeName,
        id: Sha256,
        file: TempPath,
    ) -> BoxFuture<'a, Result<(), LfsRefusal>> {
        Box::pin(async move {
            if self.is_full.load(Ordering::SeqCst) {
                return Err(LfsRefusal::Full);
            }
            std::fs::rename(&file, path(self, volume, id)).expect("moved");
            file.keep().expect("kept");
            Ok(())
        })
    }
}

impl TestServer {
    /// Returns the git-lfs directory of a volume.
    pub(crate) fn lfs(&self, volume: &str) -> PathBuf {
        self.host.dir.join(format!("{volume}.lfs"))
    }

    /// Returns the stored object ids of a volume and the number of uploads in progress.
    pub(crate) fn objects(&self, volume: &str) -> (Vec<String>, usize) {
        let names = |dir: &Path| {
            let all = std::fs::read_dir(dir).into_iter().flatten().flatten();
            let mut all: Vec<_> = all
                .map(|e| e.file_name().to_string_lossy().into_owned())
                .collect();
            all.sort();
            all
        };
        let lfs = self.lfs(volume);
        (
            names(&lfs.join("objects")),
            names(&lfs.join("incoming")).len(),
        )
    }
}
