//! Decides in which order the symbolic links of a view are switched, and which must wait. Pure.
//!
//! Invariant: a link is switched only after everything that it leads to is complete.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;

/// The most links in one path, as on Linux.
const LINKS_MAX: usize = 40;

/// Returns the further links that `link` passes, and the path at which it ends within the volume. `read_link` returns the
/// target at a path, if that is a link.
pub(super) fn trace_link(
    link: &VolumePath,
    read_link: impl Fn(&VolumePath) -> Option<Vec<u8>>,
) -> Vec<VolumePath> {
    let mut route = Vec::new();
    let mut names = link.names();
    // The parts that remain, with the next one last.
    let mut rest: Vec<Vec<u8>> = Vec::from_iter(names.pop().map(|name| name.as_bytes().to_vec()));
    let mut links = 0;
    while let Some(part) = rest.pop() {
        if part == b".." && names.pop().is_none() {
            return route;
        }
        let Ok(name) = EntryName::new(part) else {
            continue;
        };
        names.push(name);
        let path = VolumePath::from_names(&names);
        let Some(target) = read_link(&path) else {
            continue;
        };
        links += 1;
        route.extend((path != *link).then_some(path));
        if target.starts_with(b"/") || links > LINKS_MAX {
            return route;
        }
        names.pop();
        rest.extend(target.rsplit(|byte| *byte == b'/').map(<[u8]>::to_vec));
    }
    route.push(VolumePath::from_names(&names));
    route
}

/// Lists the members of `paths` that are `path`, or lie above or below it.
pub(super) fn list_overlaps<'a>(
    paths: &'a BTreeSet<VolumePath>,
    path: &'a VolumePath,
) -> impl Iterator<Item = &'a VolumePath> {
    let names = path.names();
    let above =
        (0..names.len()).filter_map(move |len| paths.get(&VolumePath::from_names(&names[..len])));
    let below = paths
        .range(path..)
        .take_while(|other| other.as_bytes().starts_with(path.as_bytes()))
        .filter(|other| other.starts_with(path));
    above.chain(below)
}

/// What becomes of the changed links of a view.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LinkSchedule {
    /// The links to switch, each after those that it leads to.
    pub(super) ready: Vec<VolumePath>,
    /// The links that lead to an outdated path.
    pub(super) held: BTreeSet<VolumePath>,
}

/// Schedules links, each of which comes with its [route](trace_link).
pub(super) fn schedule_links(
    routes: &BTreeMap<VolumePath, Vec<VolumePath>>,
    mut outdated: BTreeSet<VolumePath>,
) -> LinkSchedule {
    let leads_to = |link: &VolumePath, paths: &BTreeSet<VolumePath>| {
        let mut reached = routes[link]
            .iter()
            .flat_map(|step| list_overlaps(paths, step));
        reached.any(|path| path != link)
    };
    let mut schedule = LinkSchedule::default();
    let mut open: BTreeSet<VolumePath> = routes.keys().cloned().collect();
    // A link that waits is outdated too.
    for _ in 0..LINKS_MAX {
        outdated = open
            .extract_if(.., |link| leads_to(link, &outdated))
            .collect();
        schedule.held.extend(outdated.iter().cloned());
        if outdated.is_empty() {
            break;
        }
    }

    for _ in 0..LINKS_MAX {
        let unswitched = open.clone();
        let innermost = open.extract_if(.., |link| !leads_to(link, &unswitched));
        schedule.ready.extend(innermost);
        if open.len() == unswitched.len() {
            break;
        }
    }
    // The remaining links lead to each other, so no order is right.
    schedule.ready.extend(open);
    schedule
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(text: &str) -> VolumePath {
        VolumePath::new(text.as_bytes()).unwrap()
    }

    /// Takes links as `PATH>TARGET`. Returns the ready and the held ones.
    fn schedule(links: &str, outdated: &[&str]) -> [String; 2] {
        let links = links.split(' ').filter_map(|link| link.split_once('>'));
        let links: BTreeMap<_, _> = links.map(|(link, to)| (path(link), to)).collect();
        let read_link = |link: &VolumePath| links.get(link).map(|to| to.as_bytes().to_vec());
        let trace = |link: &VolumePath| (link.clone(), trace_link(link, read_link));
        let routes = links.keys().map(trace).collect();
        let schedule = schedule_links(&routes, outdated.iter().copied().map(path).collect());
        [schedule.ready, Vec::from_iter(schedule.held)]
            .map(|links| Vec::from_iter(links.iter().map(VolumePath::to_string)).join(" "))
    }

    #[test]
    fn a_link_follows_what_it_leads_to() {
        let links = "current>stable stable>./v2/ v2/data>../shared other>v2.old";
        assert_eq!(schedule(links, &[]), ["other v2/data stable current", ""]);
        assert_eq!(
            schedule(links, &["v2/app"]),
            ["other v2/data", "current stable"]
        );
        assert_eq!(
            schedule(links, &["shared/a"]),
            ["other", "current stable v2/data"]
        );
        assert_eq!(schedule(links, &["v2.old", "v"])[1], "other");
        assert_eq!(schedule("a>d/e/f", &["d"])[1], "a");
        assert_eq!(schedule("a>b/../c b>d/e", &["d/c"])[1], "a");
    }

    #[test]
    fn loops_and_links_to_the_outside_wait_for_nothing() {
        assert_eq!(
            schedule("a>b b>a c>c d>/v2 e>../v2", &["v2"]),
            ["c d e a b", ""]
        );
    }
}
