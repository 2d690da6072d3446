//! Attributes for tests that need something which a machine may lack.
//!
//! Rust's test runner can only skip a test that was compiled with `#[ignore]`; a test that returns
//! early counts as passed. These attributes therefore read their switch during compilation. Cargo
//! rebuilds the test programs, but not the library, when a switch changes.

use proc_macro::{TokenStream, TokenTree};

/// Skips the test under `CELLFS_NO_FUSE=1`. Stands above `#[test]`.
#[proc_macro_attribute]
pub fn fuse(_arguments: TokenStream, test: TokenStream) -> TokenStream {
    skip_under("CELLFS_NO_FUSE", test)
}

/// Skips the test under `CELLFS_NO_NETNS=1`. Stands above `#[test]`.
#[proc_macro_attribute]
pub fn namespaces(_arguments: TokenStream, test: TokenStream) -> TokenStream {
    skip_under("CELLFS_NO_NETNS", test)
}

fn skip_under(switch: &str, test: TokenStream) -> TokenStream {
    // The compiler expands attributes from the top, and `#[test]` sees no later `#[ignore]`.
    assert!(
        has_attribute(&test, "test"),
        "this attribute must stand above #[test]"
    );
    // `option_env!` tells cargo that the build depends on the variable.
    let mut prefix = format!("const _: Option<&str> = option_env!({switch:?});");
    let is_off = std::env::var_os(switch).is_some_and(|value| value == "1");
    if is_off && !has_attribute(&test, "ignore") {
        prefix += &format!("#[ignore = \"{switch}=1\"]");
    }
    let mut expanded: TokenStream = prefix.parse().expect("valid tokens");
    expanded.extend(test);
    expanded
}

fn has_attribute(item: &TokenStream, name: &str) -> bool {
    let tokens: Vec<_> = item.clone().into_iter().collect();
    tokens.windows(2).any(|pair| match pair {
        [TokenTree::Punct(hash), TokenTree::Group(attribute)] if *hash == '#' => {
            let first = attribute.stream().into_iter().next();
            first.is_some_and(|word| word.to_string() == name)
        }
        _ => false,
    })
}
