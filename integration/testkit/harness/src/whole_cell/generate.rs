//! Turns a seed into a list of steps.
//!
//! Uniformly random steps rarely line up the four or five events that a loss needs. A sequence is
//! therefore built around *motifs*, with random steps of a few features between and after them.

use std::collections::BTreeSet;

use fastrand::Rng;

use super::catalog::StepCatalog;
use super::steps::{Step, format_steps};

/// Situations in which features meet.
///
/// `A`, `B` and `C` are the first three nodes in any order, and `N` is a further machine. `F` and `E`
/// are files in the directory `D`, and `G` is a file elsewhere. `?` is any value, and `|` separates
/// alternatives, which may be empty.
///
/// With the first alternative of each step, a motif must apply to a new cell of three nodes.
pub const MOTIFS: &[&str] = &[
    // A node with rare content goes.
    "push A F large | add A ? ? | put A F large 1; | sync A F all; settle;
     leave A | leave A | drain B A | force-leave A | forget B A | forget-stolen B A",
    "run-only A; write A F large; delete A F | write A F ?; settle; | join N share;
     leave A | leave A | drain B A",
    "keep C none; keep A share; keep B share; write A F large; settle; leave-together A B",
    "| replicas A 1; restrict A A; put-restricted A large; settle; | restrict B B;
     drain B A | drain B A | leave A",
    "replicas A 1; write A F large; write A G ?; pass-month; delete A F; write A G small; pass-month;
     policy A month+history; gc A; join N share; settle; drain N A | leave A; | drain N B",
    "keep B none | replicas A 1; write A F large | add A ? ?; settle; run-only B;
     health B; | forget B A",
    "back-up B; write A F large; add B ? ?; settle; restore-backup B; replicas A 1; drain B A | leave A",
    // A node has a wrong clock or an outdated policy.
    "policy B month+history; write B F ?; write B F small; write B G small; settle; run-only A;
     clock A ahead; write A E small; gc A; clock A right; settle; gc B",
    "policy A second+history; settle; stop A; policy B all; write B F ?; write B F small; run-only A;
     write A G small; write A G small; gc A; settle; gc B",
    "write B E small; clock A ahead; write A G small; settle; clock A right; write B F small;
     write B F small; purge B F before | restore-time B D",
    "| policy B month+history; write A F large; settle; clock B behind; delete B F | write B F small;
     settle; gc A; gc B; gc C",
    "write A F ?; write A E small; pass-month; delete A F; write A E small; pass-month; policy A month+history; gc A;
     settle; clock B behind; | write B G small; gc B; | gc C; clock B right; | join N share",
    "write A F large; write A F large; settle; policy A second | policy A second+history; gc A; gc B;
     gc C; policy A all; restore A F ? previous",
    // A purge meets other copies of its content.
    "write A F ?; settle; run-only B; write B G ?; copy B G E | copy B F G; run-only A;
     purge A D whole; settle",
    "write A F small; settle; run-only B; append B F; run-only A; write A F small;
     purge A F before | purge A F at | purge A F whole; settle; | accept A F | purge A D whole",
    "write A F ?; add-file A F | copy A F G | push A F ?; | delete A G | remove-object A; settle;
     purge A F whole",
    "write A F ?; write A E small; purge A F whole; delete A E; restore A E directory first",
    "write A F ?; settle; back-up B; purge A F whole; restore-backup B; settle",
    "write A F small; mirror A both; unmirror A; purge A F whole; server commit; mirror A both; settle",
    // A mirror falls behind a cut.
    "write A F small; mirror A ?; server off; write A F small; write A G small;
     policy A second+history; gc A; server on",
    // A mirror's server takes a commit back.
    "write A F ?; mirror A both; | write B G small; | stop C; roll-back B; write A E small; settle",
    // An ordered directory meets retention, purges and copies.
    "order A D on; write-voted A F; write B F ?; put C E ? 1; policy A second+history | purge B F before;
     gc A; gc B; | replicas A 1; | voters B self; write-voted C E; | drain B A | leave A; | order B D off",
    "order A D on; write A F ?; write B E small; delete B F; settle; cut-off C; write C E small; write-voted A E;
     settle; purge A F whole | restore C E file previous; write-and-kill A F ?; write B F small",
    // Limits and a second disk meet merges, purges and departures.
    "write A F ?; second-disk A | second-disk B; write B E large; settle; | cut-off C; protect A on | quota A full;
     delete B F; write C G ?; push B E ?; settle; protect B off; quota B none; purge A F whole | leave A",
    // Programs in the folder meet purges, cuts and departures.
    "git-commit A; write A F ?; settle; cut-off C; git-commit C; git-commit A; git-gc A | git-gc C |;
     purge A F whole | write A F small; settle; git-commit B",
    "git-commit A; policy A second+history; settle; cut-off C; git-commit C; git-commit A; git-commit B;
     gc A; gc B; settle; git-commit B; | drain B A | leave A",
    "write A F small; write A E ?; settle; cut-off C; write B F small; save-unchanged C F; trash C E;
     write B E ?; | purge B F before; settle",
    // The sides of a store meet cuts, kills and newcomers.
    "use-store A; policy A second+history; settle; cut-off C; use-store C; use-store A; | use-store B; gc A; gc B;
     settle; | kill A; write B F small; gc A; gc B; | join N share; settle; take-store C; | cut-off B; settle; use-store B",
    // A conversion meets purges, cuts, departures and concurrent changes.
    "write-blob A F; write-blob B E; settle; convert C D ?; | settle; purge A F before | purge A F whole | purge B D ?;
     policy A second+history; gc A; gc C; | join N share; leave C | drain A C | restore A E ? ?",
    "write-blob A F; settle; cut-off B; purge A F whole | write A F ? | delete A F | convert A F force;
     convert B F force; | kill B; settle; | purge C F ?",
    // The caches of a rest meet kills, purges and cuts.
    "write A F ?; write B E ?; write A F ?; settle; rest; kill A | cut-off C; delete B E; | push A G ?;
     purge A F before | purge A F whole | policy A second+history; gc A; | rest; | kill A; | join N share",
    // Local files, kills and network cuts.
    "write-local A; sed-local A; sed-local A; | sync A .env all; | kill A; | export A",
    "write-local A; sync A .env ? | sync A never ?",
    "write A G ?; write-and-kill A F ?; export A; write B F ?",
    "write A F ?; settle; cut-off A; write A F ?; write B F ? | delete B F; put A G ? 1; add A ? ?;
     | policy B second+history; | gc B; settle",
    // A folder becomes plain files, although its node lacks content.
    "keep C none; write A F large; write-local C; write C E ?; settle; | cut-off C | stop A; umount-export C;
     write B G ? | purge B F whole; settle; leave-export C | leave-export A",
    // An undo meets concurrent changes, purges and cuts, and is undone in turn.
    "write A F small | write A F large; write B E ?; settle; | cut-off C; undo A F edit | undo A F deletion;
     write C E ? | write C F ?; | purge B F before | policy B second+history | kill A; settle; | gc B;
     undo B F latest; undo C E deletion | undo C E latest",
    // Open files meet syncs, kills and purges.
    "rotate A D ? committed sync; | cut-off B; rotate B D ? ? kill; | export B; settle; rotate C D ? new ?;
     | purge A D before | leave A",
    "write A F ?; write B E ?; settle; | cut-off C; purge-beside-busy A F ?; | kill A; purge-beside-busy B E ?",
    // Saves meet concurrent edits, and their history is used.
    "write A F ?; write A E ?; settle; cut-off C; save A F ? removal; save B E ? backup; write C F ?; write C E ?;
     | kill A; settle; purge B F before | purge A E ? | restore B E file first",
    // The end of a link meets concurrent changes and kills.
    "write A F ?; write A E small; settle; cut-off C; save C F ? ? | write C F ? |; delete-shared A F settled;
     | kill B; delete-shared B E ?",
    // Pushes change the folder, and the node that took them is lost.
    "push-change A D edit; push-change A D move; push A G large; | add A large ?; spread;
     forget B A | force-leave A; settle; | purge B D ?",
];

/// Replaces the variables and question marks of a step without alternatives.
fn fill_in(
    catalog: &StepCatalog,
    template: &str,
    variables: &[(&str, String)],
    rng: &mut Rng,
) -> String {
    let mut words = template.split_whitespace();
    let Some(name) = words.next() else {
        return String::new();
    };
    let kind = catalog.find_kind(name).expect("a step");
    let mut text = name.to_owned();
    for parameter in kind.parameters {
        let word = words.next().unwrap_or("?");
        let value = match variables.iter().find(|variable| variable.0 == word) {
            Some((_, value)) => value.clone(),
            None if word == "?" => rng.choice(parameter.values()).expect("a value"),
            None => word.to_owned(),
        };
        text = format!("{text} {value}");
    }
    text
}

/// Returns the steps of a motif, with random choices.
fn expand(catalog: &StepCatalog, motif: &str, rng: &mut Rng) -> Vec<String> {
    let mut nodes = [1, 2, 3];
    let mut directories = ["a", "b"];
    let mut names = [1, 2];
    rng.shuffle(&mut nodes);
    rng.shuffle(&mut directories);
    rng.shuffle(&mut names);
    let variables = [
        ("A", format!("n{}", nodes[0])),
        ("B", format!("n{}", nodes[1])),
        ("C", format!("n{}", nodes[2])),
        ("N", format!("n{}", rng.u8(4..=5))),
        ("D", directories[0].to_owned()),
        ("F", format!("{}/{}", directories[0], names[0])),
        ("E", format!("{}/{}", directories[0], names[1])),
        ("G", format!("{}/{}", directories[1], names[0])),
    ];
    let mut choose = |step: &str| {
        let alternatives: Vec<_> = step.split('|').collect();
        let chosen = rng.choice(alternatives).expect("an alternative");
        fill_in(catalog, chosen, &variables, rng)
    };
    motif.split(';').map(&mut choose).collect()
}

/// Returns the steps of one motif, with the first alternative of each.
pub fn generate_motif(index: usize) -> Vec<Step> {
    let firsts = MOTIFS[index]
        .split(';')
        .filter_map(|step| step.split('|').next());
    let motif = Vec::from_iter(firsts).join(";");
    let catalog = &StepCatalog::SHARED;
    let steps = expand(catalog, &motif, &mut Rng::with_seed(index as u64));
    catalog.parse(&steps.join(";")).expect("valid steps")
}

/// Returns the steps of a seed.
pub fn generate(catalog: &StepCatalog, seed: u64) -> Vec<Step> {
    let rng = &mut Rng::with_seed(seed);
    let mut features: BTreeSet<_> = catalog.list_kinds().map(|kind| kind.feature).collect();
    features.retain(|feature| *feature == "files" || rng.u8(..3) == 0);
    let mut names = Vec::new();
    for kind in catalog
        .list_kinds()
        .filter(|kind| features.contains(kind.feature))
    {
        // Most steps need files to work on.
        names.extend(vec![kind.name; if kind.name == "write" { 4 } else { 1 }]);
    }
    let random_step = |rng: &mut Rng| {
        let name = names[rng.usize(..names.len())];
        fill_in(catalog, name, &[], rng)
    };
    let opening = "join n2 share; join n3 share | join n3 share | join n3 none; | | | join n4 ?;
         | | | replicas ? ?; | | | policy ? ?";
    let mut steps = expand(catalog, opening, rng);
    // Successive seeds begin with each motif in turn.
    let motifs = [MOTIFS, catalog.own_motifs].concat();
    let first = usize::try_from(seed % motifs.len() as u64).expect("small");
    for motif in [first, rng.usize(..motifs.len()), rng.usize(..motifs.len())] {
        steps.push("settle".to_owned());
        for step in expand(catalog, motifs[motif], rng) {
            steps.push(step);
            steps.extend((rng.u8(..6) == 0).then(|| random_step(rng)));
        }
        steps.extend((0..rng.u8(1..=4)).map(|_| random_step(rng)));
        // Under a short policy, the cell would owe little for the rest of the sequence.
        let policy = steps.iter().rfind(|step| step.starts_with("policy"));
        if policy.is_some_and(|policy| policy.contains("second")) {
            steps.extend(expand(
                catalog,
                "| policy ? all | policy ? month | policy ? month+history",
                rng,
            ));
        }
    }
    catalog.parse(&steps.join(";")).expect("valid steps")
}

/// Asserts that the first seeds reach every kind of step, and that their steps can be replayed from their text.
pub fn assert_seeds_cover(catalog: &StepCatalog) {
    let mut unused: BTreeSet<_> = catalog.list_kinds().map(|kind| kind.name).collect();
    for seed in 0..300 {
        let text = format_steps(&generate(catalog, seed));
        assert_eq!(text, format_steps(&generate(catalog, seed)));
        assert_eq!(text, format_steps(&catalog.parse(&text).expect("steps")));
        unused.retain(|name| !text.split([' ', ';']).any(|word| word == *name));
    }
    assert_eq!(unused, BTreeSet::new());
}
