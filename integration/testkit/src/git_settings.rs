//! The settings of a git repository, drawn from a seed, with the commands that exercise them.

use crate::SeededRng;

/// A script, in which `$FILE` and `$BRANCH` are drawn, and whether it may drop commits or edits.
pub type GitStep = (&'static str, bool);

/// One value of a setting.
#[derive(Clone, Copy, Debug)]
struct GitSetting {
    name: &'static str,
    /// Variables for `git init`. Before 2.45, git ignores the storage of refs, and uses files.
    variables: &'static str,
    /// Runs before the first commit.
    before: &'static str,
    /// Runs after the first commit.
    after: &'static str,
    steps: &'static [GitStep],
}

const DEFAULT: GitSetting = GitSetting {
    name: "",
    variables: "",
    before: "",
    after: "",
    steps: &[],
};

const OBJECT_FORMATS: &[GitSetting] = &[
    GitSetting {
        name: "sha1",
        variables: "GIT_DEFAULT_HASH=sha1",
        ..DEFAULT
    },
    GitSetting {
        name: "sha256",
        variables: "GIT_DEFAULT_HASH=sha256",
        ..DEFAULT
    },
];

const MIGRATIONS: &[GitStep] = &[
    ("git refs migrate --ref-format=reftable", false),
    ("git refs migrate --ref-format=files", false),
];

const REF_STORAGES: &[GitSetting] = &[
    GitSetting {
        name: "files",
        variables: "GIT_DEFAULT_REF_FORMAT=files",
        ..DEFAULT
    },
    GitSetting {
        name: "reftable",
        variables: "GIT_DEFAULT_REF_FORMAT=reftable",
        ..DEFAULT
    },
    // Before 2.48, git refuses to migrate logs.
    GitSetting {
        name: "migrating without logs",
        variables: "GIT_DEFAULT_REF_FORMAT=files",
        before: "git config core.logAllRefUpdates false",
        steps: MIGRATIONS,
        ..DEFAULT
    },
    GitSetting {
        name: "migrating",
        variables: "GIT_DEFAULT_REF_FORMAT=reftable",
        steps: MIGRATIONS,
        ..DEFAULT
    },
];

const SPARSE_INDEX: &str = "sparse index";

const INDEXES: &[GitSetting] = &[
    DEFAULT,
    // Without the checksum, `git status` writes over an index that has changed meanwhile, on any disk.
    GitSetting {
        name: "index of version 4",
        before: "git config feature.manyFiles true; git config index.skipHash false",
        ..DEFAULT
    },
    GitSetting {
        name: "split index",
        before: "git config core.splitIndex true; git config splitIndex.maxPercentChange 70",
        steps: &[("git update-index --split-index", false)],
        ..DEFAULT
    },
    GitSetting {
        name: SPARSE_INDEX,
        before: "change far/away/f; git config advice.sparseIndexExpanded false",
        after: "git sparse-checkout set --sparse-index d",
        steps: &[
            ("git sparse-checkout set d far", false),
            ("git sparse-checkout set d", false),
        ],
        ..DEFAULT
    },
];

/// The other repository is `other.git`, an ignored directory of the working tree.
const OBJECT_SOURCES: &[GitSetting] = &[
    DEFAULT,
    GitSetting {
        name: "alternates",
        after: "git clone -q --bare --no-hardlinks --template= . other.git
            git -C other.git config receive.autogc false
            echo ../../other.git/objects >.git/objects/info/alternates; git gc -q",
        steps: &[
            (
                "git push -q other.git HEAD:refs/heads/$WHO; git -C other.git repack -dq; git gc -q",
                false,
            ),
            ("git -C other.git gc -q --prune=now", false),
        ],
        ..DEFAULT
    },
    GitSetting {
        name: "shallow",
        after: "git clone -q --bare --no-hardlinks --template= . other.git
            for name in main one two; do
                for count in 1 2 3; do
                    id=$(GIT_AUTHOR_NAME=server git -C other.git commit-tree -p $name -m $name$count $name:)
                    git -C other.git update-ref refs/heads/$name $id
                done
            done
            git fetch -q --depth=1 other.git main:refs/remotes/up/main",
        steps: &[
            (
                "git fetch -q --depth=1 other.git $BRANCH:refs/remotes/up/$BRANCH",
                true,
            ),
            (
                "git fetch -q --deepen=1 other.git $BRANCH:refs/remotes/up/$BRANCH",
                true,
            ),
            (
                "git switch -q --no-track -c up-$WHO up/$BRANCH; commit $FILE",
                true,
            ),
        ],
        ..DEFAULT
    },
];

const FILTER_PROGRAM: &str = "filter program";

const FILTERS: &[GitSetting] = &[
    DEFAULT,
    GitSetting {
        name: "line ends",
        before: "printf '%s\\n' '* text=auto eol=crlf' '.gitattributes -text' >.gitattributes",
        ..DEFAULT
    },
    GitSetting {
        name: FILTER_PROGRAM,
        before: "echo 'c filter=title' >.gitattributes
            git config filter.title.smudge 'sed 1ititle'; git config filter.title.clean 'sed /^title/d'",
        ..DEFAULT
    },
];

const MAINTENANCE: &[GitSetting] = &[
    DEFAULT,
    GitSetting {
        name: "maintenance",
        steps: &[
            ("git maintenance run --task=loose-objects", false),
            (
                "git maintenance run --task=loose-objects --task=incremental-repack",
                false,
            ),
            (
                "git maintenance run --task=commit-graph --task=pack-refs",
                false,
            ),
            ("git repack -dlq --geometric=2 --write-midx", false),
        ],
        ..DEFAULT
    },
];

/// One value of each setting.
#[derive(Debug)]
pub struct GitSettings(Vec<GitSetting>);

impl GitSettings {
    /// Draws the object format, the ref storage, the kind of index, a second repository, a filter,
    /// and whether maintenance runs.
    pub fn draw(rng: &mut SeededRng) -> Self {
        let all = [
            OBJECT_FORMATS,
            REF_STORAGES,
            INDEXES,
            OBJECT_SOURCES,
            FILTERS,
            MAINTENANCE,
        ];
        Self(all.iter().map(|values| rng.one_of(values)).collect())
    }

    fn join(&self, part: fn(&GitSetting) -> &'static str, separator: &str) -> String {
        let parts = self.0.iter().map(part).filter(|text| !text.is_empty());
        Vec::from_iter(parts).join(separator)
    }

    /// Names the values that are not git's defaults.
    pub fn describe(&self) -> String {
        self.join(|setting| setting.name, ", ")
    }

    /// Returns the script that makes the repository, with the files `a`, `b` and `c`, and the
    /// branches `main`, `one` and `two`.
    pub fn first_commit(&self) -> String {
        let variables = self.join(|setting| setting.variables, " ");
        let before = self.join(|setting| setting.before, "\n");
        let after = self.join(|setting| setting.after, "\n");
        format!(
            "{variables} git init -qb main --template=; git config maintenance.auto false
            mkdir .git/info; echo /other.git >.git/info/exclude
            {before}
            change a b c; git add .; git commit -qm start; git branch one; git branch two
            {after}"
        )
    }

    /// Lists the steps that only these settings have.
    pub fn steps(&self) -> impl Iterator<Item = GitStep> {
        self.0.iter().flat_map(|setting| setting.steps).copied()
    }

    /// Returns whether only a program could tell that git can give a file back.
    pub fn is_filtered_by_program(&self, path: &str) -> bool {
        path == "c" && self.has(FILTER_PROGRAM)
    }

    /// Returns whether git itself lets the index name trees that it has not written.
    pub fn caches_unwritten_trees(&self) -> bool {
        self.has(SPARSE_INDEX)
    }

    fn has(&self, name: &str) -> bool {
        self.0.iter().any(|setting| setting.name == name)
    }
}
