//! Counts whether enough members stand behind a removal of history. Threads: any.

use cellfs_base::id::NodeId;
use cellfs_cell::members::MemberService;

/// The most absent members that a message names.
const NAMED_MAX: usize = 5;

/// Fails unless this node and `others` are a majority of the members that may write.
pub(crate) fn check(members: &MemberService, others: &[NodeId]) -> Result<(), String> {
    let mut writers = members.current();
    writers.retain(|writer| !writer.read_only);
    let absent = writers
        .iter()
        .filter(|writer| writer.node != members.id() && !others.contains(&writer.node));
    let (nodes, names): (Vec<_>, Vec<_>) = absent
        .map(|writer| (writer.node, writer.name.as_str()))
        .unzip();
    count(writers.len(), &names, || members.argument_for(nodes[0]))
}

/// `argument` gives the word that selects the absent member in a command, if only one is absent.
fn count(writers: usize, absent: &[&str], argument: impl FnOnce() -> String) -> Result<(), String> {
    let needed = writers / 2 + 1;
    if writers - absent.len() >= needed {
        return Ok(());
    }
    let mut names = absent[..absent.len().min(NAMED_MAX)].join(", ");
    if absent.len() > NAMED_MAX {
        names += &format!(" and {} more", absent.len() - NAMED_MAX);
    }
    let (verb, example) = match absent {
        [_] => ("is", argument()),
        _ => ("are", "NODE".to_owned()),
    };
    Err(format!(
        "pruning the history needs the consent of a majority of the members that may write \
         ({needed} of {writers}), and {names} {verb} not connected. If a member is permanently gone, \
         run: cellfs node forget {example}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_the_writers_is_no_majority() {
        let passes = |writers, absent| count(writers, &vec!["n"; absent], String::new).is_ok();
        assert!(passes(1, 0) && passes(2, 0) && passes(3, 1) && passes(5, 2));
        assert!(!passes(2, 1) && !passes(3, 2) && !passes(4, 2));
        let why = count(2, &["laptop"], || "0a1b".to_owned()).unwrap_err();
        assert!(why.contains("(2 of 2)") && why.ends_with("cellfs node forget 0a1b"));
    }
}
