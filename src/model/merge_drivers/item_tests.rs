//! Tests of lists, and of files as people save them, under versions 3 and 4 of the merge rules.

use std::collections::BTreeMap;

use cellfs_base::format::MergeRules;
use testkit::SeededRng;

use super::tests::merge_under;

fn merge(name: &str, texts: [&str; 3]) -> Option<String> {
    let merged = merge_under(MergeRules::V3, name, texts);
    assert_eq!(
        merge_under(MergeRules::V4, name, texts),
        merged,
        "{texts:?}"
    );
    merged
}

/// Checks the merge of a text in which one side replaces `@A`, and the other `@B`.
fn assert_merges(name: &str, pattern: &str, [was_a, a]: [&str; 2], [was_b, b]: [&str; 2]) {
    let text = |a: &str, b: &str| pattern.replace("@A", a).replace("@B", b);
    let merged = merge(
        name,
        [&text(was_a, was_b), &text(a, was_b), &text(was_a, b)],
    );
    assert_eq!(merged, Some(text(a, b)), "{name}: {pattern:?}");
}

#[test]
fn a_change_of_a_removed_item_conflicts() {
    let texts = [
        r#"[{"name": "Anna", "admin": false}, {"name": "Ben", "admin": false}]"#,
        r#"[{"name": "Ben", "admin": false}, {"name": "Cleo", "admin": false}]"#,
        r#"[{"name": "Anna", "admin": true}, {"name": "Ben", "admin": false}]"#,
    ];
    assert_eq!(merge("json", texts), None);
    let old = r#"[{"name": "Ben", "admin": true}, {"name": "Cleo", "admin": false}]"#;
    let merged = merge_under(MergeRules::V2, "json", texts);
    assert_eq!(merged.as_deref(), Some(old), "released results stay");
}

#[test]
fn ids_that_count_positions_identify_nothing() {
    let texts = [
        r#"[{"id": 1, "who": "Anna", "admin": false}, {"id": 2, "who": "Ben", "admin": false}]"#,
        r#"[{"id": 1, "who": "Ben", "admin": false}, {"id": 2, "who": "Cleo", "admin": false}]"#,
        r#"[{"id": 1, "who": "Anna", "admin": true}, {"id": 2, "who": "Ben", "admin": false}]"#,
    ];
    assert_eq!(merge("json", texts), None);
}

#[test]
fn a_short_id_needs_the_same_name() {
    let merge_with = |id: &str| {
        let text = |name: &str, admin: bool| {
            format!(r#"[{{"id": {id}, "name": "{name}", "admin": {admin}}}]"#)
        };
        let texts = [text("Anna", false), text("Cleo", false), text("Anna", true)];
        let merged = merge("json", texts.each_ref().map(String::as_str));
        merged.map(|merged| merged == text("Cleo", true))
    };
    assert_eq!(merge_with("1"), None);
    assert_eq!(merge_with("\"5f0c6e0a-93d4-4b7e\""), Some(true));
    let numbered = [
        r#"[{"k": 1, "v": 0}]"#,
        r#"[{"k": 2, "v": 0}]"#,
        r#"[{"k": 1, "v": 5}]"#,
    ];
    assert_eq!(merge("json", numbered), None);
}

#[test]
fn a_change_follows_its_item() {
    let texts = [
        r#"[{"id": 1, "n": "a", "x": 0}, {"id": 2, "n": "b", "x": 0}, {"id": 3}]"#,
        r#"[{"id": 2, "n": "b", "x": 0}, {"id": 3}, {"id": 1, "n": "z", "x": 0}]"#,
        r#"[{"id": 1, "n": "a", "x": 7}, {"id": 2, "n": "b", "x": 0}, {"id": 3}]"#,
    ];
    let wanted = r#"[{"id": 2, "n": "b", "x": 0}, {"id": 3}, {"id": 1, "n": "z", "x": 7}]"#;
    assert_eq!(merge("json", texts).as_deref(), Some(wanted));
    let merged = merge("json", ["[0,0,0]", "[1,0,0]", "[0,2,0]"]);
    assert_eq!(merged.as_deref(), Some("[1,2,0]"));
    // One side moves the item that the other removes.
    assert_eq!(merge("json", ["[1,2,3,4]", "[2,3,4,1]", "[2,3,4]"]), None);
}

#[test]
fn a_change_does_not_pass_to_the_key_that_replaces_its_own() {
    let text = |name: &str, admin: bool| format!("{name}:\n  a: 1\n  b: 2\n  admin: {admin}\n");
    let texts = [text("anna", false), text("cleo", false), text("anna", true)];
    let merged = merge("yaml", texts.each_ref().map(String::as_str));
    assert_eq!(merged, Some(text("cleo", false) + &text("anna", true)));
}

const SAVED_FILES: [(&str, &str); 16] = [
    ("json", "{\n  \"a\": @A,\n  \"b\": @B\n}\n"),
    (
        "json",
        "// top\n{\n  /* a */ \"a\": @A, // why\n  \"b\": @B, // last\n}\n",
    ),
    ("json", "{\"é\":[@A,\"//\",@B],\"c\":{}}\n"),
    ("json", "{\"a\": @A}\n{}\n{\"b\": @B}\n"),
    ("json", "{\n  a: @A,\n  m: 0,\n  b: @B\n}\n"),
    ("yaml", "# é\nm: &m\n  a: @A\n  b: @B\nn:\n  <<: *m\n"),
    ("yaml", "---\na: @A\nb: @B\n---\nc: !Ref d\n...\n"),
    ("yaml", "a: @A\n---\nb: @B\n"),
    (
        "yaml",
        "env: dev\nhost: h@A\nport: @B\n---\nenv: prod\nhost: p\nport: 9\n",
    ),
    ("yaml", "jobs:\n- name: x\n  a: @A\n  b: @B\n- name: y\n"),
    ("yaml", "run: |\n  one @A\n  two\n  three @B\n"),
    ("yaml", "a: @A\n{{- if .Values.x }}\nb: @B\n{{- end }}\n"),
    (
        "toml",
        "# top\n[[user]]\nname = 'x'\na = @A\nb = @B\n\n[[user]]\nname = 'y'\n",
    ),
    ("toml", "list = [\n  @A, # one\n  @B,\n]\n"),
    ("text", "@A\nm\n@B\n"),
    ("union", "@A\nm\n@B\n"),
];

const FORMS: [fn(&str) -> String; 5] = [
    str::to_owned,
    |text| text.replace('\n', "\r\n"),
    |text| format!("\u{feff}{text}"),
    |text| format!("\u{feff}{}", text.replace('\n', "\r\n")),
    |text| text.trim_end().to_owned(),
];

#[test]
fn files_merge_in_the_form_in_which_they_are_saved() {
    for (name, pattern) in SAVED_FILES {
        for form in FORMS {
            assert_merges(name, &form(pattern), ["10", "11"], ["20", "22"]);
        }
    }
}

#[test]
fn a_new_form_on_one_side_combines_with_an_edit_on_the_other() {
    for (name, pattern) in SAVED_FILES {
        let text = |a: &str, b: &str| pattern.replace("@A", a).replace("@B", b);
        for form in &FORMS[..4] {
            let texts = [text("10", "20"), form(&text("11", "20")), text("10", "22")];
            let merged = merge(name, texts.each_ref().map(String::as_str));
            assert_eq!(merged, Some(form(&text("11", "22"))), "{texts:?}");
        }
    }
}

#[test]
fn keys_that_both_sides_add_keep_their_comments() {
    let json = [
        "{\n  \"o\": 0 // old\n}\n",
        "{\n  \"o\": 0, // old\n  // one\n  \"a\": 1\n}\n",
        "{\n  \"o\": 0, // old\n  \"b\": 2 // two\n}\n",
    ];
    let wanted = "{\n  \"o\": 0, // old\n  // one\n  \"a\": 1,\n  \"b\": 2 // two\n}\n";
    assert_eq!(merge("json", json).as_deref(), Some(wanted));
    let pattern = "---\nx: &x 1\n---\n@A@By: &y 2\nz: *y\n";
    assert_merges("yaml", pattern, ["", "# one\na: 1\n"], ["", "b: 2\n"]);
}

#[test]
fn inputs_that_parse_never_give_a_duplicate_key_or_another_dialect() {
    for (name, pattern, a, b) in [
        (
            "json",
            "{\n// c\n@A\"m\": 0,\n\"n\": 0,\n@B\"z\": 0\n}",
            "\"k\": 1,\n",
            "\"k\": 2,\n",
        ),
        (
            "yaml",
            "@Am: &m 0\nn: *m\n@B---\nz: 0\n",
            "k: 1\n",
            "\"k\": 2\n",
        ),
        ("toml", "@Am = 0\nn = 0\n@B", "k = 1\n", "k = 2\n"),
    ] {
        let text = |a: &str, b: &str| pattern.replace("@A", a).replace("@B", b);
        assert_eq!(
            merge(name, [&text("", ""), &text(a, ""), &text("", b)]),
            None,
            "{name}"
        );
    }
    // One side removes the anchor to which the other adds an alias.
    let texts = [
        "a: &x 1\nm: 0\nn: 0\n",
        "a: 1\nm: 0\nn: 0\n",
        "a: &x 1\nm: 0\nn: *x\n",
    ];
    assert_eq!(merge("yaml", texts), None);
}

/// A person in a list. The text has a name that follows from `number`.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Person {
    number: usize,
    fields: [usize; 3],
}

/// Writes a list. Most lines are the same for all people, which misleads a line merge.
fn write_people(style: usize, key: &str, people: &[Person]) -> String {
    let write = |person: &Person| {
        let name = format!("p{}", person.number);
        let [x, y, z] = person.fields;
        match style {
            0 => format!("{{\"{key}\": \"{name}\", \"x\": {x}, \"y\": {y}, \"z\": {z}}}"),
            1 => format!(
                "\n {{\n  \"{key}\": \"{name}\",\n  \"x\": {x},\n  \"y\": {y},\n  \"z\": {z}\n }}"
            ),
            2 => format!("- {key}: {name}\n  x: {x}\n  y: {y}\n  z: {z}\n"),
            _ => format!("[[all]]\n{key} = '{name}'\nx = {x}\ny = {y}\nz = {z}\n"),
        }
    };
    let items = Vec::from_iter(people.iter().map(write));
    match style {
        0 | 1 => format!("[{}\n]\n", items.join(",")),
        _ => items.concat(),
    }
}

/// Reads the people back, without the code under test.
fn read_people(text: &str) -> Vec<Person> {
    let words = text.split(|c: char| !c.is_ascii_digit());
    let numbers = Vec::from_iter(words.filter_map(|word| word.parse().ok()));
    let person = |all: &[usize]| Person {
        number: all[0],
        fields: [all[1], all[2], all[3]],
    };
    numbers.chunks(4).map(person).collect()
}

fn edit_people(rng: &mut SeededRng, base: &[Person], side: usize) -> Vec<Person> {
    let mut people = base.to_vec();
    for edit in 0..1 + rng.below(3_usize) {
        let at = rng.below(people.len());
        let number = side * 100 + edit;
        match rng.below(7_usize) {
            0 if people.len() > 1 => drop(people.remove(at)),
            1 => people.insert(
                rng.below(people.len() + 1),
                Person {
                    number,
                    fields: [0; 3],
                },
            ),
            2 => people[at].number = number,
            3 => {
                let moved = people.remove(at);
                people.insert(rng.below(people.len() + 1), moved);
            }
            _ => people[at].fields[rng.below(3_usize)] = side,
        }
    }
    people
}

/// Returns what the sides meant for each person, or `None` if they contradict each other.
fn expect_people(lists: [&[Person]; 3]) -> Option<BTreeMap<usize, [usize; 3]>> {
    let [base, a, b] =
        lists.map(|list| BTreeMap::from_iter(list.iter().map(|p| (p.number, p.fields))));
    let mut expected = BTreeMap::new();
    for number in a.keys().chain(b.keys()) {
        let fields = match (base.get(number), a.get(number), b.get(number)) {
            (Some(_), Some(a), Some(b)) if (0..3).any(|n| a[n] > 0 && b[n] > 0) => return None,
            (Some(_), Some(a), Some(b)) => [0, 1, 2].map(|n| a[n] + b[n]),
            (Some(was), a, b) if a.or(b) == Some(was) => continue,
            (Some(_), _, _) => return None,
            (None, a, b) => *a.or(b)?,
        };
        expected.insert(*number, fields);
    }
    Some(expected)
}

#[test]
fn no_driver_applies_a_change_to_another_item() {
    let mut rng = SeededRng::new(5);
    let mut merges = [0; 4];
    let mut misapplied_by_v2 = [0; 4];
    for round in 0..4000 {
        let style = round % 4;
        let name = ["json", "json", "yaml", "toml"][style];
        let key = ["name", "id", "who"][rng.below(3_usize)];
        let person = |number| Person {
            number,
            fields: [0; 3],
        };
        let base = Vec::from_iter((0..1 + rng.below(5_usize)).map(person));
        let [a, b] = [1, 2].map(|side| edit_people(&mut rng, &base, side));
        let lists = [&base[..], &a, &b];
        let texts = lists.map(|people| write_people(style, key, people));
        let texts = texts.each_ref().map(String::as_str);
        let is_meant = |merged: &str| {
            let people = read_people(merged);
            let found = BTreeMap::from_iter(people.iter().map(|p| (p.number, p.fields)));
            found.len() == people.len() && Some(found) == expect_people(lists)
        };
        if let Some(merged) = merge(name, texts) {
            assert!(is_meant(&merged), "{texts:#?}\n{merged}");
            merges[style] += 1;
        }

        let [base, a, b] = texts.map(str::as_bytes);
        let old = super::MergeDriver::from_name(name).merge_under(MergeRules::V2, a, base, b);
        let is_wrong = old.is_some_and(|old| !is_meant(&String::from_utf8_lossy(&old)));
        misapplied_by_v2[style] += usize::from(is_wrong);
    }
    assert!(merges.iter().all(|count| *count > 350), "{merges:?}");
    assert!(!misapplied_by_v2.contains(&0), "{misapplied_by_v2:?}");
}

#[test]
fn changes_of_different_keys_always_merge() {
    let mut rng = SeededRng::new(9);
    for round in 0..1500 {
        let name = ["json", "yaml", "toml"][round % 3];
        let form = FORMS[rng.below(FORMS.len())];
        // Each key has a value in the base, and one side that may give it another or remove it.
        let value = |rng: &mut SeededRng| rng.percent(70).then(|| rng.below(3_usize));
        let keys =
            Vec::from_iter((0..6).map(|_| (rng.below(2_usize), value(&mut rng), value(&mut rng))));
        let text = |has_changed: [bool; 2]| {
            let lines = keys
                .iter()
                .enumerate()
                .filter_map(|(key, (side, was, now))| {
                    let value = if has_changed[*side] { (*now)? } else { (*was)? };
                    Some(match name {
                        "json" => format!("  // about {key}\n  \"k{key}\": {value},\n"),
                        "yaml" => format!("# about {key}\nk{key}: {value}\n"),
                        _ => format!("# about {key}\nk{key} = {value}\n"),
                    })
                });
            let lines = String::from_iter(lines);
            form(&match name {
                "json" => format!("{{\n{lines}  \"z\": 0\n}}\n"),
                "yaml" => format!("a: &a 0\n---\n{lines}z: 0\n"),
                _ => format!("{lines}z = 0\n"),
            })
        };
        let texts = [[false, false], [true, false], [false, true]].map(text);
        let merged = merge(name, texts.each_ref().map(String::as_str));
        let sorted = |text: &str| {
            let text = text.trim_start_matches('\u{feff}');
            let mut lines = Vec::from_iter(text.split_inclusive('\n').map(str::to_owned));
            lines.sort();
            lines
        };
        let wanted = sorted(&text([true, true]));
        assert_eq!(merged.as_deref().map(sorted), Some(wanted), "{texts:#?}");
    }
}
