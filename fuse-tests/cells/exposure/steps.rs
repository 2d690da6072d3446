//! Draws what people do with their files, as shell commands.

use testkit::SeededRng;

use super::audiences::{FolderAudiences, ModelLink};

pub(super) const DIRECTORIES: [&str; 3] = ["a", "b", "c"];
/// The name that a `.gitignore` of the test can have as its pattern.
pub(super) const SECRET_NAME: &str = ".env";
pub(super) const TRASH: &str = ".Trash-0";
/// Files of a trash and of a repository, which a project has from its beginning and no link shows.
pub(super) const PAST_FILES: [&str; 2] = [".Trash-0/files/letter", ".bare/description"];
/// The file `main` goes only with its directory.
const NAMES: [&str; 3] = ["main", "doc", SECRET_NAME];
const GIT: &str = "git -c user.name=Ann -c user.email=ann@example.invalid";

pub(super) struct FileStep {
    pub(super) script: String,
    /// The entries that the script deletes or moves away, other than in a save.
    pub(super) removed: Vec<String>,
    /// The entry that the script takes out of the trash, or may restore from there.
    pub(super) put_back: Option<String>,
}

impl FileStep {
    pub(super) fn keeping(script: String) -> Self {
        Self::removing(script, &[])
    }

    fn removing(script: String, removed: &[&str]) -> Self {
        let removed = removed.iter().map(|path| (*path).to_owned()).collect();
        Self {
            script,
            removed,
            put_back: None,
        }
    }
}

pub(super) fn list_paths() -> Vec<String> {
    let below = |dir| NAMES.map(|name| format!("{dir}/{name}"));
    DIRECTORIES.into_iter().flat_map(below).collect()
}

/// Makes two projects with a secret. The first is a repository, whose branch `old` is from before its `.gitignore`.
pub(super) fn begin_folder(number: usize) -> FileStep {
    FileStep::keeping(format!(
        "for dir in a b; do mkdir $dir; for name in main doc; do echo MARK-first{number}$dir$name >$dir/$name; done; done
        git init -q -b new a; {GIT} -C a commit -q --allow-empty -m first; git -C a branch old
        for dir in a b; do echo {SECRET_NAME} >$dir/.gitignore; done
        git -C a add .gitignore; {GIT} -C a commit -q -m rules; cellfs sync
        mkdir -p b/{TRASH}/files; echo MARK-letter{number} >b/{TRASH}/files/letter
        git init -q --bare --template= b/.bare; echo MARK-repository{number} >b/.bare/description
        for dir in a b; do echo MARK-secret{number}$dir >$dir/{SECRET_NAME}; done"
    ))
}

fn draw_save(rng: &mut SeededRng, path: &str, marker: &str) -> String {
    let python = |code: &str| format!("python3 -c 'import os; f = \"{path}\"; {code}'");
    let write = format!("file = open(f, \"w\"); file.write(\"{marker}\\n\"); file.close()");
    rng.one_of(&[
        format!("echo {marker} >{path}"),
        format!("sed -i s/.*/{marker}/ {path}"),
        format!("echo {marker} >{path}.tmp; cellfs sync; mv {path}.tmp {path}"),
        python(&format!(
            "os.rename(f, f + \"~\"); {write}; os.remove(f + \"~\")"
        )),
    ])
}

/// Returns what must come before a move to a free path. Within 10 s of the removal, the manual lets that complete a save.
fn outlast_save(folder: &FolderAudiences, path: &str) -> &'static str {
    let was_shared_file = |link: &ModelLink| link.target == path && path.contains('/');
    if folder.links().iter().any(was_shared_file) {
        "sleep 11; "
    } else {
        ""
    }
}

/// Draws a push that edits a shared file, or moves it away and gives its name to another.
fn draw_push(rng: &mut SeededRng, folder: &FolderAudiences, marker: &str) -> Option<FileStep> {
    let mut files = folder.list_shareable();
    files.retain(|path| {
        path.ends_with(NAMES[1]) && folder.links().iter().any(|link| link.target == *path)
    });
    let path = rng.pick(&files)?;
    let aside = format!("{path}-{}", marker.to_lowercase());
    let (change, removed) = rng.one_of(&[
        (":".to_owned(), vec![]),
        (format!("mv {path} {aside}"), vec![path.as_str()]),
    ]);
    let script = format!(
        r#"work=$(mktemp -d ~/work.XXXXXX); git clone -q "$(cellfs volume url --write)" $work
        (cd $work; {change}; echo {marker} >{path}; git add -A; {GIT} commit -q -m change; git push -q)"#
    );
    Some(FileStep::removing(script, &removed))
}

/// Draws a step that the folder permits. `marker` is the content of a new version.
pub(super) fn draw_file_step(
    rng: &mut SeededRng,
    folder: &FolderAudiences,
    marker: &str,
) -> FileStep {
    loop {
        if let Some(step) = try_draw(rng, folder, marker) {
            return step;
        }
    }
}

fn try_draw(rng: &mut SeededRng, folder: &FolderAudiences, marker: &str) -> Option<FileStep> {
    let dir = rng.one_of(&DIRECTORIES);
    let path = format!("{dir}/{}", rng.one_of(&NAMES[1..]));
    let other_dir = rng.one_of(&DIRECTORIES);
    let other = format!("{other_dir}/{}", rng.one_of(&NAMES[1..]));
    if !folder.has(dir) {
        let script = format!("mkdir {dir}; echo {marker} >{dir}/main");
        return rng.one_in(3).then(|| FileStep::keeping(script));
    }

    let exists = folder.has(&path);
    let items = format!("{TRASH}/files");
    let trash = |entry: &str| {
        let item = format!("{}@{}", entry.replace('/', "+"), marker.to_lowercase());
        format!("mkdir -p {items}; mv {entry} {items}/{item}")
    };
    Some(match rng.below(21) {
        0..=2 if !exists => FileStep::keeping(format!("echo {marker} >{path}")),
        0..=2 => FileStep::keeping(draw_save(rng, &path, marker)),
        3 => FileStep::keeping(draw_save(rng, &format!("{dir}/main"), marker)),
        4 if exists => FileStep::removing(format!("rm {path}"), &[&path]),
        5 if exists => FileStep::removing(format!("rm {path}; echo {marker} >{path}"), &[&path]),
        6 if exists && folder.has(other_dir) && !folder.has(&other) => {
            let pause = outlast_save(folder, &other);
            FileStep::removing(format!("{pause}mv {path} {other}"), &[&path])
        }
        7 if !folder.has(other_dir) => FileStep::removing(format!("mv {dir} {other_dir}"), &[dir]),
        8 if exists => FileStep::removing(trash(&path), &[&path]),
        9 if rng.one_in(3) => {
            FileStep::removing(rng.one_of(&[trash(dir), format!("rm -r {dir}")]), &[dir])
        }
        10 | 16 | 17 => {
            let file = rng.pick(&folder.list_all())?;
            let item = file.strip_prefix(&format!("{items}/"))?.split('/').next()?;
            let origin = item.split_once('@')?.0.replace('+', "/");
            let above = origin.split_once('/').map(|(above, _)| above);
            let is_moved = above.is_some() && !origin.ends_with(".gitignore") && rng.one_in(3);
            if folder.has(if is_moved { &path } else { &origin })
                || above.is_some_and(|above| !folder.has(above))
            {
                return None;
            }
            let command = if above.is_some() && rng.one_in(3) {
                "cp"
            } else {
                "mv"
            };
            let place = if is_moved { path } else { origin };
            let pause = outlast_save(folder, &place);
            FileStep {
                put_back: Some(place.clone()),
                ..FileStep::keeping(format!("{pause}{command} {items}/{item} {place}"))
            }
        }
        // There may be nothing to restore.
        11 if !exists => FileStep {
            put_back: folder.has(&items).then(|| path.clone()),
            ..FileStep::keeping(format!("cellfs restore {path} || true"))
        },
        12 => FileStep::keeping(format!(
            "echo {} >{dir}/.gitignore",
            rng.one_of(&[SECRET_NAME, SECRET_NAME, "other"])
        )),
        13 if folder.has(&format!("{dir}/.gitignore")) => {
            let rules = format!("{dir}/.gitignore");
            FileStep::keeping(rng.one_of(&[trash(&rules), format!("rm {rules}")]))
        }
        14 | 15 => {
            let branch = rng.one_of(&["old", "new"]);
            FileStep::keeping(format!(
                "if [ -d {dir}/.git ]; then git -C {dir} checkout -qf {branch}; fi"
            ))
        }
        18 | 19 => return draw_push(rng, folder, marker),
        20 if folder.has(&format!("{dir}/{SECRET_NAME}")) => {
            let secret = format!("{dir}/{SECRET_NAME}");
            let item = format!("{items}/{dir}+{SECRET_NAME}@{}", marker.to_lowercase());
            let script = format!(
                "{}; cellfs sync; rm -f {dir}/.gitignore; cellfs sync; {} {item} {secret}",
                trash(&secret),
                rng.one_of(&["mv", "cp"])
            );
            FileStep {
                put_back: Some(secret.clone()),
                ..FileStep::removing(script, &[&secret])
            }
        }
        _ => return None,
    })
}
