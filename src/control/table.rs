//! The handlers of all commands by name, and the exchanges that they run on a connection.
//!
//! Invariant: a name has one handler. A handler receives only the service that registered it, and
//! handlers of different connections run concurrently on the runtime.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use cellfs_base::id::VolumeName;
use cellfs_base::interrupt;
use cellfs_base::jobs;
use cellfs_base::operation_span;
use cellfs_base::tasks;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Serialize;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use crate::byte_stream::{self, ByteStream, ControlFrameReader};
use crate::command::{Command, WithDownload, WithProgress, WithUpload};
use crate::failure::{CommandError, CommandResult};
use crate::lines::{self, AnswerLine, PROTOCOL_VERSION, ProgressUpdate};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The node's end of a connection.
pub(crate) type ControlConnection = BufReader<UnixStream>;

/// Takes the latest progress of a command.
pub type ProgressSender<P> = watch::Sender<Option<P>>;

/// Everything that follows a request line. An error closes the connection.
type CommandExchange<'a> = BoxFuture<'a, io::Result<()>>;
type ErasedHandler =
    Box<dyn Fn(Value, &mut ControlConnection) -> CommandExchange<'_> + Send + Sync>;

type UploadHandler<S, C, A> = fn(Arc<S>, C, &mut dyn ByteStream) -> BoxFuture<'_, CommandResult<A>>;

struct RegisteredHandler {
    run: ErasedHandler,
    ends_node: bool,
}

/// The commands that a node serves. Adding a name for the second time panics.
#[derive(Default)]
pub struct CommandTable {
    handlers: BTreeMap<&'static str, RegisteredHandler>,
    final_answers: TaskTracker,
    volume_id: Option<Box<dyn Fn(VolumeName) -> VolumeName + Send + Sync>>,
}

impl fmt::Debug for CommandTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.handlers.keys()).finish()
    }
}

impl CommandTable {
    /// Makes every field `volume` of a request reach its handler as the id of the volume that it names.
    pub fn resolve_volumes_with(
        &mut self,
        id_of: impl Fn(VolumeName) -> VolumeName + Send + Sync + 'static,
    ) {
        self.volume_id = Some(Box::new(id_of));
    }

    /// Counts every command with [`Command::ENDS_NODE`] in `tracker` until its answer is sent.
    pub fn track_final_answers(&mut self, tracker: TaskTracker) {
        self.final_answers = tracker;
    }

    fn resolve_volumes(&self, fields: &mut Value) {
        let (Some(id_of), Value::Object(fields)) = (&self.volume_id, fields) else {
            return;
        };
        for (key, value) in fields {
            let name = value.as_str().filter(|_| key == "volume");
            match name.and_then(|name| name.parse().ok()) {
                Some(name) => *value = id_of(name).as_str().into(),
                None => self.resolve_volumes(value),
            }
        }
    }

    /// Serves `C` with an async function.
    pub fn add<S, C, F, H>(&mut self, service: &Arc<S>, handler: H)
    where
        S: Send + Sync + 'static,
        C: Command<Stream = ()>,
        F: Future<Output = CommandResult<C::Answer>> + Send + 'static,
        H: Fn(Arc<S>, C) -> F + Send + Sync + 'static,
    {
        self.insert(service, move |service, command: C, connection| {
            let work = handler(service, command).map(lines::encode_answer);
            answer_when_done(connection, Box::pin(work), C::ENDS_WITH_CLIENT)
        });
    }

    /// Serves `C` with a function that may block, on a thread for such work.
    pub fn add_blocking<S: Send + Sync + 'static, C: Command<Stream = ()>>(
        &mut self,
        service: &Arc<S>,
        handler: fn(&S, C) -> CommandResult<C::Answer>,
    ) {
        self.add(service, move |service, command: C| async move {
            // A thread cannot be dropped, so its waits end instead.
            let dropped = CancellationToken::new();
            let _on_drop = C::ENDS_WITH_CLIENT.then(|| dropped.clone().drop_guard());
            let task = jobs::run_blocking(move || {
                interrupt::with_check(
                    move || dropped.is_cancelled(),
                    || handler(&service, command),
                )
            });
            task.await
                .map_err(|e| CommandError::bug(format!("a task died: {e}")))?
        });
    }

    /// Serves `C` with a function that reads the uploaded content.
    pub fn add_upload<S: Send + Sync + 'static, C: Command<Stream = WithUpload>>(
        &mut self,
        service: &Arc<S>,
        handler: UploadHandler<S, C, C::Answer>,
    ) {
        self.insert(service, move |service, command: C, connection| {
            Box::pin(async move {
                let mut upload = ControlFrameReader::new(&mut *connection);
                let answer = handler(service, command, &mut upload).await;
                let is_at_end = upload.is_at_end();
                send_answer(connection, answer).await?;
                // The rest of the upload would be read as the next request.
                let unread = || io::Error::other("the upload was not read to its end");
                is_at_end.then_some(()).ok_or_else(unread)
            })
        });
    }

    /// Serves `C` with a function that returns the length of some content, and the content.
    pub fn add_download<S, C, F>(&mut self, service: &Arc<S>, handler: fn(Arc<S>, C) -> F)
    where
        S: Send + Sync + 'static,
        C: Command<Stream = WithDownload, Answer = u64>,
        F: Future<Output = CommandResult<(u64, Box<dyn ByteStream>)>> + Send + 'static,
    {
        self.insert(service, move |service, command: C, connection| {
            Box::pin(async move {
                let outcome = match handler(service, command).await {
                    Ok((length, mut content)) => {
                        send_answer(connection, Ok(length)).await?;
                        byte_stream::send(&mut *content, connection).await?
                    }
                    Err(failure) => Err(failure),
                };
                send_answer(connection, outcome).await
            })
        });
    }

    /// Serves `C` with a function that reports its progress. The function is dropped when an update
    /// cannot be sent, because the client has gone.
    pub fn add_with_progress<S, C, P, F>(
        &mut self,
        service: &Arc<S>,
        handler: fn(Arc<S>, C, ProgressSender<P>) -> F,
    ) where
        S: Send + Sync + 'static,
        C: Command<Stream = WithProgress<P>>,
        P: Serialize + Clone + Send + Sync + 'static,
        F: Future<Output = CommandResult<C::Answer>> + Send + 'static,
    {
        self.insert(service, move |service, command: C, connection| {
            Box::pin(async move {
                let progress = ProgressSender::new(None);
                let mut work = std::pin::pin!(handler(service, command, progress.clone()));
                loop {
                    let done = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await;
                    let is_done = done.is_ok();
                    let update = match done {
                        Ok(answer) => answer.map(ProgressUpdate::Done),
                        Err(_) => Ok(ProgressUpdate::Waiting(progress.borrow().clone())),
                    };
                    send_answer(connection, update).await?;
                    if is_done {
                        return Ok(());
                    }
                }
            })
        });
    }

    fn insert<S: Send + Sync + 'static, C: Command>(
        &mut self,
        service: &Arc<S>,
        exchange: impl Fn(Arc<S>, C, &mut ControlConnection) -> CommandExchange<'_>
        + Send
        + Sync
        + 'static,
    ) {
        let service = Arc::clone(service);
        let run: ErasedHandler =
            Box::new(
                move |fields, connection| match lines::decode_command(fields) {
                    Ok(command) => exchange(Arc::clone(&service), command, connection),
                    Err(failure) => Box::pin(send_answer::<()>(connection, Err(failure))),
                },
            );
        let ends_node = C::ENDS_NODE;
        let handler = RegisteredHandler { run, ends_node };
        let is_new = self.handlers.insert(C::NAME, handler).is_none();
        assert!(is_new, "the command `{}` is registered twice", C::NAME);
    }

    /// Runs a command for a caller in this process, exactly as for a client of the socket. Like
    /// there, the handler outlives a caller that is dropped.
    ///
    /// # Errors
    /// Returns the handler's error.
    pub async fn call<C: Command<Stream = ()>>(
        self: &Arc<Self>,
        command: C,
    ) -> CommandResult<C::Answer> {
        let request = lines::encode_request(&command, PROTOCOL_VERSION)?;
        let answer = Arc::clone(self).exchange_lines(request).await?;
        if answer.is_empty() {
            return Err(CommandError::bug(format!("`{}` gave no answer", C::NAME)));
        }
        AnswerLine::parse(&answer)?.into_result()
    }

    async fn exchange_lines(self: Arc<Self>, request: Vec<u8>) -> io::Result<Vec<u8>> {
        let (near, far) = UnixStream::pair()?;
        tasks::spawn(async move { self.serve(&request, &mut BufReader::new(far)).await });

        let mut answer = Vec::new();
        BufReader::new(near).read_until(b'\n', &mut answer).await?;
        Ok(answer)
    }

    /// Runs the command of a request line, and answers it.
    pub(crate) async fn serve(&self, line: &[u8], to: &mut ControlConnection) -> io::Result<()> {
        let protocol = match lines::read_protocol(line) {
            Ok(protocol) => protocol,
            Err(failure) => {
                send_answer::<()>(to, Err(failure)).await?;
                // This can be the content of a refused upload, whose rest would be read as requests.
                return Err(io::Error::other("a line is no request"));
            }
        };
        let (name, mut fields) = match lines::split_request(line, protocol) {
            Ok(request) => request,
            Err(failure) => return send_answer::<()>(to, Err(failure)).await,
        };
        let Some(handler) = self.handlers.get(name.as_str()) else {
            return send_answer::<()>(to, Err(lines::unknown_command(&name))).await;
        };

        self.resolve_volumes(&mut fields);
        let _unanswered = handler.ends_node.then(|| self.final_answers.token());
        let span = operation_span!("command", name);
        let sent = (handler.run)(fields, to).instrument(span.clone()).await;
        tracing::debug!(target: tasks::OPERATION_TARGET, parent: &span, "ended");
        sent
    }
}

/// Sends the line that `work` returns. Not generic, so that all plain commands share the code.
fn answer_when_done<'a>(
    connection: &'a mut ControlConnection,
    work: BoxFuture<'static, Vec<u8>>,
    ends_with_client: bool,
) -> CommandExchange<'a> {
    Box::pin(async move {
        let line = tokio::select! {
            biased;
            line = work => line,
            Ok([]) | Err(_) = connection.fill_buf(), if ends_with_client => return Ok(()),
        };
        connection.write_all(&line).await
    })
}

pub(crate) async fn send_answer<T: Serialize>(
    to: &mut ControlConnection,
    answer: CommandResult<T>,
) -> io::Result<()> {
    to.write_all(&lines::encode_answer(answer)).await
}
