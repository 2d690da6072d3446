//! Declares the states that reports name by a word, such as `connected`.
//!
//! Invariant: a state is serialized as its word, in every format, exactly as a `String` would be. A word of a later
//! release is kept. The attribute `untagged` of serde would keep it too, but only in JSON, and without `Display`.

/// Declares a public enum with a word for each variant, and the variant `Unknown` for all other words.
///
/// The default is the empty unknown word. Code that decides whether all is well must list the good states.
#[macro_export]
macro_rules! state_enum {
    (
        $(#[$meta:meta])*
        pub enum $name:ident {
            $($(#[$variant_meta:meta])* $variant:ident = $word:literal,)+
        }
    ) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$variant_meta])* $variant,)+
            /// A state that only a later release knows. It never counts as healthy or done.
            Unknown(String),
        }

        impl $name {
            /// Returns the word for the state.
            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$variant => $word,)+
                    Self::Unknown(word) => word,
                }
            }
        }

        impl From<&str> for $name {
            fn from(word: &str) -> Self {
                match word {
                    $($word => Self::$variant,)+
                    _ => Self::Unknown(word.to_owned()),
                }
            }
        }

        impl Default for $name {
            fn default() -> Self {
                Self::Unknown(String::new())
            }
        }

        impl ::std::fmt::Display for $name {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl ::serde::Serialize for $name {
            fn serialize<S: ::serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.serialize_str(self.as_str())
            }
        }

        impl<'de> ::serde::Deserialize<'de> for $name {
            fn deserialize<D: ::serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                let word: String = ::serde::Deserialize::deserialize(from)?;
                Ok(Self::from(word.as_str()))
            }
        }
    };
}
