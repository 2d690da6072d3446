//! git and git-lfs over the node's SSH server.

use harness::TestCluster;

use super::SshClient;

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn git_clones_fetches_and_pushes_in_both_protocols() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    let script = r#"
    for version in 0 2; do
        git config --global protocol.version $version
        mkdir ~/$version; cd ~/$version; git init -q a; cd a
        commit() { for n in $(seq "$2"); do echo "$1 $n" >"$1"; git add "$1"; git commit -q -m "$1 $n"; done; }
        commit old 40
        fails "there is no volume v$version" git ls-remote node:v$version
        git remote add origin node:v$version; git push -q -u origin main
        GIT_TRACE_PACKET=1 git ls-remote origin 2>trace >/dev/null
        [ "$(grep -c '< version 2' trace)" = $((version / 2)) ]
        git clone -q "ssh://node/v$version.git" ../b; git clone -q --depth 2 node:v$version ../shallow
        git clone -q --filter=blob:none node:v$version ../partial; cmp old ../partial/old

        # The server learns of the common commits only after several rounds.
        commit new 3; git push -q
        cd ../b; git switch -q -c side; commit own 70
        git -c fetch.unpackLimit=1 fetch --progress origin 2>progress
        grep -q 'Total 9 ' progress
        git push -q -o note origin side; git push -q origin :side; git push -q origin origin/main:main
        cd ../shallow; git pull -q; git fetch -q --deepen 2
        [ "$(git rev-list --count HEAD)" = 7 ]
        git fetch -q --unshallow; git fsck --strict; cmp new ../a/new
        git archive --remote node:v$version main new | tar -xO | cmp - new
    done
    git clone -q node:cell ~/folder; cd ~/folder; echo pushed >file; git add file; git commit -q -m x; git push -q
    soon grep -q pushed "$FOLDER/file""#;
    client.run(&node, script);
}

#[slow]
#[needs::programs("ssh")]
#[test]
fn pushes_meet_the_check_command_and_nothing_else_runs() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let check = [
        "--before-accept",
        "grep -o '\"author\":\"owner\"' && exit 1",
    ];
    let node = client.node(&lab, "n1").serve().args(check).start();
    let script = r#"
    git init -q a; cd a; head -c 5M /dev/urandom >file; git add file; git commit -q -m x
    fails '"author":"owner"' git push node:cell main
    fails 'Permission denied' batch 'put file cell/file'
    fails 'not found' batch 'get cell/file copy'
    fails "no volume's name" git push node:a/b main
    fails 'you are owner, but a cellfs node has no shell' ssh -F ~/config node
    fails 'no shell' ssh -F ~/config node 'touch ~/ran'
    fails 'leave out -O' scp -O -F ~/config file node:cell/
    fails 'prohibited' ssh -F ~/config -W 127.0.0.1:$PORT node
    fails 'forwarding failed' ssh -F ~/config -N -o ExitOnForwardFailure=yes -R 127.0.0.1:0:127.0.0.1:$PORT node
    fails '(publickey)' ssh -F ~/config -o PubkeyAuthentication=no node
    fails 'not a pkt-line' ssh -F ~/config node git-upload-pack cell <<<garbage
    fails 'SFTP packet' ssh -F ~/config -s node sftp <<<garbage"#;
    client.run(&node, script);
}

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn git_lfs_needs_no_http_port() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    let script = r#"
    git lfs install --skip-repo; git config --global lfs.transfer.maxretries 1
    git init -q a; cd a; git lfs track '*.bin'; git remote add origin node:cell
    for size in 1 70K 200K 6M; do head -c $size /dev/urandom >$size.bin; done
    git add -A; git commit -q -m x; git push -q origin main; git push -q node:new main
    soon cmp 6M.bin "$FOLDER/6M.bin"
    head -c 5M /dev/urandom >written; cp written "$FOLDER/written"
    git clone -q node:cell ../b; cd ../b
    for file in 1.bin 70K.bin 6M.bin written; do cmp $file ../a/$file; done
    git lfs lock 1.bin; fails 'locked' git lfs lock 1.bin
    git lfs locks --verify | grep '^O 1.bin.*owner'
    git lfs unlock 1.bin; locks=$(git lfs locks); [ -z "$locks" ]

    # A pointer without content must fail the download.
    printf 'version https://git-lfs.github.com/spec/v1\noid sha256:%064d\nsize 5\n' 1 >lost.bin
    git add lost.bin; git commit -q -m lost
    fails 'not on this node' git lfs fetch"#;
    client.run(&node, script);
}

#[slow]
#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn the_folder_has_the_content_of_large_files_when_their_push_returns() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    let script = r#"
    git lfs install --skip-repo; git init -q a; cd a; git lfs track '*.bin'
    for round in 1 2; do
        head -c 2400000 /dev/urandom | split -b 20000 --additional-suffix=.bin; git add -A; git commit -q -m x
        git push -q git@node:cell main; diff -r -x .git . "$FOLDER"
    done"#;
    client.run(&node, script);
}

#[needs::programs("ssh")]
#[test]
fn a_push_with_a_name_that_no_folder_can_show_is_refused() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").serve().start();
    let script = r#"
    git init -q a; cd a; echo text >short; git add short; long=$(printf 'x%.0s' $(seq 256))
    git update-index --add --cacheinfo "100644,$(git rev-parse :short),$long"; git commit -q -m x
    fails 'at most 255 bytes' git push node:cell main
    refs=$(git ls-remote node:cell); [ -z "$refs" ]
    git update-index --force-remove "$long"; git commit -q -m y; git push -q node:cell main
    batch 'get cell/short back'; cmp short back"#;
    client.run(&node, script);
}

#[slow]
#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn no_commit_of_a_git_lfs_push_shows_a_pointer() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    let second = lab.node("n2").join(&node.invite(1)).start();
    let script = r#"
    git lfs install --skip-repo; git init -q a; cd a; git lfs track '*.bin'
    for text in one two; do
        echo $text >f.bin; git add -A; git commit -q -m $text; git push -q git@node:cell main
        pushed=$(git rev-parse HEAD)
        [ "$(git ls-remote git@node:cell main | cut -f1)" = $pushed ]
        [ "$(cat "$FOLDER/.cellfs/at/$pushed/f.bin")" = $text ]
    done
    "$CELLFS" node gc"#;
    client.run(&node, script);
    second.wait_for("f.bin", "two\n");
    assert!(
        !second
            .cli(&["log", "f.bin"])
            .contains("large files of a push")
    );
}
