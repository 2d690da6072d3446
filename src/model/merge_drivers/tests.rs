//! Example and property tests for the merge drivers.

use cellfs_base::format::MergeRules;
use proptest::prelude::{ProptestConfig, any, prop_oneof, proptest};
use proptest::strategy::{Just, Strategy};
use testkit::SeededRng;

use super::attributes::{GitAttributesFile, driver};
use super::{BYTES_MAX, MergeDriver, NAMES};

/// Merges `a` and `b`, checking that all versions of the rules give the same result.
fn merge_both_ways(name: &str, base: &str, a: &str, b: &str) -> Option<String> {
    let [first, later @ ..] = MergeRules::ALL.map(|rules| merge_under(rules, name, [base, a, b]));
    for merged in later {
        assert_eq!(merged, first, "{name}: {base:?} {a:?} {b:?}");
    }
    first
}

/// Merges `a` and `b`, checking that success does not depend on the order of the sides.
pub(super) fn merge_under(
    rules: MergeRules,
    name: &str,
    [base, a, b]: [&str; 3],
) -> Option<String> {
    let driver = MergeDriver::from_name(name);
    let merge =
        |a: &str, b: &str| driver.merge_under(rules, a.as_bytes(), base.as_bytes(), b.as_bytes());
    let one = merge(a, b);
    let other = merge(b, a);
    assert_eq!(
        one.is_some(),
        other.is_some(),
        "{name}: {base:?} {a:?} {b:?}"
    );
    one.map(|bytes| String::from_utf8(bytes).expect("text"))
}

fn some(text: &str) -> Option<String> {
    Some(text.to_owned())
}

#[test]
fn lines_apart_from_each_other_merge() {
    let base = "1\n2\n3\n4\n5\n6\n7\n";
    let a = "1a\n2\n3\n4\n5\n6\n7\n";
    let b = "1\n2\n3\n4\n5\n6\n7b\n";
    for name in NAMES {
        let merged = some("1a\n2\n3\n4\n5\n6\n7b\n").filter(|_| !["lww", "binary"].contains(&name));
        assert_eq!(
            merge_under(MergeRules::V3, name, [base, a, b]),
            merged,
            "{name}"
        );
        // The text is invalid JSON and TOML.
        let merged = merged.filter(|_| !["json", "toml"].contains(&name));
        assert_eq!(
            merge_under(MergeRules::V2, name, [base, a, b]),
            merged,
            "{name}"
        );
    }
    assert_eq!(merge_both_ways("text", "o\n", "x\n", "y\n"), None);
    assert_eq!(merge_both_ways("text", "o\n", "x\0\n", "o\n"), None);
    let large = "a".repeat(BYTES_MAX + 1);
    assert_eq!(merge_both_ways("text", "o\n", &large, "o\n"), None);
    assert_eq!(merge_both_ways("unheard-of", base, a, b), None);
}

#[test]
fn union_keeps_the_lines_of_both() {
    assert_eq!(
        merge_both_ways("union", "o\n", "o\na\n", "o\nb\n"),
        some("o\na\nb\n")
    );
    let open = ["o", "o\na", "o\nb"];
    assert_eq!(
        merge_under(MergeRules::V2, "union", open),
        some("o\na\nb\n")
    );
    assert_eq!(merge_under(MergeRules::V3, "union", open), some("o\na\nb"));
    assert_eq!(
        merge_both_ways("union", "o\n", "a\n", "b\n"),
        some("a\nb\n")
    );
    assert_eq!(merge_both_ways("union", "", "a\n", "b\n"), some("a\nb\n"));
}

#[test]
fn json_merges_by_keys_and_keeps_formatting() {
    let base = "{\n  \"a\": 1,\n  \"b\": {\"x\": [1, 2], \"y\": 1.50},\n  \"c\": null\n}\n";
    let a =
        "{\n  \"a\": 2,\n  \"b\": {\"x\": [1, 2], \"y\": 1.50, \"z\": 7e0},\n  \"c\": null\n}\n";
    let b = "{\n  \"a\": 1,\n  \"b\": {\"x\": [1,  2, 3], \"y\": 1.50},\n  \"new\": \"é\"\n}\n";
    let made = "{\n  \"a\": 2,\n  \"b\": {\"x\": [1,  2, 3], \"y\": 1.50, \"z\": 7e0},\n  \"new\": \"é\"\n}\n";
    assert_eq!(merge_both_ways("json", base, a, b), some(made));
    // Conflicting values for a key.
    assert_eq!(
        merge_both_ways("json", "{\"a\": 1}", "{\"a\": 2}", "{\"a\": 3}"),
        None
    );
    // The same key added twice: objects merge, scalars must be equal.
    let merged = merge_both_ways("json", "{}", "{\"k\": {\"a\": 1}}", "{\"k\": {\"b\": 2}}");
    assert_eq!(merged, some("{\"k\": {\"a\": 1, \"b\": 2}}"));
    // A change wins over a removal.
    let merged = merge_both_ways(
        "json",
        "{\"a\": 1, \"b\": 1}",
        "{\"b\": 1}",
        "{\"a\": 5, \"b\": 1}",
    );
    assert_eq!(merged, some("{\"a\": 5, \"b\": 1}"));
    // Arrays of equal length, and insertions at different positions.
    let merged = merge_both_ways(
        "json",
        "[{\"n\": 1}, {\"n\": 2}]",
        "[{\"n\": 5}, {\"n\": 2}]",
        "[{\"n\": 1}, {\"n\": 6}]",
    );
    assert_eq!(merged, some("[{\"n\": 5}, {\"n\": 6}]"));
    let merged = merge_both_ways(
        "json",
        "[1, 2, 3, 4, 5]",
        "[0, 1, 2, 3, 4, 5]",
        "[1, 2, 3, 4, 5, 6]",
    );
    assert_eq!(merged, some("[0, 1, 2, 3, 4, 5, 6]"));
    // Duplicate keys are ambiguous.
    assert_eq!(
        merge_both_ways("json", "{\"a\":1,\"a\":2}", "{\"a\":1}", "{\"a\":2}"),
        None
    );
    // The merged text must be valid JSON.
    let base = "{\n\"a\": 1\n}\n";
    let a = "{\n\"n\": 0,\n\"a\": 1\n}\n";
    let b = "{\n\"a\": 1,\n\"z\": 2\n}\n";
    let merged = merge_both_ways("json", base, a, b).expect("keys differ");
    assert_eq!(merged, "{\n\"n\": 0,\n\"a\": 1,\n\"z\": 2\n}\n");
}

#[test]
fn toml_merges_by_keys_and_keeps_comments() {
    let base = "# Top.\ntitle = 'x' # why\n\n[server]\n# The port.\nport = 1\nhosts = [\n  'a', # first\n]\n\n[[user]]\nname = 'u'\n\n# End.\n";
    let a = base
        .replace("port = 1", "port = 2")
        .replace("[server]", "[server]\nip = '::1'");
    let b = base
        .replace(
            "# The port.\nport = 1",
            "# The port.\nport = 1\nfast = true",
        )
        .replace("[[user]]", "[log]\nlevel = 3\n\n[[user]]");
    let merged = merge_both_ways("toml", base, &a, &b).expect("keys differ");
    for part in [
        "# Top.\n",
        "'x' # why",
        "[server]\nip = '::1'\n# The port.\nport = 2\nfast = true",
        "'a', # first",
        "[log]\nlevel = 3\n",
        "# End.\n",
    ] {
        assert!(merged.contains(part), "{part:?} in {merged}");
    }
    assert_eq!(
        merge_both_ways("toml", "a = 1\n", "a = 2\n", "a = 3\n"),
        None
    );
    // The sides remove different keys.
    let merged = merge_both_ways("toml", "a = 1\nb = 1\n", "b = 1\n", "a = 1\n");
    assert_eq!(merged, some(""));
    assert_eq!(
        merge_both_ways("toml", "a = 1\nb = 1\n", "a = 2\nb = 1\n", "a = 1\nb = 2\n"),
        some("a = 2\nb = 2\n")
    );
    // The sides add the same table with different keys.
    let merged = merge_both_ways("toml", "", "[t]\na = 1\n", "[t]\nb = 2\n");
    assert_eq!(merged, some("[t]\na = 1\nb = 2\n"));
    // The same comment changed twice.
    assert_eq!(
        merge_both_ways("toml", "# o\na = 1\n", "# x\na = 1\n", "# y\na = 1\n"),
        None
    );
    // Dotted keys.
    let merged = merge_both_ways(
        "toml",
        "a.b = 1\na.c = 1\n",
        "a.b = 2\na.c = 1\n",
        "a.b = 1\na.c = 2\n",
    );
    assert_eq!(merged, some("a.b = 2\na.c = 2\n"));
}

#[test]
fn yaml_merges_by_keys_and_keeps_comments() {
    let base = "# Top.\nname: x # why\nserver:\n  # The port.\n  port: 1\n  hosts:\n    - a\n    - b\ntext: |\n  # not a comment\n  line\n# End.\n";
    let a = base
        .replace("port: 1", "port: 2")
        .replace("name: x", "name: y");
    let b = base
        .replace("  port: 1\n", "  port: 1\n  fast: true\n")
        .replace("text: |", "level: 3\ntext: |");
    let merged = merge_both_ways("yaml", base, &a, &b).expect("keys differ");
    let expected = "# Top.\nname: y # why\nserver:\n  # The port.\n  port: 2\n  fast: true\n  hosts:\n    - a\n    - b\nlevel: 3\ntext: |\n  # not a comment\n  line\n# End.\n";
    assert_eq!(merged, expected);
    assert_eq!(merge_both_ways("yaml", "a: 1\n", "a: 2\n", "a: 3\n"), None);
    assert_eq!(
        merge_both_ways("yaml", "a: 1\nb: 1\n", "a: 2\nb: 1\n", "a: 1\nb: 2\n"),
        some("a: 2\nb: 2\n")
    );
    let merged = merge_both_ways("yaml", "o: 1\n", "o: 1\nt:\n  a: 1\n", "o: 1\nt:\n  b: 2\n");
    assert_eq!(merged, some("o: 1\nt:\n  a: 1\n  b: 2\n"));
    // "1" is a string and 1 is a number, so the changes conflict.
    assert_eq!(
        merge_both_ways("yaml", "a: 0\n", "a: 1\n", "a: \"1\"\n"),
        None
    );
    let anchored = ["a: &x 1\nb: *x\n", "a: &x 2\nb: *x\n", "a: &x 1\nb: 3\n"];
    assert_eq!(merge_under(MergeRules::V2, "yaml", anchored), None);
    assert_eq!(
        merge_under(MergeRules::V3, "yaml", anchored),
        some("a: &x 2\nb: 3\n")
    );
    // The same item changed twice.
    assert_eq!(
        merge_both_ways("yaml", "a:\n- 1\n", "a:\n- 2\n", "a:\n- 3\n"),
        None
    );
}

#[test]
fn attributes_select_the_driver_like_git() {
    let root = |text: &str| {
        vec![GitAttributesFile {
            dir: Vec::new(),
            bytes: text.as_bytes().to_vec(),
        }]
    };
    let named = |files: &[GitAttributesFile], path: &str| driver(files, path.as_bytes());
    let unnamed = || MergeDriver::for_path(b"a");
    for (rules, path, expected) in [
        ("", "a", unnamed()),
        ("* merge=union\n", "d/a", MergeDriver::Union),
        ("*.json merge=json\n", "d/a.json", MergeDriver::Json),
        ("*.json merge=json\n", "d/a.txt", unnamed()),
        ("* merge=text\n", "d/a.toml", MergeDriver::Text),
        ("/a merge=lww\n", "a", MergeDriver::Lww),
        ("/a merge=lww\n", "d/a", unnamed()),
        ("d/** merge=yaml\n", "d/e/a", MergeDriver::Yaml),
        ("*.png binary\n", "x.png", MergeDriver::Binary),
        ("* -merge\na merge\n", "a", MergeDriver::Text),
        ("* merge=union\na !merge\n", "a", unnamed()),
        ("* merge=union\na merge=toml\n", "a", MergeDriver::Toml),
        (
            "[attr]log merge=union\n*.log log\n",
            "d/x.log",
            MergeDriver::Union,
        ),
        ("* merge=mine\n", "a", MergeDriver::Unknown("mine".into())),
        (
            "# a merge=lww\n\n!a merge=lww\n\"a b\" merge=lww\n",
            "a b",
            MergeDriver::Lww,
        ),
    ] {
        assert_eq!(named(&root(rules), path), expected, "{rules:?} {path}");
    }

    let mut files = root("* merge=union\n[attr]m merge=lww\n");
    files.push(GitAttributesFile {
        dir: b"d".to_vec(),
        bytes: b"a merge=json\n/b merge=toml\n".to_vec(),
    });
    assert_eq!(named(&files, "d/a"), MergeDriver::Json);
    assert_eq!(named(&files, "d/e/a"), MergeDriver::Json);
    assert_eq!(named(&files, "d/b"), MergeDriver::Toml);
    assert_eq!(named(&files, "d/e/b"), MergeDriver::Union);
    assert_eq!(named(&files, "a"), MergeDriver::Union);
}

fn text() -> impl Strategy<Value = String> {
    let line = prop_oneof![
        Just("a: 1\n"),
        Just("b: 2\n"),
        Just("  c: x\n"),
        Just("  - d\n"),
        Just("e = 5\n"),
        Just("[t]\n"),
        Just("[[u]]\n"),
        Just("f = \"\"\"\n"),
        Just("\"\"\"\n"),
        Just("# g\n"),
        Just("{\"h\": [1, {}],\n"),
        Just("\"i\": 2}\n"),
        Just("k: |\n"),
        Just("\n"),
        Just("d"),
        Just("\r\n"),
        Just("? q\n"),
        Just("--- \n"),
    ];
    proptest::collection::vec(line, 0..8).prop_map(|l| l.concat())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_side_without_changes_yields_to_the_other(base in text(), a in text(), b in text()) {
        for name in NAMES {
            let driver = MergeDriver::from_name(name);
            let merge = |a: &str, b: &str| {
                driver.merge(a.as_bytes(), base.as_bytes(), b.as_bytes())
            };
            // If a single side changed, the result must equal the changed side.
            for merged in [merge(&a, &base), merge(&base, &a)].into_iter().flatten() {
                assert_eq!(String::from_utf8_lossy(&merged), a, "{name}");
            }
            if let Some(merged) = merge(&a, &b) {
                let merged = String::from_utf8(merged).expect("text");
                for marker in ["<<<<<<<", "=======", ">>>>>>>"] {
                    assert!(!merged.contains(marker), "{name}: {merged}");
                }
            }
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(base in any::<Vec<u8>>(), a in any::<Vec<u8>>(), b in any::<Vec<u8>>()) {
        for name in NAMES {
            for rules in MergeRules::ALL {
                let _any = MergeDriver::from_name(name).merge_under(rules, &a, &base, &b);
            }
        }
        let _any = driver(&[GitAttributesFile { dir: b"d".to_vec(), bytes: a }], &b);
    }
}

/// A successful merge contains every line added by either side.
#[test]
fn merge_keeps_every_added_line() {
    let mut rng = SeededRng::new(7);
    let mut below = |bound: usize| rng.below(bound);
    let mut merged = 0;
    for round in 0..20_000 {
        let base: Vec<String> = (0..below(12)).map(|n| format!("o{n}")).collect();
        let mut sides = [base.clone(), base.clone()];
        for (i, side) in sides.iter_mut().enumerate() {
            for edit in 0..1 + below(3) {
                let new = format!("{}{round}-{edit}", ["a", "b"][i]);
                let at = below(side.len() + 1);
                match below(3) {
                    0 if at < side.len() => side[at] = new,
                    1 if at < side.len() => {
                        let end = at + below(side.len() - at) + 1;
                        side.drain(at..end);
                    }
                    _ => side.insert(at, new),
                }
            }
        }
        let text = |lines: &[String]| -> Vec<u8> {
            lines
                .iter()
                .flat_map(|l| format!("{l}\n").into_bytes())
                .collect()
        };
        let a = text(&sides[0]);
        let o = text(&base);
        let b = text(&sides[1]);
        let Some(m) = MergeDriver::Text.merge(&a, &o, &b) else {
            continue;
        };
        merged += 1;
        let m = String::from_utf8(m).unwrap();
        let found: Vec<&str> = m.lines().collect();
        for line in sides.iter().flatten().filter(|l| !base.contains(l)) {
            assert!(
                found.contains(&line.as_str()),
                "{base:?} {sides:?} {found:?}"
            );
        }
    }
    assert!(merged > 2_000, "{merged}");
}

#[test]
fn default_driver_does_not_break_a_file_of_settings() {
    let formats = [
        (
            "a.ipynb",
            "{\n#\"b\": 1,\n\"c\": 2,\n%\"d\": 3\n}\n",
            "\"KEY\": 0,\n",
        ),
        ("a.toml", "#b = 1\nc = 2\n%d = 3\n", "KEY = 0\n"),
        ("a.YML", "#b: 1\r\nc: 2\r\n%d: 3\r\n", "KEY: 0\r\n"),
    ];
    for (path, template, entry) in formats {
        let line = |key: &str| match key {
            "" => String::new(),
            key => entry.replace("KEY", key),
        };
        let text = |first: &str, second: &str| {
            let filled = template.replace('#', &line(first));
            filled.replace('%', &line(second)).into_bytes()
        };
        let driver = driver(&[], path.as_bytes());
        let merge =
            |rules, key| driver.merge_under(rules, &text("x", ""), &text("", ""), &text("", key));
        assert_eq!(merge(MergeRules::V3, "y"), Some(text("x", "y")), "{path}");
        assert_eq!(merge(MergeRules::V3, "x"), None, "{path}");
        assert_eq!(merge(MergeRules::V2, "x"), Some(text("x", "x")), "{path}");
    }
}
