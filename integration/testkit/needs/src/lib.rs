//! Attributes for tests that need something which a machine may lack.
//!
//! Rust's test runner can only skip a test that was compiled with `#[ignore]`; a test that returns
//! early counts as passed. These attributes therefore read their switch during compilation. Cargo
//! rebuilds the test programs, but not the library, when a switch changes.

use std::path::PathBuf;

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

/// Skips the test unless `gitea` is in `PATH` or among cargo's programs. Stands above `#[test]`.
#[proc_macro_attribute]
pub fn gitea(_arguments: TokenStream, test: TokenStream) -> TokenStream {
    skip_without("gitea", test)
}

/// Like [`macro@gitea`], for Kubo's program `ipfs`.
#[proc_macro_attribute]
pub fn kubo(_arguments: TokenStream, test: TokenStream) -> TokenStream {
    skip_without("ipfs", test)
}

fn skip_without(program: &str, test: TokenStream) -> TokenStream {
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    let cargo = variable("CARGO_HOME").or_else(|| Some(variable("HOME")?.join(".cargo")));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut dirs = std::env::split_paths(&path).chain(cargo.map(|home| home.join("bin")));
    let is_missing = !dirs.any(|dir| dir.join(program).exists());
    skip_if(
        is_missing,
        &format!("{program} is not installed"),
        String::new(),
        test,
    )
}

fn skip_under(switch: &str, test: TokenStream) -> TokenStream {
    // `option_env!` tells cargo that the build depends on the variable.
    let prefix = format!("const _: Option<&str> = option_env!({switch:?});");
    let is_off = std::env::var_os(switch).is_some_and(|value| value == "1");
    skip_if(is_off, &format!("{switch}=1"), prefix, test)
}

fn skip_if(is_off: bool, reason: &str, mut prefix: String, test: TokenStream) -> TokenStream {
    // The compiler expands attributes from the top, and `#[test]` sees no later `#[ignore]`.
    assert!(
        has_attribute(&test, "test"),
        "this attribute must stand above #[test]"
    );
    if is_off && !has_attribute(&test, "ignore") {
        prefix += &format!("#[ignore = {reason:?}]");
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
