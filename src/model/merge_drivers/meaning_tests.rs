//! Tests of the results that version 4 of the merge rules refuses, and that version 3 must go on giving.

use cellfs_base::format::MergeRules;
use testkit::SeededRng;

use super::MergeDriver;

/// The ways in which editors save a text.
const FORMS: [fn(&str) -> String; 3] = [
    str::to_owned,
    |text| text.replace('\n', "\r\n"),
    |text| format!("\u{feff}{text}"),
];

fn merge(driver: &MergeDriver, rules: MergeRules, texts: &[String; 3]) -> Option<String> {
    let [a, base, b] = texts.each_ref().map(String::as_bytes);
    let merged = driver.merge_under(rules, a, base, b);
    assert_eq!(
        merged.is_some(),
        driver.merge_under(rules, b, base, a).is_some()
    );
    merged.map(|bytes| String::from_utf8(bytes).expect("text"))
}

type Replacements<'a> = &'a [(&'a str, &'a str)];

fn edit(text: &str, replacements: Replacements<'_>) -> String {
    let replace = |text: String, (old, new): &(&str, &str)| {
        assert!(text.contains(old), "{old}");
        text.replacen(old, new, 1)
    };
    replacements.iter().fold(text.to_owned(), replace)
}

/// Checks that version 3 combines the edits of two sides in each saved form, and returns whether version 4 does.
fn combines(driver: &MergeDriver, base: &str, [a, b]: [Replacements<'_>; 2]) -> bool {
    let verdicts = FORMS.map(|save| {
        let texts = [edit(base, a), base.to_owned(), edit(base, b)].map(|text| save(&text));
        let combined = Some(save(&edit(&edit(base, a), b)));
        assert_eq!(
            merge(driver, MergeRules::V3, &texts),
            combined,
            "{driver:?}"
        );
        let merged = merge(driver, MergeRules::V4, &texts);
        assert!(merged.is_none() || merged == combined, "{merged:?}");
        merged.is_some()
    });
    assert_eq!(verdicts, [verdicts[0]; 3]);
    verdicts[0]
}

fn combines_yaml(base: &str, sides: [Replacements<'_>; 2]) -> bool {
    let by_lines = combines(&MergeDriver::for_path(b"app.yaml"), base, sides);
    assert_eq!(combines(&MergeDriver::Yaml, base, sides), by_lines);
    by_lines
}

const PLAIN: &str =
    "live:\n  db: customers\ntest:\n  db: scratch\nlint: none\nport: 80\nworker: none\n";
const ALIASED: &str = "live: &env\n  db: customers\n  size: 1\ntest:\n  db: scratch\nlint: *env\nport: 80\nworker: none\n";
const WORKER_ALIAS: (&str, &str) = ("worker: none", "worker: *env");

#[test]
fn no_anchor_hides_that_of_the_other_side() {
    let first: Replacements<'_> = &[("live:", "live: &env"), WORKER_ALIAS];
    let other_name = [("test:", "test: &other"), ("lint: none", "lint: *other")];
    assert!(combines_yaml(PLAIN, [first, &other_name]));

    let same_name = [("test:", "test: &env"), ("lint: none", "lint: *env")];
    for end in ["", "port: 81\n", "{{ if .x }}\n}: [\n"] {
        assert!(
            !combines_yaml(&format!("{PLAIN}{end}"), [first, &same_name]),
            "{end}"
        );
    }
    // No alias changes, but some parsers refuse the second anchor.
    assert!(!combines_yaml(
        PLAIN,
        [&[("live:", "live: &env")], &same_name]
    ));
    let in_two_documents = PLAIN.replace("test:", "---\ntest:");
    assert!(combines_yaml(
        &in_two_documents,
        [&[("live:", "live: &env")], &same_name]
    ));
}

#[test]
fn a_new_alias_keeps_the_value_that_its_author_saw() {
    let changes: [Replacements<'_>; 3] = [
        &[("live: &env", "live:"), ("test:", "test: &env")],
        &[("test:", "test: &env")],
        &[("customers", "archive")],
    ];
    for change in changes {
        for end in ["", "a: 1\na: 2\n", "a: \"one\ntwo\"\n"] {
            assert!(
                !combines_yaml(&format!("{ALIASED}{end}"), [&[WORKER_ALIAS], change]),
                "{change:?}"
            );
        }
    }
    assert!(combines_yaml(
        ALIASED,
        [&[WORKER_ALIAS], &[("scratch", "none")]]
    ));
}

#[test]
fn edits_below_an_anchor_reach_the_aliases_that_their_authors_knew() {
    let base = "a: &x\n  one: 1\n  gap: 0\n  two: 1\nb:\n  <<: *x\n  <<: *x\nc: [*x]\nd: 1\n";
    let first: Replacements<'_> = &[("one: 1", "one: 2")];
    for base in [base.to_owned(), base.replacen("  <<: *x\n", "", 1)] {
        assert!(combines_yaml(&base, [first, &[("c: [*x]\n", "")]]));
        assert!(!combines_yaml(&base, [first, &[("[*x]", "[*x, *x]")]]));
        assert!(combines_yaml(&base, [first, &[("d: 1", "d: 2")]]));
        assert!(combines_yaml(&base, [first, &[("two: 1", "two: 2")]]));
    }
}

#[test]
fn aliases_that_cannot_be_written_out_keep_both_versions() {
    let mut nested = String::from("l0: &l0 [x, x]\n");
    for n in 1..60 {
        nested += &format!("l{n}: &l{n} [*l{0}, *l{0}]\n", n - 1);
    }
    for start in [&nested, "own: &own [*own]\n"] {
        let base = format!("{start}a: 1\nb: 1\nc: 1\n");
        assert!(!combines_yaml(
            &base,
            [&[("a: 1", "a: 2")], &[("c: 1", "c: 2")]]
        ));
    }
}

#[test]
fn strict_json_stays_strict() {
    let sides: [Replacements<'_>; 2] =
        [&[("{\n", "{\n  \"new\": 1,\n")], &[("  \"old\": 2\n", "")]];
    let base = "{\n\n  \"old\": 2\n}\n";
    // A key that occurs twice leaves the text without a parsed value.
    let repeated = format!("[{base}, {{\"//\": 1, \"//\": 2}}]\n");
    for path in ["s.json", ".eslintrc", "s.yaml"] {
        let driver = MergeDriver::for_path(path.as_bytes());
        assert!(!combines(&driver, base, sides), "{path}");
        assert!(!combines(&driver, &repeated, sides), "{path}");
    }
    assert!(!combines(&MergeDriver::Json, &repeated, sides));
    let commented = format!("{base}// A reader of comments takes last commas too.\n");
    assert!(combines(
        &MergeDriver::for_path(b"s.json"),
        &commented,
        sides
    ));
}

#[test]
fn random_edits_of_strict_json_give_strict_json() {
    let is_json = |text: &String| serde_json::from_str::<serde_json::Value>(text).is_ok();
    let mut rng = SeededRng::new(1);
    let mut broken_earlier = 0;
    for _ in 0..3000 {
        let texts = [(); 3].map(|()| {
            let mut lines = Vec::new();
            for n in 0..3 {
                let value = format!("\"k{n}\": 0{}\n", if rng.one_in(2) { "," } else { "" });
                lines.push(if rng.one_in(2) { value } else { String::new() });
            }
            format!("{{\n{}}}\n", lines.join("\n"))
        });
        if !is_json(&texts[0]) || !is_json(&texts[2]) {
            continue;
        }
        for driver in [
            MergeDriver::for_path(b"a.json"),
            MergeDriver::Json,
            MergeDriver::Yaml,
        ] {
            let merged = merge(&driver, MergeRules::V4, &texts);
            assert!(merged.iter().all(is_json), "{driver:?} {texts:?}");
            broken_earlier +=
                usize::from(!merge(&driver, MergeRules::V3, &texts).iter().all(is_json));
        }
    }
    assert!(broken_earlier > 0);
}
