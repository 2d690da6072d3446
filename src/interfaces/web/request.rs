//! A request of a browser that has signed in: its parameters, its rights, and its ways to the node.

use std::ffi::OsStr;
use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::access::{AccessGrant, AccessRights};
use cellfs_base::consistency::{ConsistencyDemand, ConsistencyLevel};
use cellfs_base::id::VolumeName;
use cellfs_base::known_folders::KnownFolders;
use cellfs_base::listing::{EntryDescription, ListingQuery};
use cellfs_base::memory::MemoryClaim;
use cellfs_base::named_cells;
use cellfs_base::path::VolumePath;
use cellfs_base::precondition::RequestConditions;
use cellfs_cell::volumes::commands::PathRequest;
use cellfs_control::Command;
use cellfs_files::{
    ClientCredentials, FilesCall, FilesError, FilesResult, GuestEntry, PathContents, ReadTarget,
    UploadSource, WriteOperation,
};
use cellfs_replication::levels::by_attribute::LEVEL_TIMEOUT;
use cellfs_volume::fs::by_path::{PathChange, PathEdit, PathRefusal};
use http_body_util::{BodyExt, Limited};
use hyper::body::{Body, Incoming};
use hyper::{Response, StatusCode};

use super::WebGateway;
use super::address::{FormFields, PageAddress};
use super::error::{PageError, PageResult};
use super::sessions::WebSession;
use crate::http::{ResponseBody, send_while};

/// Enough for a selection of a whole page of the longest names.
pub(super) const FORM_BYTES_MAX: usize = 1 << 20;
const FORM_TIMEOUT: Duration = Duration::from_secs(30);

/// The page reads and writes on this node, like a mounted folder. Only the level of a path makes a write wait.
const DEMAND: ConsistencyDemand = ConsistencyDemand {
    level: ConsistencyLevel::Lazy,
    timeout: LEVEL_TIMEOUT,
};

/// Reads the fields of a form without files.
pub(super) async fn read_form(body: Incoming, bytes_max: usize) -> PageResult<FormFields> {
    let len = body.size_hint().exact().unwrap_or(u64::MAX);
    let _claim = MemoryClaim::new(len.min(bytes_max as u64)).map_err(FilesError::from)?;
    let whole = tokio::time::timeout(FORM_TIMEOUT, Limited::new(body, bytes_max).collect());
    match whole.await {
        Ok(Ok(whole)) => Ok(FormFields::parse(&whole.to_bytes())),
        _ => Err(PageError::invalid(
            "the form is too long, or did not arrive",
        )),
    }
}

pub(super) struct PageRequest {
    pub(super) gateway: WebGateway,
    pub(super) session: Arc<WebSession>,
    /// What the session's token permitted when the request arrived.
    pub(super) grant: AccessGrant,
    pub(super) fields: FormFields,
}

impl PageRequest {
    pub(super) fn new(
        gateway: WebGateway,
        session: Arc<WebSession>,
        grant: AccessGrant,
        fields: FormFields,
    ) -> Self {
        Self {
            gateway,
            session,
            grant,
            fields,
        }
    }

    pub(super) fn is_owner(&self) -> bool {
        self.session.is_owner
    }

    /// Whether the request has come through a link of `cellfs share`. Its pages name no volume, and no
    /// directory above the shared one.
    pub(super) fn is_guest(&self) -> bool {
        self.session.is_guest
    }

    pub(super) fn shows_history(&self) -> bool {
        !self.grant.terms.present_only
    }

    /// Whether the page offers to add files.
    pub(super) fn may_upload(&self) -> bool {
        self.may_write() || self.is_guest() && self.grant.terms.upload_bytes.is_some()
    }

    /// Ends a streamed response with the session or its token.
    pub(super) fn guard_stream(&self, response: Response<ResponseBody>) -> Response<ResponseBody> {
        let gateway = self.gateway.clone();
        let session = self.session.clone();
        send_while(response, move || {
            gateway.sessions.is_open(&session) && gateway.tokens.authorize(&session.token).is_some()
        })
    }

    /// Whether the page offers changes of files. The service decides again for each change.
    pub(super) fn may_write(&self) -> bool {
        self.grant.rights >= AccessRights::Write && !self.gateway.options.read_only
    }

    pub(super) fn credentials(&self) -> ClientCredentials {
        ClientCredentials::Token(self.session.token.clone())
    }

    /// Runs a command with the node's full rights. For a token, the caller filters the answer.
    pub(super) async fn run<C: Command<Stream = ()>>(&self, command: C) -> PageResult<C::Answer> {
        Ok(self.gateway.commands.call(command).await?)
    }

    /// Parses a field that the person knows as `label`.
    pub(super) fn parsed<T, E: Display>(
        &self,
        name: &str,
        label: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> PageResult<Option<T>> {
        let parsed = self.fields.text(name).map(|text| parse(&text)).transpose();
        parsed.map_err(|why| PageError::invalid(format!("{label}: {why}")))
    }

    /// Returns a field that must be filled in.
    pub(super) fn required(&self, name: &str) -> PageResult<String> {
        let missing = || PageError::invalid(format!("the {name} is missing"));
        self.fields.text(name).ok_or_else(missing)
    }

    /// Returns the volumes on this node of which the session may see a part.
    pub(super) fn volumes(&self) -> PageResult<Vec<VolumeName>> {
        Ok(self.gateway.files.list_volumes(&self.credentials())?)
    }

    pub(super) fn volume(&self) -> PageResult<VolumeName> {
        let named = self.parsed("volume", "volume", VolumeName::from_str)?;
        let id_of = |name| self.gateway.files.volume_id(name);
        let chosen = named.map(id_of).or_else(|| self.grant.volume.clone());
        Ok(chosen.unwrap_or_else(|| {
            self.gateway
                .files
                .default_volume_id(&self.gateway.options.volume)
        }))
    }

    pub(super) fn volume_name(&self, id: &VolumeName) -> String {
        self.gateway.files.volume_name(id).into()
    }

    /// Returns the name of the directory in which this machine shows a volume, or else the volume's name. Only the
    /// machine's owner gets to know its directories.
    pub(super) fn folder_name(&self, id: &VolumeName) -> String {
        let known = KnownFolders::of(&self.gateway.options.state);
        let folders = if self.is_owner() {
            known.read().unwrap_or_default()
        } else {
            Vec::new()
        };
        let (own, others): (Vec<_>, Vec<_>) =
            folders.iter().partition(|folder| folder.volume == *id);
        let last = own.into_iter().max_by_key(|folder| folder.mounted_ms);
        let is_unique = |name: &&OsStr| {
            others
                .iter()
                .all(|other| other.dir().file_name() != Some(name))
        };
        match last
            .and_then(|folder| folder.dir().file_name())
            .filter(is_unique)
        {
            Some(name) => name.to_string_lossy().into_owned(),
            None => self.volume_name(id),
        }
    }

    pub(super) fn is_in_named_cell(&self) -> bool {
        named_cells::is_named(&self.gateway.options.state)
    }

    /// Returns the name that this machine has given to the cell, if the page may show one.
    pub(super) fn cell_name(&self) -> Option<&str> {
        named_cells::name_of(&self.gateway.options.state).filter(|_| self.is_owner())
    }

    /// Returns the place that the request is about, if the session may see it. Without a path, that
    /// is the topmost place that the session may see.
    pub(super) fn place(&self) -> PageResult<VolumePlace<'_>> {
        let mut path = self.fields.bytes("path").to_vec();
        if self.is_guest() {
            path = [self.grant.path.as_bytes(), &path].join(&b'/');
        }
        let path = VolumePath::new(&path).map_err(PageError::invalid)?;
        let path = if path.is_root() {
            self.grant.path.clone()
        } else {
            path
        };
        let volume = self.volume()?;
        let credentials = self.credentials();
        self.gateway
            .files
            .check_scope(&credentials, AccessRights::Read, &volume, [&path])?;
        Ok(VolumePlace {
            request: self,
            volume,
            path,
        })
    }
}

/// A path in a volume, as one session sees it.
#[derive(Clone)]
pub(super) struct VolumePlace<'a> {
    pub(super) request: &'a PageRequest,
    pub(super) volume: VolumeName,
    pub(super) path: VolumePath,
}

impl VolumePlace<'_> {
    pub(super) fn with_path(&self, path: VolumePath) -> Self {
        Self {
            request: self.request,
            volume: self.volume.clone(),
            path,
        }
    }

    /// Returns the place at a relative path, which cannot lead upwards.
    pub(super) fn below(&self, relative: &[u8]) -> PageResult<Self> {
        let path = VolumePath::new(&[self.path.as_bytes(), relative].join(&b'/'));
        Ok(self.with_path(path.map_err(PageError::invalid)?))
    }

    /// Returns the directory above, unless the session's scope ends here.
    pub(super) fn parent_or_self(&self) -> Self {
        let mut names = self.path.names();
        if self.path != self.request.grant.path {
            names.pop();
        }
        self.with_path(VolumePath::from_names(&names))
    }

    /// Returns the last part of the path, or the folder's name for the root.
    pub(super) fn name(&self) -> Vec<u8> {
        let last = self.path.as_bytes().rsplit(|byte| *byte == b'/').next();
        last.filter(|name| !name.is_empty()).map_or_else(
            || self.request.folder_name(&self.volume).into(),
            <[u8]>::to_vec,
        )
    }

    /// Returns the address of a page about this place.
    pub(super) fn link(&self, page: &'static str) -> PageAddress {
        let address = PageAddress::new(page);
        if self.request.is_guest() {
            let below = self
                .path
                .as_bytes()
                .get(self.request.grant.path.as_bytes().len()..);
            let below = below.unwrap_or_default();
            return address.with("path", below.strip_prefix(b"/").unwrap_or(below));
        }
        address
            .with("volume", self.volume.as_str())
            .with("path", self.path.as_bytes())
    }

    /// Creates a file or directory through a link.
    pub(super) async fn add_as_guest(&self, entry: GuestEntry<'_>) -> PageResult<()> {
        let guests = &self.request.gateway.guests;
        Ok(Box::pin(guests.add(self.call(), self.path.clone(), entry)).await?)
    }

    pub(super) fn to_command(&self) -> PathRequest {
        PathRequest {
            volume: Some(self.volume.clone()),
            path: self.path.clone(),
        }
    }

    pub(super) fn call(&self) -> FilesCall {
        let mut call = FilesCall::new(self.request.credentials(), self.volume.clone(), DEMAND);
        // The page must stay readable without a majority of the voters.
        call.is_plain_read = true;
        call
    }

    pub(super) async fn stat(&self, at: Option<&str>) -> FilesResult<EntryDescription> {
        let files = &self.request.gateway.files;
        let at = at.map(str::to_owned);
        let status = files.stat(&mut self.call(), self.path.clone(), at).await?;
        Ok(status.description)
    }

    /// Like [`Self::stat`], and returns `None` if the session sees nothing here.
    pub(super) async fn find(&self, at: Option<&str>) -> FilesResult<Option<EntryDescription>> {
        match self.stat(at).await {
            Err(FilesError::Path(PathRefusal::NotFound(_)) | FilesError::BeforeFirstState) => {
                Ok(None)
            }
            found => found.map(Some),
        }
    }

    /// Returns whether a command's answer may name this place to the session.
    pub(super) async fn is_visible(&self, at: Option<&str>) -> bool {
        self.request.is_owner() || self.stat(at).await.is_ok()
    }

    pub(super) async fn read(
        &self,
        at: Option<&str>,
        page: ListingQuery,
    ) -> FilesResult<PathContents> {
        let path = self.path.clone();
        let at = at.map(str::to_owned);
        let target = ReadTarget::Path { path, at, page };
        self.request
            .gateway
            .files
            .read(&mut self.call(), target)
            .await
    }

    /// Changes the entry if it still has the tag `seen`, or without a tag if there is no entry.
    pub(super) async fn change(
        &self,
        edit: PathEdit,
        seen: Option<String>,
        content: &mut dyn UploadSource,
    ) -> PageResult<()> {
        let conditions = RequestConditions {
            if_none_match: seen.is_none().then(|| vec!["*".to_owned()]),
            if_match: seen.map(|tag| vec![tag]),
            ..RequestConditions::default()
        };
        self.write(edit, conditions, content).await
    }

    pub(super) async fn write(
        &self,
        edit: PathEdit,
        conditions: RequestConditions,
        content: &mut dyn UploadSource,
    ) -> PageResult<()> {
        let is_new = conditions.if_none_match.is_some();
        let path = self.path.clone();
        let operation = WriteOperation::Paths(vec![PathChange {
            path,
            edit,
            conditions,
        }]);
        let files = &self.request.gateway.files;
        match files.write(&mut self.call(), operation, content).await {
            Ok(receipt) => Ok(receipt.require_level()?),
            Err(FilesError::Path(PathRefusal::ConditionFailed(path, _))) if is_new => {
                let taken = PageError::new(StatusCode::CONFLICT, format!("/{path} exists already"));
                Err(taken.hint("nothing was changed. Choose another name, or delete it first"))
            }
            Err(error) => Err(error.into()),
        }
    }
}
