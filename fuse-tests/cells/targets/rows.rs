//! What each command may do to the machine of `targets`.
//!
//! A line names its target by `$T` (flags for the cell and the volume), `$C` (the flag for the cell) or `$P` (the start of
//! a path). All three are empty if the working directory is to decide. `$N` is new in each trial, `$BELOW` leads from
//! the top of the folder to `$P`, and `describe_folder` sets the other variables.

/// What a command does to its target. It may never change anything else.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// It prints the same as with a named target.
    Shows,
    /// It succeeds, and changes no volume.
    Harmless,
    Changes,
    /// It changes something in the target's cell that belongs to none of the folders.
    ChangesCell,
    /// It fails and changes nothing, for example because nobody has said yes.
    Refused,
}

/// What a command does if neither a name nor a folder gives it a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outside {
    TakesDefault,
    Refuses,
    CoversAll,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    /// The words after `cellfs`.
    pub(super) line: &'static str,
    pub(super) effect: Effect,
    pub(super) outside: Outside,
    /// Runs before the command for every folder, so that the command could take effect in each.
    pub(super) prepare: &'static str,
    /// Checks a success, whose output is in `~/said`.
    pub(super) verify: &'static str,
    /// Takes a success back.
    pub(super) tidy: &'static str,
}

impl Row {
    fn prepare(self, prepare: &'static str) -> Self {
        Self { prepare, ..self }
    }

    fn verify(self, verify: &'static str) -> Self {
        Self { verify, ..self }
    }

    fn tidy(self, tidy: &'static str) -> Self {
        Self { tidy, ..self }
    }
}

fn row(line: &'static str, effect: Effect, outside: Outside) -> Row {
    Row {
        line,
        effect,
        outside,
        prepare: "",
        verify: "",
        tidy: "",
    }
}

const URL_OPENS_ONE_VOLUME: &str = r#"
url=$(cat said); [[ $url = *${NODE##*/}/$VOLUME.git ]]; git ls-remote "$url" | grep -q other
if GIT_TERMINAL_PROMPT=0 git ls-remote "${url%/*}/$SIBLING.git"; then exit 1; fi
"#;
const TOKEN_OPENS_ONE_VOLUME: &str = r#"
get() { curl -fs -H "Authorization: Bearer $(cat said)" "$NODE/v1/files/$1"; }
get $VOLUME/notes | grep $MARK
if get $SIBLING/notes; then exit 1; fi
"#;
const TOKEN_OPENS_ONE_PATH: &str = r#"
get() { curl -fs -H "Authorization: Bearer $(cat said)" "$NODE/v1/files/$1"; }
path=${BELOW}only-$N; get $VOLUME/$path | grep $MARK
for other in $VOLUME/notes $SIBLING/$path "$VOLUME/$path?at=0s"; do if get $other; then exit 1; fi; done
"#;
const WRITE_SECRET: &str = "echo secret $N $MARK >$TOP/secret-$N; echo inner $N $MARK >$TOP/sub/secret-$N; cellfs sync $NAMED";
const CREATE_SPARE: &str = "cellfs volume create spare-$N $CELL";

#[rustfmt::skip]
pub(super) fn list_rows() -> Vec<Row> {
    use Effect::{Changes, ChangesCell, Harmless, Refused, Shows};
    use Outside::{CoversAll, Refuses, TakesDefault};

    vec![
        // Reading
        row("info ${P}notes --json", Shows, TakesDefault),
        row("log $T --json", Shows, TakesDefault),
        row("log ${P}notes --json", Shows, TakesDefault),
        row("diff ${P}notes", Shows, TakesDefault),
        row("deleted $T --json", Shows, TakesDefault),
        row("undo $T --dry-run", Shows, TakesDefault),
        row("conflicts $T --json", Shows, TakesDefault),
        row("volume list $C", Shows, TakesDefault),
        row("volume merges $T --json", Shows, TakesDefault),
        row("volume ignore $T", Shows, TakesDefault),
        row("volume retention $T", Shows, TakesDefault),
        row("volume quota $T", Shows, TakesDefault),
        row("volume purge $T", Shows, TakesDefault),
        row("volume watch $T --since start --once --json", Shows, CoversAll),
        row("object list $T", Shows, TakesDefault),
        row("object stat $(cat ~/id-$MARK) $T", Shows, TakesDefault),
        row("object get $(cat ~/id-$MARK) - $T", Shows, TakesDefault),
        row("sync $T", Shows, CoversAll),
        row("manual-pages ~/pages", Harmless, TakesDefault),

        // Granting and exporting
        row("invite ${P}.", Refused, Refuses),
        row("invite ${P}locked", Refused, Refuses),
        row("web ${P}. --print", Harmless, Refuses).verify("grep $NODE said"),
        row("volume url $T", Shows, TakesDefault).verify(URL_OPENS_ONE_VOLUME),
        row("token create t$N $T", Changes, TakesDefault).verify(TOKEN_OPENS_ONE_VOLUME),
        row("token create t$N --path ${P}only-$N", Changes, TakesDefault)
            .prepare("echo $MARK >$TOP/${BELOW}only-$N; cellfs sync $NAMED")
            .verify(TOKEN_OPENS_ONE_PATH),
        row("share ${P}notes", Changes, Refuses).verify("curl -fsL $(cat said) | cmp - ${HERE}notes"),
        row("volume export ~/out-$N $T", Harmless, Refuses).verify("cmp out-$N/notes $TOP/notes"),
        row("mirror add $NODE/none.git --push $T", Changes, Refuses).tidy("cellfs mirror remove $NODE/none.git $CELL"),

        // Adding
        row("object add - $T <<<$N", Changes, TakesDefault),
        row("object import ~/import $T", Changes, TakesDefault).prepare("mkdir -p ~/import; echo import $N >~/import/file"),

        // Restricting
        row("volume quota ${N}G $T", Changes, Refuses),
        row("volume protect $T", Changes, Refuses).tidy("cellfs volume protect --off $NAMED"),
        row("order ${P}locked", Changes, Refuses).tidy("cellfs order --off ${HERE}locked"),
        row("copies pin ${P}pinned-$N", Changes, Refuses),
        // A lone node sets the rule, keeps the only copy, and fails.
        row("copies drop ${P}film-$N || grep stays ~/said", Changes, Refuses)
            .prepare("head -c 4200K /dev/urandom >$TOP/${BELOW}film-$N; cellfs sync $NAMED"),
        row("copies unpin ${P}notes", Changes, Refuses).prepare("cellfs copies pin $TOP/notes; cellfs copies pin $TOP/sub/notes"),

        // Destroying
        row("resolve ${P}notes --take main", Refused, Refuses),
        row("restore ${P}notes --at previous", Changes, Refuses),
        row("undo $T", Refused, Refuses),
        row("undo $(cellfs undo --dry-run $NAMED | awk -F '[ ,]' 'NR == 1 { print $2 }') --yes $T", Changes, Refuses),
        row("object remove $(echo doomed $N | sha256sum | cut -c 1-64) $T", Changes, Refuses)
            .prepare("echo doomed $N | cellfs object add - $NAMED"),
        row("volume convert --media $T", Changes, Refuses).tidy("rm $TOP/.gitattributes; cellfs sync $NAMED"),
        row("volume retention --keep-within 29d $T", Refused, Refuses),
        row("volume retention --history $T", Refused, Refuses),
        row("volume retention --keep-within 29d --yes $T", Changes, Refuses)
            .tidy("cellfs volume retention --keep-within 30d $NAMED"),
        row("volume purge ${P}secret-$N", Refused, Refuses).prepare(WRITE_SECRET),
        row("volume purge ${P}secret-$N --yes", Changes, Refuses).prepare(WRITE_SECRET).verify("test ! -e ${HERE}secret-$N"),
        row("volume default next-$N $T", Changes, Refuses).prepare(
            "cd ~/clone-$MARK; git fetch -q origin HEAD; git push -q origin FETCH_HEAD:refs/heads/next-$N",
        ),

        // Folders and volumes
        row("serve --volume $VOLUME $C", Refused, TakesDefault),
        row("mount ~/extra-$N $NAMED", Harmless, TakesDefault).verify("cmp extra-$N/notes $TOP/notes").tidy("cellfs umount extra-$N"),
        row("umount ~/$MARK-$N", Harmless, TakesDefault)
            .prepare("cellfs mount ~/$MARK-$N $NAMED")
            .verify("test ! -e $MARK-$N/notes; ls docs/notes photos/notes trip/notes maps/notes"),
        row("volume accept-loss $VOLUME --yes $C", Refused, TakesDefault),
        row("volume create new-$N $C", ChangesCell, TakesDefault),
        row("volume rename spare-$N renamed-$N $C", ChangesCell, TakesDefault).prepare(CREATE_SPARE),
        row("volume remove spare-$N $C", Refused, TakesDefault).prepare(CREATE_SPARE),
        row("volume remove spare-$N --yes $C", ChangesCell, TakesDefault).prepare(CREATE_SPARE),
    ]
}
