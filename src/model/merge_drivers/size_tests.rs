//! Tests of merges near the size limit. A quadratic merge would need many minutes for each.

use std::cell::Cell;

use cellfs_base::format::MergeRules;
use testkit::SeededRng;

use super::value::{DEPTH_MAX, merge_keyed};
use super::{BYTES_MAX, MergeDriver};

/// Checks a merge of the texts that `text` builds from two values, of which each side changes one.
fn assert_merges(driver: &MergeDriver, text: impl Fn(u8, u8) -> String) {
    let [a, base, b, wanted] =
        [(1, 0), (0, 0), (0, 2), (1, 2)].map(|(x, y)| text(x, y).into_bytes());
    assert!(
        (BYTES_MAX / 4..=BYTES_MAX).contains(&wanted.len()),
        "{}",
        wanted.len()
    );
    for rules in [MergeRules::V3, MergeRules::V4] {
        let merged = driver.merge_under(rules, &a, &base, &b);
        assert!(merged.as_ref() == Some(&wanted), "{driver:?} {rules:?}");
    }
}

fn repeat(count: usize, part: impl Fn(usize) -> String) -> String {
    (0..count).map(part).collect()
}

#[test]
fn wide_json_merges() {
    let keys = repeat(80_000, |n| format!(", \"{n}\": 0"));
    assert_merges(&MergeDriver::Json, |x, y| {
        format!("{{\"a\": {x}, \"b\": {y}{keys}}}")
    });
}

#[test]
fn long_json_list_with_a_change_of_every_item_merges() {
    assert_merges(&MergeDriver::Json, |x, y| {
        let items = repeat(10_000, |n| {
            format!(", {{\"id\": {n}, \"a\": {x}, \"b\": {y}}}")
        });
        format!("[0{items}]")
    });
}

#[test]
fn deep_json_merges() {
    let keys = repeat(25_000, |n| format!("\"{n}\": 0, "));
    let open = "{\"k\": ".repeat(DEPTH_MAX - 1);
    let close = "}".repeat(DEPTH_MAX - 1);
    assert_merges(&MergeDriver::Json, |x, y| {
        format!("{open}{{{keys}\"a\": {x}, \"b\": {y}}}{close}")
    });
}

#[test]
fn wide_toml_under_a_long_header_merges() {
    let header = "h".repeat(20_000);
    let keys = repeat(60_000, |n| format!("k{n}=0\n"));
    assert_merges(&MergeDriver::Toml, |x, y| {
        format!("[{header}]\na={x}\nb={y}\n{keys}")
    });
}

#[test]
fn wide_yaml_with_a_change_of_every_key_merges() {
    assert_merges(&MergeDriver::Yaml, |x, y| {
        repeat(30_000, |n| format!("a{n}: {x}\nb{n}: {y}\n"))
    });
}

#[test]
fn evenly_spaced_changes_of_lines_merge() {
    for driver in [MergeDriver::Text, MergeDriver::Union] {
        assert_merges(&driver, |x, y| {
            repeat(50_000, |n| format!("{n}\nx{x}\n-\ny{y}\n"))
        });
    }
}

#[test]
fn many_conflicts_of_lines_are_found() {
    let text = |value: &str| repeat(60_000, |n| format!("{n}\n{value}\n")).into_bytes();
    let a = text("a");
    let base = text("o");
    let b = text("b");
    assert!(MergeDriver::Text.merge(&a, &base, &b).is_none());
    assert!(MergeDriver::Union.merge(&a, &base, &b) == Some(text("a\nb")));
}

#[test]
fn evenly_spaced_changes_with_a_moved_line_merge() {
    let table = |heading: &str, is_edited: bool| {
        let row = |n: usize| match n {
            15 if is_edited => String::new(),
            10.. if is_edited && n.is_multiple_of(2) => format!("{n},paid\n"),
            _ => format!("{n},open\n"),
        };
        let moved = if is_edited { "15,open\n" } else { "" };
        format!("{heading}\n{}{moved}", repeat(90_000, row)).into_bytes()
    };
    let merged = MergeDriver::Text.merge(
        &table("old", true),
        &table("old", false),
        &table("new", false),
    );
    assert!(merged == Some(table("new", true)));
}

#[test]
fn too_many_shuffled_lines_or_items_keep_both_versions() {
    let mut rng = SeededRng::new(1);
    let mut shuffle =
        |end: &str| String::from_iter((0..300_000).map(|_| format!("{}{end}", rng.below(2_u8))));
    let [old, new] = [(); 2].map(|()| shuffle(",\n"));
    let text = |first: u8, rest: &str| format!("[{first},\n7,\n8,\n{rest}0]\n").into_bytes();
    for driver in [MergeDriver::Text, MergeDriver::Union, MergeDriver::Json] {
        assert!(
            driver
                .merge(&text(5, &old), &text(4, &old), &text(4, &new))
                .is_none()
        );
    }
    // Few changes cost little, however many lines there are.
    let longer = format!("{old}9,\n");
    let merged = MergeDriver::Text.merge(&text(5, &old), &text(4, &old), &text(4, &longer));
    assert!(merged == Some(text(5, &longer)));

    let [old, new] = [(); 2].map(|()| shuffle(","));
    assert!(
        MergeDriver::Json
            .merge(&text(5, &old), &text(4, &old), &text(4, &new))
            .is_none()
    );
}

thread_local! {
    static KEY_READS: Cell<usize> = const { Cell::new(0) };
}

/// Merges lists of keys, and counts each look at a key in [`KEY_READS`].
fn merge_keys(lists: [&[String]; 3]) -> Vec<String> {
    let merged = merge_keyed(
        lists,
        |key| {
            KEY_READS.set(KEY_READS.get() + 1);
            key.as_str()
        },
        |_, key, _| Some(key.clone()),
    );
    merged.expect("no conflict")
}

#[test]
fn a_merge_by_keys_takes_linear_steps() {
    let keys = |prefix: &str| Vec::from_iter((0..2000).map(|n| format!("{prefix}{n}")));
    let base = keys("o");
    let a = [keys("a"), keys("o")].concat();
    let mut b = [keys("o"), keys("b")].concat();
    b.reverse();
    KEY_READS.set(0);
    assert_eq!(merge_keys([&base, &a, &b]).len(), 6000);
    assert!(KEY_READS.get() < 10 * 6000, "{}", KEY_READS.get());
}

/// The definition of the order of merged keys, which all releases share.
fn merge_keys_by_insertion([base, a, b]: [&[String]; 3]) -> Vec<String> {
    let mut out = a.to_vec();
    out.retain(|key| b.contains(key) || !base.contains(key));
    let mut at = 0;
    for key in b {
        if let Some(found) = out.iter().position(|line| line == key) {
            at = found + 1;
        } else if !base.contains(key) {
            let is_new = |line: &&String| !base.contains(line) && !b.contains(line);
            at += out[at..].iter().take_while(is_new).count();
            out.insert(at, key.clone());
            at += 1;
        }
    }
    out
}

#[test]
fn merged_keys_have_the_defined_order() {
    let mut rng = SeededRng::new(3);
    for _ in 0..5000 {
        let lists = [(); 3].map(|()| {
            let mut keys = Vec::new();
            for n in 0..12 {
                if rng.one_in(2) {
                    keys.insert(rng.below(keys.len() + 1), n.to_string());
                }
            }
            keys
        });
        let lists = lists.each_ref().map(Vec::as_slice);
        assert_eq!(merge_keys(lists), merge_keys_by_insertion(lists));
    }
}
