//! `#[derive(Broadcast)]`. Use the macro through `cellfs::gossip`.

use proc_macro::TokenStream;
use quote::quote;
use syn::ext::IdentExt;
use syn::{DeriveInput, LitStr, parse_macro_input};

/// Implements `cellfs::gossip::Broadcast`. The tag is the type's name, unless
/// `#[broadcast(tag = "...")]` gives another.
#[proc_macro_derive(Broadcast, attributes(broadcast))]
pub fn derive_broadcast(input: TokenStream) -> TokenStream {
    let input = parse_macro_input!(input as DeriveInput);
    let name = &input.ident;
    match read_tag(&input) {
        Ok(tag) => quote! {
            impl ::cellfs::gossip::Broadcast for #name {
                const TAG: &'static str = #tag;
            }
        },
        Err(error) => error.to_compile_error(),
    }
    .into()
}

fn read_tag(input: &DeriveInput) -> syn::Result<String> {
    if !input.generics.params.is_empty() {
        let problem =
            "all forms of a generic type would share one tag; implement Broadcast for each";
        return Err(syn::Error::new_spanned(&input.generics, problem));
    }
    let mut tag = input.ident.unraw().to_string();
    let attributes = input.attrs.iter();
    for attribute in attributes.filter(|attribute| attribute.path().is_ident("broadcast")) {
        attribute.parse_nested_meta(|meta| {
            if !meta.path.is_ident("tag") {
                return Err(meta.error("expected `tag = \"...\"`"));
            }
            tag = meta.value()?.parse::<LitStr>()?.value();
            Ok(())
        })?;
    }
    Ok(tag)
}
