//! Streams between two repositories, with interruptions at any byte.

use cellfs_base::id::NodeId;
use cellfs_storage::git::incoming;
use cellfs_storage::git::objects::{ObjectKind, RemovedObjects};
use proptest::prelude::*;

use super::spool::SpooledFetch;
use super::*;
use crate::replicator::exchange::HaveSet;
use cellfs_storage::git::incoming::QuarantinedPack;

struct TwoRepos {
    _dir: tempfile::TempDir,
    sender: BareRepo,
    receiver: BareRepo,
    /// Each has another line at the end of a file of noise.
    commits: Vec<Oid>,
}

const FILE_BYTES: usize = 200_000;

impl TwoRepos {
    fn new(versions: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [sender, receiver] =
            ["a", "b"].map(|name| BareRepo::create(&dir.path().join(name)).unwrap());
        let mut file = vec![0; FILE_BYTES];
        let mut commits = Vec::<Oid>::new();
        blake3::Hasher::new().finalize_xof().fill(&mut file);
        for version in 0..versions {
            file.extend(format!("line {version}\n").bytes());
            let blob = sender.put(ObjectKind::Blob, file.clone()).unwrap();
            let tree = [b"100644 f\0", blob.as_slice()].concat();
            let tree = sender.put(ObjectKind::Tree, tree).unwrap();
            let parent = commits.last().map(|parent| format!("parent {parent}\n"));
            let who = format!("a <a@b> {version} +0000");
            let commit = format!(
                "tree {tree}\n{}author {who}\ncommitter {who}\n\nm\n",
                parent.unwrap_or_default()
            );
            commits.push(sender.put(ObjectKind::Commit, commit.into()).unwrap());
        }
        Self {
            _dir: dir,
            sender,
            receiver,
            commits,
        }
    }

    fn plan(&self, want: usize, have: &[Oid], uses_held_bases: bool) -> SendPlan {
        let want = [self.commits[want]];
        let removed = RemovedObjects::default();
        let missing = incoming::list_to_send(&self.sender, &want, have, &removed, &|_| false);
        SendPlan::new(&self.sender, &missing.unwrap(), uses_held_bases)
    }

    /// Runs one attempt, as after a restart. `link` may cut or damage the stream behind its header.
    fn attempt(
        &self,
        plan: &SendPlan,
        link: impl FnOnce(&mut Vec<u8>),
    ) -> (usize, Result<QuarantinedPack, StreamError>) {
        let dir = self.receiver.unfinished_dir();
        let earlier = spool::list(&dir)
            .first()
            .and_then(|path| FetchSpool::open(path));
        let resume = earlier.as_ref().map(|spool| spool.resume_point().unwrap());
        let mut sent = Vec::new();
        plan.send(&self.sender, resume, &|| CompressionEffort::Low, &mut sent)
            .unwrap();
        let mut rest = &sent[..];
        let header = StreamHeader::read(&mut rest).unwrap();
        let mut body = rest.to_vec();
        link(&mut body);
        let fetch = SpooledFetch {
            peer: NodeId([1; 32]),
            heads: Vec::new(),
            have: HaveSet::default(),
            uses_held_bases: true,
            plan: header.plan,
        };
        let mut spool = earlier.unwrap_or_else(|| FetchSpool::new(&dir, fetch));
        let received = receive(
            &self.receiver,
            &self.receiver,
            &header,
            &body[..],
            &mut spool,
            &PackProgress::default(),
        );
        if !matches!(received, Err(StreamError::Interrupted(_))) {
            spool.discard();
        }
        let pack = received.map(|objects| objects.into_pack(&self.receiver).unwrap());
        (body.len(), pack)
    }

    fn admit(&self, pack: QuarantinedPack, want: usize) -> bool {
        pack.admit(&self.receiver, &[self.commits[want]], || Ok(()))
            .is_ok()
    }
}

#[test]
fn history_costs_one_version_and_a_later_edit_costs_little() {
    let repos = TwoRepos::new(51);
    let (bytes, pack) = repos.attempt(&repos.plan(49, &[], true), |_| {});
    assert!(
        repos.admit(pack.unwrap(), 49) && bytes < FILE_BYTES + 50 * 150,
        "{bytes}"
    );
    let packs = std::fs::read_dir(repos.receiver.pack_dir()).unwrap();
    let stored: u64 = packs
        .map(|entry| entry.unwrap().metadata().unwrap().len())
        .sum();
    assert!(stored < 3 * FILE_BYTES as u64, "{stored}");
    let (bytes, pack) = repos.attempt(&repos.plan(50, &repos.commits[49..50], true), |_| {});
    assert!(repos.admit(pack.unwrap(), 50) && bytes < 300, "{bytes}");
    let mut fsck = std::process::Command::new("git");
    let checked = fsck
        .args(["fsck", "--strict", "--full"])
        .current_dir(repos.receiver.path())
        .output();
    assert!(checked.unwrap().status.success());
}

#[test]
fn missing_base_is_reported_and_a_plan_without_held_bases_needs_none() {
    let repos = TwoRepos::new(2);
    let (_, lacking) = repos.attempt(&repos.plan(1, &repos.commits[..1], true), |_| {});
    assert!(matches!(
        lacking,
        Err(StreamError::Invalid(IncomingError::Objects(_)))
    ));
    let (bytes, whole) = repos.attempt(&repos.plan(1, &repos.commits[..1], false), |_| {});
    assert!(whole.is_ok() && bytes > FILE_BYTES);
}

#[test]
fn damaged_spool_costs_bytes_and_no_correctness() {
    for damaged_from_end in [1, 50_000, 99_990] {
        let repos = TwoRepos::new(3);
        let plan = repos.plan(2, &[], true);
        assert!(
            repos
                .attempt(&plan, |stream| stream.truncate(150_000))
                .1
                .is_err()
        );
        let path = spool::list(&repos.receiver.unfinished_dir()).remove(0);
        let mut bytes = std::fs::read(&path).unwrap();
        let at = bytes.len() - damaged_from_end;
        bytes[at] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        let (bytes, pack) = repos.attempt(&plan, |_| {});
        assert!(repos.admit(pack.unwrap(), 2) && bytes > FILE_BYTES);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    #[test]
    fn interruptions_waste_at_most_a_block_each(cuts in proptest::collection::vec(0usize..220_000, 1..5)) {
        let repos = TwoRepos::new(8);
        let plan = repos.plan(7, &[], true);
        let mut total = 0;
        for (attempt, cut) in cuts.into_iter().chain([usize::MAX]).enumerate() {
            let (bytes, received) = repos.attempt(&plan, |stream| stream.truncate(cut));
            total += bytes;
            match received {
                Ok(pack) => {
                    prop_assert!(repos.admit(pack, 7));
                    prop_assert!(total <= FILE_BYTES + 2000 + attempt * (128 << 10));
                    break;
                }
                Err(error) => prop_assert!(cut < usize::MAX && matches!(error, StreamError::Interrupted(_))),
            }
        }
        prop_assert!(spool::list(&repos.receiver.unfinished_dir()).is_empty());
    }

    #[test]
    fn damaged_stream_is_never_admitted_wrongly(at in any::<proptest::sample::Index>(), flip in 1u8..=255) {
        let repos = TwoRepos::new(3);
        let (_, first) = repos.attempt(&repos.plan(0, &[], true), |_| {});
        prop_assert!(repos.admit(first.unwrap(), 0));
        let plan = repos.plan(2, &repos.commits[..1], true);
        let (_, received) = repos.attempt(&plan, |body| *at.get_mut(body) ^= flip);
        if received.is_ok_and(|pack| repos.admit(pack, 2)) {
            prop_assert!(plan.objects.iter().all(|object| repos.receiver.has(&object.0).unwrap()));
        }
    }
}
