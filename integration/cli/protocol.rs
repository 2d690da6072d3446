//! The request lines of control protocol 1, which released nodes expect byte for byte.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;

use cellfs_control::Command;
use cellfs_control::client::ControlClient;
use cellfs_services::copies::commands::{
    ContentSlotCommand, LayoutCommand, PinCommand, ScrubCommand, TagsCommand, WhereCommand,
};
use cellfs_services::events::commands::EventQuery;
use cellfs_services::handover::commands::{
    AwaitDrainCommand, HandoverCommand, LeaveCommand, LossesCommand,
};
use cellfs_services::handover::forget::ForgetCommand;
use cellfs_services::health::commands::{HealthCommand, StatusCommand, TrafficCommand};
use cellfs_services::history::commands::{
    CheckoutCommand, ConflictsCommand, DiffCommand, FixRevisionCommand, KeepBothCommand,
    LogCommand, MergesCommand, ResolveCommand, RestoreCommand,
};
use cellfs_services::levels::commands::{ChangeObjectCommand, LocateCommand};
use cellfs_services::lifecycle::{DetachCommand, RestartCommand, ShutdownCommand};
use cellfs_services::members::commands::{
    AdmitCommand, InviteCommand, MembersCommand, ReadOnlyInviteCommand, ReconnectCommand,
};
use cellfs_services::messages::commands::{
    EntryOwnersCommand, ReadEntriesCommand, ReceiveCommand, SendCommand, WriteEntryCommand,
};
use cellfs_services::mirrors::commands::{AddMirrorCommand, RemoveMirrorCommand};
use cellfs_services::objects::commands::{ChunkReadCommand, ListObjectsCommand, StatObjectCommand};
use cellfs_services::retention::commands::{GcCommand, PurgeCommand, RetentionCommand};
use cellfs_services::tokens::commands::{
    ListTokensCommand, NewTokenCommand, RevokeTokenCommand, UrlCommand,
};
use cellfs_services::volumes::commands::{
    CreateVolumeCommand, DefaultBranchCommand, IgnoreCommand, ListVolumesCommand,
};
use serde_json::{Map, Value};

/// How a released node refuses a command that it does not know.
const REFUSAL: &str = r#"{"v":1,"error":{"what":"not a request that this node knows: unknown variant `x`","code":2}}"#;

/// Checks that the fields of `line` are a `C`, and that the client sends that `C` as `line`.
#[track_caller]
fn assert_line<C: Command<Stream = ()>>(line: &str) {
    let mut fields: Map<String, Value> = serde_json::from_str(line).expect("JSON");
    fields.retain(|key, _| !matches!(key.as_str(), "v" | "op" | "action"));
    let fields = if fields.is_empty() {
        Value::Null
    } else {
        fields.into()
    };
    let command: C = serde_json::from_value(fields).expect(line);

    let state = tempfile::tempdir().expect("a directory");
    let listener = UnixListener::bind(state.path().join("control.sock")).expect("a socket");
    let mut client = ControlClient::connect(state.path()).expect("a connection");
    let (mut node, _) = listener.accept().expect("a connection");
    writeln!(node, "{REFUSAL}").expect("written");
    let failure = client.call(&command).err().expect("a refusal");
    assert_eq!(failure.what, "the running node is too old for this command");
    let mut sent = String::new();
    BufReader::new(node).read_line(&mut sent).expect("a line");
    assert_eq!(sent, format!("{line}\n"));
}

#[test]
fn requests_keep_their_lines() {
    assert_line::<StatusCommand>(r#"{"v":1,"op":"status"}"#);
    assert_line::<HealthCommand>(r#"{"v":1,"op":"health"}"#);
    assert_line::<DetachCommand>(r#"{"v":1,"op":"detach","dir":"/mnt"}"#);
    assert_line::<RestartCommand>(r#"{"v":1,"op":"restart","program":"/bin/cellfs"}"#);
    assert_line::<ShutdownCommand>(r#"{"v":1,"op":"shutdown"}"#);
    assert_line::<InviteCommand>(
        r#"{"v":1,"op":"invite","uses":2,"expires_s":60,"only_token":true}"#,
    );
    assert_line::<ReadOnlyInviteCommand>(
        r#"{"v":1,"op":"invite-read-only","uses":2,"expires_s":60,"only_token":true}"#,
    );
    assert_line::<MembersCommand>(r#"{"v":1,"op":"members"}"#);
    assert_line::<AdmitCommand>(r#"{"v":1,"op":"admit","code":"AB-12"}"#);
    assert_line::<ReconnectCommand>(r#"{"v":1,"op":"reconnect","join":["a:1"]}"#);
    assert_line::<LeaveCommand>(r#"{"v":1,"op":"leave","force":true}"#);
    assert_line::<ForgetCommand>(r#"{"v":1,"op":"forget","node":"n2"}"#);
    assert_line::<NewTokenCommand>(
        r#"{"v":1,"op":"token","action":"create","name":"ci","rights":"read","volume":null,"all_volumes":true,"path":"d","expires_s":9}"#,
    );
    assert_line::<ListTokensCommand>(r#"{"v":1,"op":"token","action":"list"}"#);
    assert_line::<RevokeTokenCommand>(r#"{"v":1,"op":"token","action":"revoke","name":"ci"}"#);
    assert_line::<UrlCommand>(r#"{"v":1,"op":"url","volume":"v","write":true,"host":"h"}"#);
    assert_line::<LogCommand>(r#"{"v":1,"op":"log","volume":"v","path":"f","limit":7}"#);
    assert_line::<ConflictsCommand>(
        r#"{"v":1,"op":"conflicts","volume":"v","below":"d","skip":3}"#,
    );
    assert_line::<ResolveCommand>(
        r#"{"v":1,"op":"resolve","volume":"v","path":"f","take":{"node":"n2"}}"#,
    );
    assert_line::<CheckoutCommand>(r#"{"v":1,"op":"checkout","path":"f"}"#);
    assert_line::<MergesCommand>(r#"{"v":1,"op":"merges","volume":"v","limit":7}"#);
    assert_line::<DiffCommand>(r#"{"v":1,"op":"diff","path":"f","a":"1h","b":"main"}"#);
    assert_line::<RestoreCommand>(r#"{"v":1,"op":"restore","path":"f","at":"1h"}"#);
    assert_line::<RestoreCommand>(
        r#"{"v":1,"op":"restore","path":"f","at":"1a2b","follows_file":true}"#,
    );
    assert_line::<FixRevisionCommand>(r#"{"v":1,"op":"fix-revision","volume":"v","at":"1h"}"#);
    assert_line::<KeepBothCommand>(r#"{"v":1,"op":"keep-both","path":"f"}"#);
    assert_line::<ChunkReadCommand>(
        r#"{"v":1,"op":"chunk","volume":"v","manifest":"ab","offset":5,"waits_for_peers":true}"#,
    );
    assert_line::<StatObjectCommand>(
        r#"{"v":1,"op":"object","id":"bafkreif2pall7dybz7vecqka3zo24irdwabwdi4wc55jznaq75q7eaavvu"}"#,
    );
    assert_line::<ListObjectsCommand>(
        r#"{"v":1,"op":"placement","action":"list-objects","volume":"v","after":null}"#,
    );
    assert_line::<ChangeObjectCommand>(
        r#"{"v":1,"op":"placement","action":"change-object","object":{"id":"bafkreif2pall7dybz7vecqka3zo24irdwabwdi4wc55jznaq75q7eaavvu"},"change":"delete","demand":{"level":"all","timeout":{"secs":5,"nanos":0}}}"#,
    );
    assert_line::<WhereCommand>(r#"{"v":1,"op":"where","path":"f"}"#);
    assert_line::<LocateCommand>(r#"{"v":1,"op":"locate","path":"f"}"#);
    assert_line::<PinCommand>(r#"{"v":1,"op":"pin","volume":"v","path":"f","kept":false}"#);
    assert_line::<TagsCommand>(r#"{"v":1,"op":"tags","set":["ssd"]}"#);
    assert_line::<LayoutCommand>(
        r#"{"v":1,"op":"placement","action":"layout","change":{"copies":"2","heal_after":60,"node":null,"weight":null,"zone":null,"reset":false,"draining":null,"add":[]},"plan":true}"#,
    );
    assert_line::<ContentSlotCommand>(
        r#"{"v":1,"op":"placement","action":"slot-of-id","id":"bafkreif2pall7dybz7vecqka3zo24irdwabwdi4wc55jznaq75q7eaavvu"}"#,
    );
    assert_line::<HandoverCommand>(
        r#"{"v":1,"op":"placement","action":"handover-progress","node":null}"#,
    );
    assert_line::<AwaitDrainCommand>(
        r#"{"v":1,"op":"placement","action":"await-drain","node":"n2"}"#,
    );
    assert_line::<LossesCommand>(r#"{"v":1,"op":"placement","action":"losses","node":"n2"}"#);
    assert_line::<CreateVolumeCommand>(
        r#"{"v":1,"op":"placement","action":"create-volume","name":"v","nodes":["n2"],"private":true}"#,
    );
    assert_line::<EventQuery>(
        r#"{"v":1,"op":"events","volume":"v","path":"d","members":false,"since":"start","wait_s":9}"#,
    );
    assert_line::<WriteEntryCommand>(
        r#"{"v":1,"op":"gossip","action":"write","key":"k","value":null}"#,
    );
    assert_line::<EntryOwnersCommand>(r#"{"v":1,"op":"gossip","action":"members"}"#);
    assert_line::<ReadEntriesCommand>(r#"{"v":1,"op":"gossip","action":"read","node":"n2"}"#);
    assert_line::<SendCommand>(
        r#"{"v":1,"op":"gossip","action":"send","tag":"t","body":"YQ==","acks":1,"timeout_ms":5}"#,
    );
    assert_line::<ReceiveCommand>(
        r#"{"v":1,"op":"gossip","action":"receive","tag":"t","since":{"generation":1,"position":2}}"#,
    );
    assert_line::<AddMirrorCommand>(
        r#"{"v":1,"op":"add-mirror","volume":null,"url":"u","pull":true,"push":false,"branch":null,"secret":"s"}"#,
    );
    assert_line::<RemoveMirrorCommand>(r#"{"v":1,"op":"remove-mirror","mirror":"m"}"#);
    assert_line::<IgnoreCommand>(r#"{"v":1,"op":"ignored","volume":"v","suggest":true}"#);
    assert_line::<RetentionCommand>(
        r#"{"v":1,"op":"retention","volume":null,"change":"keep-all","history":null,"dry_run":true}"#,
    );
    assert_line::<PurgeCommand>(
        r#"{"v":1,"op":"purge","volume":null,"path":"f","before":null,"at":"1h","dry_run":true,"fingerprint":null,"accept":false}"#,
    );
    assert_line::<GcCommand>(r#"{"v":1,"op":"gc"}"#);
    assert_line::<ScrubCommand>(r#"{"v":1,"op":"scrub"}"#);
    assert_line::<TrafficCommand>(r#"{"v":1,"op":"traffic","progress":null}"#);
    assert_line::<TrafficCommand>(r#"{"v":1,"op":"traffic","pause":true}"#);
    assert_line::<ListVolumesCommand>(r#"{"v":1,"op":"volumes"}"#);
    assert_line::<DefaultBranchCommand>(
        r#"{"v":1,"op":"default-branch","volume":"v","branch":"main"}"#,
    );
}
