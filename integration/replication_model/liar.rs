//! Dishonest members, which send false announcements and bad fetch responses.

use cellfs_base::id::{BranchId, Oid};
use cellfs_network::replicator::HeadAnnouncement;
use cellfs_network::replicator::exchange::HaveSet;
use cellfs_storage::git::incoming;
use cellfs_storage::git::objects::{GitObject, ObjectKind, id_of};
use cellfs_storage::git::pack;

use super::node::{signature, volume};
use super::world::SimWorld;

impl SimWorld {
    fn random_id(&mut self) -> Oid {
        id_of(ObjectKind::Blob, &self.rng.next_u64().to_le_bytes())
    }

    /// Returns an announcement validly signed by machine `m`.
    fn announcement_by(
        &mut self,
        m: usize,
        branch: BranchId,
        seq: u64,
        id: Oid,
    ) -> HeadAnnouncement {
        let mut n = HeadAnnouncement {
            volume: volume(),
            node: self.nodes[m].id(),
            branch,
            seq,
            id,
            signature: Vec::new(),
        };
        n.signature = signature(n.node, &n);
        n
    }

    /// Performs a random misbehaviour.
    pub(super) fn lie(&mut self, m: usize) -> Result<(), String> {
        if !self.nodes[m].is_up() || self.nodes[m].mute {
            return Ok(());
        }
        let heard = self.rng.pick(&self.ledger.overheard);
        let id = self.random_id();
        let mut heads = Vec::new();
        let mut with = None;
        match (self.rng.below(7), heard) {
            // Announce a nonexistent head.
            (0, _) => {
                let branch = BranchId(self.rng.below(3) + 1);
                let seq = self.rng.between(1, 1 << 40);
                heads.push(self.announcement_by(m, branch, seq, id));
            }
            // Announce a peer's head with an invalid signature.
            (1, Some((mut head, _))) => {
                head.seq += self.rng.between(1, 1000);
                head.id = id;
                heads.push(head);
            }
            // Claim a peer's branch, with a huge sequence number.
            (2, Some((head, _))) => {
                heads.push(self.announcement_by(m, head.branch, head.seq + (1 << 30), id));
            }
            // Replay an announcement with an unrelated pack.
            (3, Some((head, _))) => {
                heads.push(head);
                with = self.ledger.overheard.first().and_then(|(_, p)| p.clone());
            }
            // Claim a peer's commit.
            (4, Some((head, pack))) => {
                heads.push(self.announcement_by(m, head.branch, head.seq + 1, head.id));
                with = pack;
            }
            // Announce a genuine commit.
            (_, _) => {
                let now = self.now;
                let mut token = self.token;
                let n = &mut self.nodes[m];
                let acted = n.act(&mut self.rng, &mut token, now, true);
                self.token = token;
                acted.map_err(|e| e.to_string())?;
                let done = self.nodes[m].commit(now);
                self.apply_result(m, done)?;
                let view = self.nodes[m].run.as_ref().map(|r| r.view.clone());
                let own = view.into_iter().flat_map(|v| v.heads.as_ref().clone());
                for h in own.collect::<Vec<_>>() {
                    heads.push(self.announcement_by(m, h.stamp.branch, h.stamp.seq, h.id));
                }
            }
        }
        let with = with.map(std::sync::Arc::new);
        for head in &heads {
            self.flood(m, head, with.clone());
        }
        self.set_state(m, heads);
        Ok(())
    }

    /// Forges a commit in a peer's name, without a valid signature. The liar then stays silent,
    /// because a signed descendant would vouch for the forgery.
    pub(super) fn forge(&mut self) -> Result<(), String> {
        let m = self.plan.nodes - 1;
        if !self.nodes[m].is_up() {
            return Ok(());
        }
        let now = self.now;
        let mut token = self.token;
        let me = self.nodes[m].id();
        self.nodes[m].mute = true;
        self.nodes[m].author.node = self.nodes[0].id();
        let acted = self.nodes[m].act(&mut self.rng, &mut token, now, true);
        self.token = token;
        acted.map_err(|e| e.to_string())?;
        let done = self.nodes[m].commit(now);
        self.apply_result(m, done)?;
        let view = self.nodes[m].run.as_ref().map(|r| r.view.clone());
        for h in view.into_iter().flat_map(|v| v.heads.as_ref().clone()) {
            let mut n = self.announcement_by(m, h.stamp.branch, h.stamp.seq, h.id);
            // A valid signature in the liar's own name must not authenticate the commit either.
            let own = n.clone();
            n.node = h.node;
            n.signature = signature(me, &n);
            self.flood(m, &n, None);
            self.set_state(m, vec![n, own]);
        }
        Ok(())
    }

    /// Returns a liar's response to a fetch, or `None` for no response.
    pub(super) fn false_answer(
        &mut self,
        m: usize,
        want: &[Oid],
        have: &HaveSet,
    ) -> Option<(Vec<Oid>, Vec<u8>)> {
        let (ids, good) = self.nodes[m].answer(want, have);
        let blob = |bytes: &[u8]| {
            let data = bytes.to_vec();
            let id = id_of(ObjectKind::Blob, &data);
            let o = GitObject {
                kind: ObjectKind::Blob,
                data: data.into(),
            };
            pack::encode(&[(id, o)]).expect("memory")
        };
        match self.rng.below(9) {
            0 => None,
            1 => Some((Vec::new(), Vec::new())),
            2 => Some((want.to_vec(), b"PACK and so on".to_vec())),
            3 => Some((want.to_vec(), blob(b"nothing"))),
            4 => Some((vec![self.random_id()], blob(b"unasked"))),
            5 => {
                let half = good.len() / 2;
                Some((ids, good.get(..half)?.to_vec()))
            }
            6 | 7 => Some((ids, self.with_stray_commit(good))),
            _ => Some((ids, good)),
        }
    }

    /// Adds a peer's commit to a pack, without the commit's closure.
    fn with_stray_commit(&mut self, good: Vec<u8>) -> Vec<u8> {
        let Some((head, Some(theirs))) = self.rng.pick(&self.ledger.overheard) else {
            return good;
        };
        let (Ok(own), Ok(theirs)) = (incoming::parse(&good), incoming::parse(&theirs)) else {
            return good;
        };
        let mut all = own.into_objects();
        let mut theirs = theirs.into_objects();
        theirs.retain(|(id, _)| *id == head.id && all.iter().all(|(o, _)| o != id));
        all.extend(theirs);
        all.sort_by_key(|(id, _)| *id);
        pack::encode(&all).expect("memory")
    }
}
