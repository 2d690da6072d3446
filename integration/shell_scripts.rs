//! Tests of the harness: it refuses a script with a check that cannot fail.

use std::panic::catch_unwind;

use harness::shell::shell_command;
use testkit::ignored_failures::find_ignored_failures;

fn succeeds(script: &str) -> bool {
    let output = shell_command(script).output().expect("bash starts");
    output.status.success()
}

#[test]
fn a_comparison_that_cannot_fail_is_refused_with_its_line_and_the_remedy() {
    let script = r#"batch 'put -rp tree cell/' 'get -rp cell/tree back' 'df cell'
    diff -r tree back && diff -r tree "$FOLDER/tree"
    [ -e back/run ]"#;
    let panic = catch_unwind(|| shell_command(script)).expect_err("a refusal");
    let message = panic.downcast_ref::<String>().expect("a message");
    for part in ["line 2:", "diff -r tree back &&", "write `A; B`"] {
        assert!(message.contains(part), "{message}");
    }
}

#[test]
fn lines_whose_failure_the_shell_ignores_are_found() {
    for script in [
        "a && b\nc",
        "a && b; c",
        "! a\nb",
        "! a | b\nc",
        "a || b && c\nd",
        "a &&\n b\nc",
        "a \\\n && b\nc",
        "a 2>&1 && b &>x\nc",
        "for n in 1 2; do a && b; done",
        "for ((n = 0; n < (2); n++)); do ! a; done",
        "while a; do b && c; done",
        "until a; do { b && c; }; done",
        "if a; then b && c; fi\nd",
        "if a; then b; else ! c; fi\nd",
        "case $a in b) c && d ;; (e) f ;; esac\ng",
        "{ a && b; }\nc",
        "(a && b; c)",
        "f() { a && b; c; }",
        "x=\"$(a && b; c)\"",
        "a <<'END'\nit's\nEND\nb && c\nd",
        "a <<<b # it's\nc && d\ne",
        "a $'it\\'s'\nb && c\nd",
        "time ! a\nb",
        "a ${#b} $((1 << 2)) \"it's\" && c\nd",
    ] {
        assert_eq!(find_ignored_failures(script).len(), 1, "{script}");
    }
}

#[test]
fn conditions_last_statements_and_quoted_text_are_accepted() {
    for script in [
        "a\nb && c\n\n# the end\n",
        "a; ! b",
        "a && b || exit 1\nc",
        "! a || exit 1\nb",
        "if a && ! b; then c; elif ! d; then e; fi\nf",
        "while a &&\n b; do c; done; until ! d; do e; done; f",
        "for n in 1 2; do a && break; b; done; c",
        "if a; then b && c; else ! d; fi",
        "case $a in b | c) d && e ;; *) ! f; esac",
        "{ a && b; } || c\nd",
        "(a && b)\nc",
        "x=$(a && b)\nc <(d && e)\nf",
        "f() { a && b; }\ng() (! c)\nd",
        "a && b &\nwait $!",
        "[[ a && ! b ]]; ((c && d)); [ ! -e f ]; find ! -name g; h",
        "a 'b && c' \"d && $(e \"f && g\")\" \\&\\& done\nh",
        "a # b && c\nd",
        "a <<-END | b\n\tc && d\n\t! e\n\tEND\nf",
    ] {
        assert_eq!(find_ignored_failures(script), [""; 0], "{script}");
    }
}

#[test]
fn a_failure_anywhere_ends_a_script() {
    assert!(succeeds("true; true | true"));
    for start in [
        "false",
        "false | true",
        "x=$(false; true)",
        "echo $misspelled",
        "(false && true)",
        "f() { ! true; }; f",
    ] {
        assert!(!succeeds(&format!("{start}; true")), "{start}");
    }
}
