//! The attributes of the test programs: `#[test]`, `#[slow]`, and what a test needs from the machine.
//!
//! Rust's own runner ignores only tests that were compiled with `#[ignore]`, and counts a test that
//! returns early as passed. The test programs therefore have their own runner, `harness::runner`, which
//! decides when it starts. `#[macro_use] extern crate needs;` replaces the standard `#[test]` by the
//! one here, which registers a test with that runner. All other attributes stand above `#[test]`.

use proc_macro::{Group, TokenStream, TokenTree};

/// The attribute by which the other attributes pass a condition down to `#[test]`.
const CONDITION: &str = "test_condition";

/// Registers a function with the runner of the harness.
#[proc_macro_attribute]
pub fn test(_arguments: TokenStream, function: TokenStream) -> TokenStream {
    let (attributes, function) = split_attributes(function);
    let mut conditions = String::new();
    let mut expanded = TokenStream::new();
    for attribute in attributes {
        let words = Vec::from_iter(attribute.stream());
        match (name_of(&attribute).as_str(), words.as_slice()) {
            (CONDITION, [_, TokenTree::Group(condition)]) => {
                conditions += &format!("::harness::runner::Condition::{},", condition.stream());
            }
            ("ignore", [_, _, reason]) => {
                conditions += &format!("::harness::runner::Condition::Ignored({reason}),");
            }
            ("ignore", _) => panic!("give the reason: #[ignore = \"...\"]"),
            ("should_panic", _) => panic!("this runner has no #[should_panic]; use catch_unwind"),
            _ => expanded.extend(to_tokens(attribute)),
        }
    }

    let mut after_keyword = function.iter().skip_while(|word| word.to_string() != "fn");
    let name = after_keyword.nth(1).expect("a function").to_string();
    expanded.extend(function);
    expanded.extend(parse(&format!(
        "::harness::runner::submit! {{
            ::harness::runner::RegisteredTest {{
                path: concat!(module_path!(), \"::{name}\"),
                function: {name},
                conditions: &[{conditions}],
            }}
        }}"
    )));
    expanded
}

/// Leaves the test to `packaging/test.sh --full`.
#[proc_macro_attribute]
pub fn slow(_arguments: TokenStream, test: TokenStream) -> TokenStream {
    add_condition("Slow", test)
}

/// The test mounts as root, and may run the common programs that `harness::runner` lists.
#[proc_macro_attribute]
pub fn fuse(_arguments: TokenStream, test: TokenStream) -> TokenStream {
    add_need("Fuse", test)
}

/// The test mounts, and also works without root.
#[proc_macro_attribute]
pub fn user_mounts(_arguments: TokenStream, test: TokenStream) -> TokenStream {
    add_need("UserMounts", test)
}

/// The test needs root.
#[proc_macro_attribute]
pub fn root(_arguments: TokenStream, test: TokenStream) -> TokenStream {
    add_need("Root", test)
}

/// The test creates network namespaces as root, and may run the common programs.
#[proc_macro_attribute]
pub fn namespaces(_arguments: TokenStream, test: TokenStream) -> TokenStream {
    add_need("NetworkNamespaces", test)
}

/// The test runs these programs: `#[needs::programs("curl", "strace")]`.
#[proc_macro_attribute]
pub fn programs(names: TokenStream, test: TokenStream) -> TokenStream {
    add_need(&format!("Programs(&[{names}])"), test)
}

/// The test reads these files of the system: `#[needs::files("/dev/net/tun")]`.
#[proc_macro_attribute]
pub fn files(paths: TokenStream, test: TokenStream) -> TokenStream {
    add_need(&format!("Files(&[{paths}])"), test)
}

/// The test needs this version of Linux, or a later one: `#[needs::linux(6, 9)]`.
#[proc_macro_attribute]
pub fn linux(version: TokenStream, test: TokenStream) -> TokenStream {
    add_need(&format!("Linux({version})"), test)
}

fn add_need(need: &str, test: TokenStream) -> TokenStream {
    add_condition(&format!("Needs(::harness::runner::Need::{need})"), test)
}

fn add_condition(condition: &str, test: TokenStream) -> TokenStream {
    let (attributes, function) = split_attributes(test);
    // The compiler expands attributes from the top, so `#[test]` sees only those below it.
    assert!(
        attributes.iter().any(|other| name_of(other) == "test"),
        "this attribute must stand above #[test]"
    );
    let mut expanded: TokenStream = attributes.into_iter().flat_map(to_tokens).collect();
    expanded.extend(parse(&format!("#[{CONDITION}({condition})]")));
    expanded.extend(function);
    expanded
}

/// Returns the brackets of an item's attributes, and the rest of the item.
fn split_attributes(item: TokenStream) -> (Vec<Group>, Vec<TokenTree>) {
    let tokens = Vec::from_iter(item);
    let mut attributes = Vec::new();
    let mut rest = tokens.as_slice();
    while let [TokenTree::Punct(_), TokenTree::Group(brackets), after @ ..] = rest {
        attributes.push(brackets.clone());
        rest = after;
    }
    (attributes, rest.to_vec())
}

fn name_of(attribute: &Group) -> String {
    let first = attribute.stream().into_iter().next();
    first.map(|word| word.to_string()).unwrap_or_default()
}

fn to_tokens(attribute: Group) -> TokenStream {
    let mut tokens = parse("#");
    tokens.extend([TokenTree::Group(attribute)]);
    tokens
}

fn parse(code: &str) -> TokenStream {
    code.parse().expect("valid tokens")
}
