//! Parses sizes such as `500M`, `10 GB`, `1.5GiB` and `65536`. All units are powers of 1024.

use crate::quantity::TypedQuantity;

/// Returns the bytes in a size. A plain number counts bytes.
///
/// # Errors
/// Says what is wrong with the text.
pub fn parse(text: &str) -> Result<u64, &'static str> {
    let (quantity, rest) = TypedQuantity::take(text)?;
    if !rest.is_empty() {
        return Err("a size is one number and one unit, such as 10G");
    }
    let shift = match quantity.unit.replace("bytes", "byte").as_str() {
        "" | "b" | "byte" if text.contains('.') => {
            return Err("a size with a decimal point needs a unit: K, M, G or T");
        }
        "" | "b" | "byte" => 0,
        "k" | "kb" | "ki" | "kib" | "kilobyte" | "kibibyte" => 10,
        "m" | "mb" | "mi" | "mib" | "megabyte" | "mebibyte" => 20,
        "g" | "gb" | "gi" | "gib" | "gigabyte" | "gibibyte" => 30,
        "t" | "tb" | "ti" | "tib" | "terabyte" | "tebibyte" => 40,
        _ => return Err("the units are B, K, M, G and T"),
    };
    quantity.times(1 << shift)
}

/// Like [`parse`], but refuses a plain number other than 0.
///
/// In `.gitattributes` a space ends the value, so `large=64 MB` must not mean 64 bytes.
///
/// # Errors
/// Says what is wrong with the text.
pub fn parse_with_unit(text: &str) -> Result<u64, &'static str> {
    let bytes = parse(text)?;
    if bytes > 0 && !text.ends_with(char::is_alphabetic) {
        return Err("the size needs a unit directly after the number, such as 64K or 64M");
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_spellings_of_sizes_are_accepted() {
        for (text, bytes) in [
            ("0", 0),
            ("500M", 500 << 20),
            ("10 GB", 10 << 30),
            (" 10gb\r", 10 << 30),
            ("1.5GiB", 3 << 29),
            ("0.1M", 104_857),
            ("2\u{a0}Terabytes", 2 << 40),
            ("65536", 65_536),
        ] {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn unclear_sizes_are_refused() {
        for text in [
            "",
            "10X",
            "-1G",
            "1,5G",
            "65.536",
            "1 000",
            "1.2.3G",
            "G",
            "99999999999T",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
        assert!(parse_with_unit("64").is_err());
        assert_eq!(parse_with_unit("0"), Ok(0));
    }
}
