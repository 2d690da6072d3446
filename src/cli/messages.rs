//! `cellfs gossip send` and `cellfs gossip receive`: broadcasts between the members of a cell.

use std::io::{self, IsTerminal, Read};
use std::time::Duration;

use cellfs_base::duration;
use cellfs_cell::messages::commands::{CellMessage, ReceiveCommand, SendCommand};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_gossip::limits::BODY_BYTES_MAX;
use clap::Args;
use data_encoding::BASE64;

use super::args::OutputArgs;
use super::output::{print_json, print_line, print_names, print_note, print_raw};
use super::watch::call_when_running;

const TIMEOUT_MAX: Duration = Duration::from_secs(100);
const POLL_PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub(super) struct SendArgs {
    /// The tag by which receivers select the message; the body is read from standard input
    tag: String,
    /// Wait until this many other members have confirmed, and print which have [default: 1]
    #[arg(long, value_name = "N")]
    acks: Option<usize>,
    /// How long to keep trying to reach each member, up to 100 s
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = duration::parse_precise)]
    timeout: Duration,
    #[command(flatten)]
    show: OutputArgs,
}

#[derive(Debug, Args)]
pub(super) struct ReceiveArgs {
    /// Print only the messages with this tag
    #[arg(long)]
    tag: Option<String>,
    /// Exit after this many messages
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn send(args: SendArgs) -> CommandResult<()> {
    if args.timeout.is_zero() || args.timeout > TIMEOUT_MAX {
        let what = "--timeout must lie between 1 ms and 100 s";
        return Err(CommandError::usage(what));
    }
    let acks = args.acks.unwrap_or(1);
    let report = args.show.call(&SendCommand {
        tag: args.tag,
        body: BASE64.encode(&read_body()?),
        acks,
        timeout_ms: u64::try_from(args.timeout.as_millis()).unwrap_or(u64::MAX),
    })?;
    let count = report.confirmed.len();
    if args.show.json {
        print_json(&report)?;
    } else if args.acks.is_some() || count < acks {
        print_names("confirmed", &report.confirmed)?;
        print_names("not confirmed", &report.unconfirmed)?;
    }
    if count < acks {
        let timeout = args.timeout;
        let what = format!("{count} of {acks} members confirmed within {timeout:?}");
        let hint = "`cellfs node list` shows the connections";
        return Err(CommandError::failed(what).hint(hint));
    }
    Ok(())
}

fn read_body() -> CommandResult<Vec<u8>> {
    let input = io::stdin().lock();
    let mut body = Vec::new();
    if input.is_terminal() {
        print_note("type the message, then press Ctrl-D");
    }
    let read = input.take(BODY_BYTES_MAX as u64 + 1).read_to_end(&mut body);
    read.map_err(|error| CommandError::failed(format!("standard input: {error}")))?;
    if body.len() > BODY_BYTES_MAX {
        let what = format!("the body is too large: the limit is {BODY_BYTES_MAX} bytes");
        let hint = "store the content with `cellfs object add`, and send its id";
        return Err(CommandError::usage(what).hint(hint));
    }
    Ok(body)
}

pub(super) fn receive(args: &ReceiveArgs) -> CommandResult<()> {
    let mut since = None;
    let mut left = args.count;
    while left != Some(0) {
        let tag = args.tag.clone();
        let page = call_when_running(&args.show, &ReceiveCommand { tag, since }, since.is_some())?;
        if since.replace(page.cursor).is_none() {
            print_note("waiting for messages");
        }
        if page.must_poll && page.messages.is_empty() {
            std::thread::sleep(POLL_PAUSE);
        }
        for message in page.messages {
            if left == Some(0) {
                break;
            }
            print_message(&message, args.show.json)?;
            left = left.map(|left| left - 1);
        }
    }
    Ok(())
}

fn print_message(message: &CellMessage, as_json: bool) -> CommandResult<()> {
    let body = BASE64.decode(message.body.as_bytes());
    let body = body.map_err(CommandError::bug)?;
    if as_json {
        return print_raw(serde_json::json!({
            "v": 1, "node": message.node, "name": message.name, "tag": message.tag,
            "body": str::from_utf8(&body).ok(), "body_base64": message.body,
        }));
    }
    let text = String::from_utf8_lossy(&body);
    let text = text.strip_suffix('\n').unwrap_or(&text);
    print_line(format!("{}  {}  {text}", message.name, message.tag))
}
