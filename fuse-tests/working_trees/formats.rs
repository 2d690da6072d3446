//! Pairs of things that two nodes do to a repository with other settings than git's defaults.

use super::cases::{ApartCase, run_cases};

/// Makes `../origin`, whose branches `x` and `y` have three commits each, and a shallow clone of it.
macro_rules! shallow_clone {
    () => {
        "git clone -q --no-hardlinks . ../origin
         for name in x y; do (cd ../origin; git switch -qc $name main; for _ in 1 2 3; do commit on-$name; done); done
         git remote add up ../origin; git fetch -q --depth=1 up x"
    };
}

/// Makes `../lender`, whose branch `old` has a commit that the repository only borrows.
macro_rules! lender {
    () => {
        "git clone -q --no-hardlinks . ../lender; echo ../../../lender/.git/objects >.git/objects/info/alternates
         cd ../lender; git switch -qc old; commit d; git switch -q main"
    };
}

const CASES: &[ApartCase] = &[
    ApartCase {
        name: "edit-that-keeps-time-and-length",
        before: "touch -d yesterday c; git status",
        desk: "commit a; touch -r c ../time; echo other 1<>c; touch -r ../time c",
        laptop: "commit b",
        check: "same \"$(cat a c)\" 'start other'",
    },
    ApartCase {
        name: "annotated-tags",
        before: "",
        desk: "git tag -a -m one v1",
        laptop: "git tag -a -m two v2",
        check: "same \"$(git describe --match v1; git describe --match v2)\" 'v1 v2'",
    },
    ApartCase {
        name: "shallow-and-full-fetch",
        before: shallow_clone!(),
        desk: "git fetch -q --depth=1 up y:short",
        laptop: "git fetch -q up y:full",
        check: "same $(git rev-list --count full) 4",
    },
    ApartCase {
        name: "large-file",
        before: "head -c 5000000 /dev/urandom >film; git add film; git commit -qm film",
        desk: "commit film",
        laptop: "commit b",
        check: "status ''; subjects cellfs/n1/main 'desk film start'",
    },
    ApartCase {
        name: "line-ends",
        before: "echo '[abc] text eol=crlf' >.gitattributes; git add .gitattributes; git commit -qm crlf
                 rm a b c; git restore .; change c",
        desk: "git add c; commit a",
        laptop: "commit b",
        check: "status ''; same \"$(cat a c | tr '\\r' R)\" 'startR startR'",
    },
    ApartCase {
        name: "converted-line-ends",
        before: "",
        desk: "commit a; printf 'start\\r\\n' >c",
        laptop: "commit b",
        check: "status _M_c",
    },
    ApartCase {
        name: "filter-that-drops-lines",
        before: "git config filter.strip.clean 'sed /output/d'; echo 'c filter=strip' >.gitattributes
                 git add .gitattributes; git commit -qm filter",
        desk: "echo output >>c; commit c",
        laptop: "commit b",
        check: "grep -q output c; git restore c",
    },
    ApartCase {
        name: "lfs",
        before: "git lfs install --local --skip-repo; git lfs track 'film*'; change film film2
                 git add .; git commit -qm lfs; change film2",
        desk: "head -c 5000000 /dev/urandom >film; git add film2; commit film",
        laptop: "commit b",
        check: "status ''; same \"$(cat film film2)\" 'start start'",
    },
    ApartCase {
        name: "without-file-modes",
        before: "git config core.fileMode false; chmod +x a",
        desk: "commit a",
        laptop: "commit b",
        check: "status ''",
    },
    ApartCase {
        name: "sparse-patterns",
        before: "commit d/e far/f; git sparse-checkout set --sparse-index d",
        desk: "git sparse-checkout set far",
        laptop: "commit b",
        check: "status ''; saved ''; test -e far/f; test ! -e d; same \"$(git ls-files -t d far)\" 'S d/e H far/f'",
    },
    ApartCase {
        name: "renamed-and-looked-at",
        before: "git config splitIndex.sharedIndexExpire now; git update-index --split-index",
        desk: "git mv a z",
        laptop: "touch c; git status; git update-index --split-index",
        check: "status 'R__a_->_z'",
    },
    ApartCase {
        name: "index-without-checksum",
        before: "git config feature.manyFiles true; commit d/e",
        desk: "change b; git add b",
        laptop: "commit a",
        check: "status M__b; saved ''",
    },
    ApartCase {
        name: "damaged-index",
        before: "",
        desk: "echo damaged >.git/index",
        laptop: "commit b",
        check: "status ''; same \"$(cat .git/index?*)\" damaged; rm .git/index?*",
    },
    ApartCase {
        name: "stashed-and-looked-at",
        before: "",
        desk: "change a; git stash -q",
        laptop: "touch c; git status",
        check: "saved ''; git stash pop -q; status _M_a",
    },
    ApartCase {
        name: "autostashes",
        before: "git switch -qc topic; commit a; git switch -q main; echo x >>a; git commit -qam x",
        desk: "change b; ! git merge -q --autostash topic",
        laptop: "change b; ! git merge -q --autostash topic",
        check: "git merge --abort; same \"$(cat b)\" 'start laptop'; saved 'refs/cellfs/n1/staged refs/cellfs/n1/stash'
                git log --all -m -p | grep -q ^+desk",
    },
    ApartCase {
        name: "cherry-pick",
        before: "git switch -qc topic; commit a; git switch -q main; echo x >>a; git commit -qam x",
        desk: "! git cherry-pick topic",
        laptop: "git switch -qc other; commit b",
        check: "status UU_a; git cherry-pick --abort; branch main",
    },
    ApartCase {
        name: "pulled-twice",
        before: "git clone -q --no-hardlinks . ../origin; cd ../origin; commit a",
        desk: "git pull -q ../origin main; commit b; git gc -q",
        laptop: "git pull -q ../origin main",
        check: "status ''; saved ''; subjects main 'desk start start'",
    },
    ApartCase {
        name: "pack-of-maintenance",
        before: "git switch -qc old; commit d; git switch -q main
                 git maintenance run --task=loose-objects; git prune-packed",
        desk: "git branch -qD old; git reflog expire --expire=now --all; git gc -q --prune=now",
        laptop: "git switch -q old; commit a",
        check: "branch old; status ''; subjects old 'laptop start start'",
    },
    ApartCase {
        name: "borrowed-commits",
        before: "git clone -q --no-hardlinks . ../lender; echo \"$PWD/../lender/.git/objects\" >.git/objects/info/alternates
                 cd ../lender; commit a; git branch first; commit b",
        desk: "git pull -q ../lender main",
        laptop: "git pull -q ../lender first",
        check: "status ''; saved ''; subjects main 'start start start'",
    },
    ApartCase {
        name: "pruned-lender",
        before: lender!(),
        desk: "cd ../lender; git branch -qD old; git reflog expire --expire=now --all; git gc -q --prune=now",
        laptop: "git pull -q ../lender old; commit a",
        check: "status ''; subjects main 'laptop start start'",
    },
    ApartCase {
        name: "pruned-lender-of-a-staged-file",
        before: lender!(),
        desk: "cd ../lender; git branch -qD old; git reflog expire --expire=now --all; git gc -q --prune=now",
        laptop: "git -C ../lender show old:d >copy; git add copy",
        check: "status A__copy; git show :copy | cmp - copy",
    },
    ApartCase {
        name: "removed-lender",
        before: lender!(),
        desk: "rm -rf ../lender",
        laptop: "git pull -q ../lender old; commit a",
        check: "status ''; subjects main 'laptop start start'; cd ../lender; status ''",
    },
    ApartCase {
        name: "removed-lender-after-a-repack",
        before: lender!(),
        desk: "git repack -qad; rm .git/objects/info/alternates; rm -rf ../lender",
        laptop: "git pull -q ../lender old; commit a",
        check: "status ''; subjects main 'laptop start start'; same \"$(git log 2>&1 >/dev/null)\" ''",
    },
    ApartCase {
        name: "removed-lender-and-a-look",
        before: lender!(),
        desk: "git repack -qad; rm .git/objects/info/alternates; rm -rf ../lender",
        laptop: "touch -d yesterday a; git status",
        check: "status ''; test ! -e ../lender; test ! -e .git/objects/info/alternates",
    },
    ApartCase {
        name: "replaced-lender",
        before: lender!(),
        desk: "git repack -qad; rm -rf ../lender; git clone -q --no-local . ../lender",
        laptop: "git pull -q ../lender old; commit a",
        check: "status ''; subjects main 'laptop start start'; cd ../lender; status ''; git fsck",
    },
    ApartCase {
        name: "moved-lender",
        before: lender!(),
        desk: "mv ../lender ../moved; echo ../../../moved/.git/objects >.git/objects/info/alternates",
        laptop: "git pull -q ../lender old; commit a",
        check: "status ''; subjects main 'laptop start start'
                same \"$(cat .git/objects/info/alternates)\" ../../../moved/.git/objects",
    },
    ApartCase {
        name: "moved-lender-after-a-repack",
        before: lender!(),
        desk: "git repack -qad; rm .git/objects/info/alternates; mv ../lender ../moved",
        laptop: "git pull -q ../lender old; commit a",
        check: "status ''; subjects main 'laptop start start'; same \"$(git log 2>&1 >/dev/null)\" ''",
    },
    ApartCase {
        name: "shallow-fetches",
        before: shallow_clone!(),
        desk: "git fetch -q --deepen=1 up x",
        laptop: "git fetch -q --depth=1 up y",
        check: "subjects up/x 'start start'; subjects up/y start; git gc -q",
    },
    ApartCase {
        name: "shallow-and-pruned",
        before: shallow_clone!(),
        desk: "git remote remove up; rm .git/FETCH_HEAD; git gc -q --prune=now",
        laptop: "git switch -q --no-track -c x up/x; commit b",
        check: "subjects x 'laptop start'; git gc -q",
    },
    ApartCase {
        name: "one-section-twice",
        before: "git branch one; git branch two; chmod 600 .git/config",
        desk: "git branch -qu main one; git branch -qu main two",
        laptop: "git branch -qu main one; git config user.name laptop",
        check: "same \"$(git config --get-all branch.one.merge)\" refs/heads/main
                git config branch.two.merge; git config user.name; same $(stat -c %a .git/config) 600",
    },
    ApartCase {
        name: "one-variable-twice",
        before: "",
        desk: "git config user.name desk; git config core.editor ed",
        laptop: "sed -i '1i[user]\\nname = laptop' .git/config",
        check: "same \"$(git config --get-all user.name; git config core.editor)\" 'laptop ed'
                same \"$(cat .git/config?* | grep -c desk)\" 1; rm .git/config?*",
    },
    ApartCase {
        name: "working-trees-of-one-name",
        before: "",
        desk: "git worktree add -q ../desk/fix; cd ../desk/fix; commit a",
        laptop: "git worktree add -q ../laptop/fix; cd ../laptop/fix; commit b
                 echo 'gitdir: ../../main/.git/worktrees/fix' >.git",
        check: "saved refs/heads/cellfs/n1/fix
                cd ../desk/fix; status ''; branch ''; subjects HEAD 'desk start'
                cd ../../laptop/fix; status ''; branch fix; subjects HEAD 'laptop start'",
    },
    ApartCase {
        name: "working-trees-outside",
        before: "",
        desk: "git worktree add -qb one \"$OUTSIDE/desk/fix\"; cd \"$OUTSIDE/desk/fix\"; commit a",
        laptop: "git worktree add -qb two \"$OUTSIDE/laptop/fix\"",
        check: "if git -C \"$OUTSIDE/desk/fix\" status; then exit 1; fi
                git worktree repair; cd \"$OUTSIDE/desk/fix\"; status ''; branch one",
    },
];

/// Before 2.48, git refuses to migrate logs.
const MIGRATIONS: &[ApartCase] = &[
    ApartCase {
        name: "migrated-earlier",
        before: "git branch gone; git tag kept; git pack-refs --all",
        desk: "commit a; git refs migrate --ref-format=$OTHER; git branch added",
        laptop: "git switch -qc topic; commit b; git branch -qD gone; change c; git stash -q
                 git worktree add -q ../linked; echo 'gitdir: ../main/.git/worktrees/linked' >../linked/.git",
        check: "same $(git rev-parse --show-ref-format) $OTHER; branch topic; status ''
                same \"$(git branch --format='%(refname:short)'; git tag)\" 'added linked main topic kept'
                subjects main 'desk start'; git stash pop -q; status _M_c; cd ../linked; branch linked",
    },
    ApartCase {
        name: "migrated-later",
        before: "",
        desk: "commit a; git branch added",
        laptop: "git refs migrate --ref-format=$OTHER; commit b",
        check: "same $(git rev-parse --show-ref-format) $OTHER; status ''; subjects main 'laptop start'
                subjects cellfs/n1/main 'desk start'; subjects added 'desk start'",
    },
];

#[slow]
#[needs::fuse]
#[test]
fn work_with_other_settings_combines() {
    run_cases("", &Vec::from_iter(CASES), |_| ());
}

#[slow]
#[needs::fuse]
#[test]
fn work_with_other_settings_combines_with_sha256_and_reftables() {
    let flags = "--object-format=sha256 --ref-format=reftable";
    run_cases(flags, &Vec::from_iter(CASES), |_| ());
}

#[slow]
#[needs::fuse]
#[test]
fn refs_combine_when_one_side_has_migrated_them() {
    for format in ["files", "reftable"] {
        let flags = format!("--ref-format={format}; git config core.logAllRefUpdates false");
        run_cases(&flags, &Vec::from_iter(MIGRATIONS), |_| ());
    }
}
